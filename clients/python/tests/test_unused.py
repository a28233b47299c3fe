"""The warning for a call whose result is never entered."""

import os
import subprocess
import sys
import textwrap

import pytest
from harness import PATIENCE

CALLS = ["register(p, 'a')", "lease()", "watch(p)", "observe(p)", "lock(p)", "elect(p, 'a')", "mirror(p)"]


def stderr_of(program: str, url: str, p: str) -> str:
    source = f"import asyncio, contextlib, metcd, os\np = {p + 'a'!r}\n{textwrap.dedent(program)}"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", source]
    result = subprocess.run(command, env={**os.environ, "METCD_ENDPOINTS": url}, capture_output=True, text=True, timeout=PATIENCE)
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.mark.parametrize(("client", "keyword"), [("Client", "with"), ("AsyncClient", "async with")])
def test_each_discarded_call_warns_at_its_line(plain: str, p: str, client: str, keyword: str) -> None:
    lines = [f"db = metcd.{client}()", *(f"db.{call}" for call in CALLS), "kept = db.register(p, 'until the exit')"]
    warnings = [line for line in stderr_of("\n".join(lines), plain, p).splitlines() if "Warning" in line]
    methods = [call.partition("(")[0] for call in [*CALLS, "register"]]
    assert warnings == [
        f"<string>:{line}: RuntimeWarning: {method}() was never entered, and had no effect: use `{keyword} db.{method}(...):`"
        for line, method in enumerate(methods, 4)
    ]


def test_correct_program_gets_no_warning(plain: str, p: str) -> None:
    program = f"""
        db = metcd.Client(timeout=60)
        spare = [db.lock(p), db.elect(p, "a"), db.mirror(p)]
        spare.extend(map(db.lock, "ab"))
        locks = {{}}
        for _ in range(2):
            locks.setdefault(p, db.lock(p))
        for call in {CALLS}:
            with eval("db." + call):
                pass
        with contextlib.ExitStack() as stack:
            stack.enter_context(db.register(p, "a"))
        db.lock(p + "/held").acquire()
        db.lock(p + "/held").acquire(blocking=False)
        len(db.mirror(p))

        async def main():
            async with metcd.AsyncClient(timeout=60) as db:
                @db.lease()
                async def never_called():
                    pass
                for call in {CALLS}:
                    async with eval("db." + call):
                        pass
        asyncio.run(main())

        for_child = db.register(p, "a")
        if os.fork():
            assert os.wait()[1] == 0
        else:
            with for_child:
                pass
    """
    assert stderr_of(program, plain, p) == ""


def test_stored_block_warns_only_if_its_variable_is_never_read(plain: str, p: str) -> None:
    program = """
        db = metcd.Client()
        optional = db.register(p, "a")
        blocks = [db.watch(p), db.lease()]
        def run(is_enabled):
            local = db.register(p, "a")
            captured = db.lease()
            watch = db.watch(p)
            if is_enabled:
                with optional, local:
                    return lambda: captured
        run(False)
        class Service:
            def __init__(self):
                self.registration = db.register(p, "a")
        Service()
    """
    warnings = [line for line in stderr_of(program, plain, p).splitlines() if "Warning" in line]
    assert len(warnings) == 1, warnings
    assert "watch() was never entered" in warnings[0]


def test_cost_of_an_optional_block_in_a_loop_is_independent_of_the_size_of_its_function(plain: str, p: str) -> None:
    program = """
        import sys
        db = metcd.Client()
        def calls_with(padding):
            lines = ["def run(is_enabled):", *["other = 1"] * padding, "block = db.register(p, 'a')", "if is_enabled: block.__enter__()"]
            exec("\\n    ".join(lines), globals())
            run(False)
            events = []
            sys.setprofile(lambda frame, event, argument: events.append(event))
            run(False)
            sys.setprofile(None)
            return len(events)
        counts = [calls_with(0), calls_with(200)]
        assert 0 < counts[0] == counts[1], counts
    """
    assert stderr_of(program, plain, p) == ""


def test_block_that_outlives_the_standard_library_causes_no_error(plain: str, p: str) -> None:
    program = """
        import dis, sys
        dis.kept = metcd.AsyncClient().watch(p)
        sys.kept = (dis, os, metcd.AsyncClient().watch(p))
    """
    assert stderr_of(program, plain, p) == ""


def test_asynchronous_block_remains_a_decorator(plain: str, p: str) -> None:
    program = """
        async def main():
            async with metcd.AsyncClient(timeout=60) as db:
                @db.watch(p)
                async def double(number):
                    return 2 * number
                assert [await double(1), await double(2)] == [2, 4]
        asyncio.run(main())
    """
    assert stderr_of(program, plain, p) == ""
