"""Scenarios with faults: a crashed, slow or recovering follower, and a leader crash or shutdown."""

import http.client
import signal
import statistics
import threading
import time
import urllib.parse

KILLS = 10  # scripts/bench --kills
WRITERS = 64


def follower_of(cluster):
    return (cluster.leader_index + 1) % cluster.nodes


def with_dead_follower(scenario):
    """Runs the scenario after a follower crash."""

    def run(cluster, seconds):
        quiet = scenario(cluster, seconds)
        cluster.kill(follower_of(cluster))
        return with_ratio(quiet, scenario(cluster, seconds))

    return run


def with_ratio(quiet, faulty):
    """Adds the ratio of the rates with and without the fault."""
    return {**faulty, "of_quiet": faulty["rate"] / quiet["rate"]}


def with_slow_follower(scenario):
    """Runs the scenario while one follower is paused 90 % of the time."""

    def run(cluster, seconds):
        quiet = scenario(cluster, seconds)
        process, over = cluster.processes[follower_of(cluster)], threading.Event()

        def stutter():
            while not over.wait(0.01):
                process.send_signal(signal.SIGSTOP)
                over.wait(0.09)
                process.send_signal(signal.SIGCONT)

        thread = threading.Thread(target=stutter)
        thread.start()
        try:
            return with_ratio(quiet, scenario(cluster, seconds))
        finally:
            over.set()
            thread.join()

    return run


def with_returning_follower(scenario, away=8):
    """Runs the scenario while a follower catches up. Its downtime is `away` times the duration, which determines whether it needs a
    snapshot. The baseline is measured after the catch-up, because a stopped member would leave more CPU time to its peers."""

    def run(cluster, seconds):
        behind = follower_of(cluster)
        cluster.kill(behind)
        scenario(cluster, away * seconds)
        cluster.start(behind)
        returning = scenario(cluster, seconds)
        wait_until_applied(cluster, behind, cluster.applied(cluster.leader_index))
        return with_ratio(scenario(cluster, seconds), returning)

    return run


def wait_until_applied(cluster, index, target):
    """Waits until a member has started and applied the index `target`."""
    deadline = time.time() + 300
    while time.time() < deadline:
        try:
            if cluster.applied(index) >= target:
                return
        except OSError:  # Still starting.
            pass
        time.sleep(0.05)
    raise SystemExit(f"{cluster.name}: the follower did not catch up within 300 s")


def catch_up(fill, scenario):
    """Measures the catch-up of a follower that missed a million keys: duration, peak memory and effect on throughput."""

    def run(cluster, seconds):
        behind = follower_of(cluster)
        cluster.kill(behind)
        fill(cluster, 1_000_000)
        quiet = scenario(cluster, seconds)
        target, begun, result = cluster.applied(cluster.leader_index), time.time(), {}
        cluster.start(behind)

        def wait():
            wait_until_applied(cluster, behind, target)
            result["catch_up_s"] = time.time() - begun

        waiting = threading.Thread(target=wait)
        waiting.start()
        result.update(with_ratio(quiet, scenario(cluster, 4 * seconds)))
        waiting.join()
        if "catch_up_s" not in result:
            raise SystemExit(f"{cluster.name}: the follower did not catch up within 300 s")
        result["peak_mb"] = cluster.peak_rss(behind) / 1e6
        return result

    return run


class Writers:
    """Connections that send sequential puts and record the time of each success. Failed connections are reopened."""

    def __init__(self, cluster, urls):
        self.cluster, self.over, self.errors = cluster, threading.Event(), []
        self.completed = [[time.monotonic()] for _ in range(WRITERS)]
        self.threads = [threading.Thread(target=self.write, args=(index, urls[index % len(urls)])) for index in range(WRITERS)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.over.set()
        for thread in self.threads:
            thread.join()

    def write(self, index, url):
        parts = urllib.parse.urlsplit(url)
        connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=30)
        count = 0
        while not self.over.is_set():
            count += 1
            try:
                connection.request(*self.cluster.put_request(f"w{index:03}-{count:010}"))
                response = connection.getresponse()
                response.read()
                if response.status >= 300:
                    self.errors.append(response.status)
                else:
                    self.completed[index].append(time.monotonic())
            except (OSError, http.client.HTTPException) as error:
                self.errors.append(str(error))
                connection.close()

    def longest_gap(self, begin, end):
        """Returns the longest pause of any connection that overlaps the interval."""
        longest = 0
        for times in self.completed:
            near = [at for at in times if begin - 5 <= at <= end]
            pauses = [after - before for before, after in zip(near, near[1:]) if after >= begin]
            longest = max([longest, *pauses])
        return longest


def interrupted(cluster, how):
    """Stops and restarts the leader repeatedly while clients write to the followers."""
    gaps, errors, completed, begun = [], 0, 0, time.time()
    for _ in range(KILLS):
        leader = cluster.leader_index
        others = [index for index in range(cluster.nodes) if index != leader]
        with Writers(cluster, [cluster.url(index) for index in others]) as writers:
            time.sleep(1)
            at = time.monotonic()
            cluster.kill(leader, how)
            time.sleep(9)  # etcd blocks a request that was forwarded to the old leader for 7 s.
            gaps.append(writers.longest_gap(at, time.monotonic()))
        errors += len(writers.errors)
        completed += sum(map(len, writers.completed))
        cluster.start(leader)
        await_all(cluster, others[0])
    return {
        "rate": completed / (time.time() - begun), "p50_ms": 0, "p99_ms": 0, "cpu_ms_per_1000": 0, "rss_mb": cluster.usage()[1] / 1e6,
        "errors": errors, "gap_median_s": statistics.median(gaps), "gap_max_s": max(gaps),
    }


def await_all(cluster, ask):
    """Waits until all members know a leader."""
    deadline = time.time() + 30
    while True:
        try:
            for index in range(cluster.nodes):
                cluster.find_leader(index)
            cluster.leader_index = cluster.find_leader(ask)
            return
        except Exception as error:  # Still starting. Retry until the deadline.
            if time.time() > deadline:
                raise SystemExit(f"{cluster.name} did not recover within 30 s: {error}") from error
            time.sleep(0.1)


def failover(cluster, _seconds):
    """kill -9 of the leader."""
    return interrupted(cluster, signal.SIGKILL)


def graceful_stop(cluster, _seconds):
    """SIGTERM to the leader."""
    return interrupted(cluster, signal.SIGTERM)
