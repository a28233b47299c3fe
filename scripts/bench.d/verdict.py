"""Decides whether a build is worse than its controls in one schedule. It requests only the runs that can change the verdict."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from schedules import SECONDS, Schedule

BUILD, PREVIOUS, ETCD = "build", "previous", "etcd"
# If the control fails too, the build is worse only from this multiple. The clients of three members instead of two reach it.
FACTOR = 1.5
# Timing decides about a few requests at each fault, so this many are tolerated in addition, or this share if it is larger.
TOLERATED_REQUESTS = 3
TOLERATED_SHARE = 0.03
# The kind for broken guarantees, such as a lost write. One is enough, in any run of the build.
WRONG_RESULTS = "wrong results"
# The kind that fails if a cluster still has its first revision after a schedule with a compaction.
COMPACTED_HISTORIES = "compacted histories"


@dataclass(frozen=True)
class Tally:
    total: int = 0
    failed: int = 0
    # The first error.
    error: str = ""
    # Otherwise it counts things that clients must keep, such as leases.
    is_request: bool = False
    # The failures whose error is a compacted revision.
    compacted: int = 0


# The tallies of one run, by their kind.
Report = dict[str, Tally]


@dataclass(frozen=True)
class Exemption:
    """A deliberate difference from a control."""

    # A passage of docs/limits.md that gives the reason.
    reason: str
    control: str
    # The end of the names of the kinds.
    kinds: str
    applies_to: Callable[[Schedule], bool]
    # The largest share of the kind that the reason explains.
    share: float = 1


def outlasts_leases_in_turn(schedule: Schedule) -> bool:
    """The client of a frozen leader renews nothing for that time. Its leases have a TTL of 10 s."""
    return any(step.name == "frozen" and step.target == "leader" and (step.until or SECONDS) - step.at >= 10 for step in schedule.impairments)


EXEMPTIONS = [
    Exemption(
        reason="A lease that gets no renewal for its whole TTL",
        control=ETCD,
        kinds="leases renewed in turn",
        applies_to=outlasts_leases_in_turn,
        # The client of one of the three members.
        share=1 / 3,
    ),
]


@dataclass(frozen=True)
class Finding:
    kind: str
    control: str


@dataclass
class Verdict:
    # The runs of each server.
    reports: dict[str, list[Report]] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)

    def tallies(self, server: str, kind: str) -> list[Tally]:
        return [report.get(kind, Tally()) for report in self.reports.get(server, [])]

    def is_worse(self, finding: Finding, *, counts_compacted: bool = True) -> bool:
        """Compares the best run of the build with the worst run of the control. A further run can therefore only refute a finding."""
        runs = self.tallies(BUILD, finding.kind)
        if not counts_compacted:
            runs = [replace(tally, failed=tally.failed - tally.compacted) for tally in runs]
        own = min(runs, key=lambda tally: tally.failed)
        other = max((tally.failed for tally in self.tallies(finding.control, finding.kind)), default=0)
        if own.is_request:
            return own.failed > FACTOR * other + max(TOLERATED_REQUESTS, TOLERATED_SHARE * own.total)
        return own.failed > 0 and own.failed >= FACTOR * other

    def has_compacted(self, server: str) -> bool:
        return any(not tally.failed for tally in self.tallies(server, COMPACTED_HISTORIES))

    def has_wrong_result(self) -> bool:
        return any(tally.failed for tally in self.tallies(BUILD, WRONG_RESULTS))


def is_exempt(finding: Finding, own: Tally, schedule: Schedule, exemptions: list[Exemption]) -> bool:
    for found in exemptions:
        if found.control == finding.control and finding.kind.endswith(found.kinds) and found.applies_to(schedule):
            return own.failed <= round(found.share * own.total)
    return False


def judge(schedule: Schedule, controls: list[str], rounds: int, run: Callable[[str], Report], exemptions: list[Exemption] = EXEMPTIONS) -> Verdict:
    """`run` executes the schedule on a server. A finding must hold for `rounds` runs of the build and of its control."""
    verdict = Verdict({BUILD: [run(BUILD)]})
    for kind, own in verdict.reports[BUILD][0].items():
        candidates = [Finding(kind, control) for control in controls]
        verdict.findings += [finding for finding in candidates if verdict.is_worse(finding) and not is_exempt(finding, own, schedule, exemptions)]
    for server in (rounds * [BUILD, *controls])[1:]:
        if not verdict.has_wrong_result() and any(server in (BUILD, finding.control) for finding in verdict.findings):
            verdict.reports.setdefault(server, []).append(run(server))
            verdict.findings = [finding for finding in verdict.findings if verdict.is_worse(finding)]
    # A control that has compacted in no run does not show how many watches a compaction may end.
    verdict.findings = [finding for finding in verdict.findings if verdict.is_worse(finding, counts_compacted=verdict.has_compacted(finding.control))]
    if verdict.has_wrong_result():
        verdict.findings = [Finding(WRONG_RESULTS, BUILD)]
    return verdict
