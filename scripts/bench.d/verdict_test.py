"""Tests of the schedules and the verdict of the seeded trials. They start no server."""

import argparse
import unittest
from pathlib import Path
from unittest.mock import Mock

import seeds
from operations import Operator
from schedules import IMPAIRMENTS, OPERATIONS, RESTARTS, SECONDS, STORES, schedule_of
from verdict import (
    BUILD,
    COMPACTED_HISTORIES,
    ETCD,
    EXEMPTIONS,
    PREVIOUS,
    Exemption,
    Finding,
    Report,
    Tally,
    judge,
)


def leases(lost: int) -> Report:
    return {"leases": Tally(30, lost)}


def puts(failed: int, total: int = 300) -> Report:
    return {"puts": Tally(total, failed, is_request=True)}


def watches(lost: int, *, compacted: int = 0, compacts: bool = True) -> Report:
    return {"watches": Tally(10, lost, compacted=compacted), COMPACTED_HISTORIES: Tally(1, 0 if compacts else 1)}


class Verdicts(unittest.TestCase):
    def judged(self, exemptions: tuple[Exemption, ...] = (), **runs: list[Report]) -> list[Finding]:
        """Returns the findings. The verdict must request exactly the given runs."""
        verdict = judge(schedule_of(1), [PREVIOUS, ETCD], 3, lambda server: runs[server].pop(0), list(exemptions))
        self.assertFalse(any(runs.values()))
        return verdict.findings

    def test_a_build_without_losses_needs_no_control(self) -> None:
        self.assertEqual(self.judged(build=[leases(0) | puts(9)]), [])

    def test_one_lease_that_one_control_keeps_fails_the_seed(self) -> None:
        self.assertEqual(self.judged(build=[leases(1)] * 3, previous=[leases(1)], etcd=[leases(0)] * 3), [Finding("leases", ETCD)])
        self.assertEqual(self.judged(build=[leases(1)] * 3, previous=[leases(0)] * 3, etcd=[leases(9)]), [Finding("leases", PREVIOUS)])

    def test_a_loss_that_the_controls_share_passes(self) -> None:
        self.assertEqual(self.judged(build=[leases(12)], previous=[leases(10)], etcd=[leases(30)]), [])

    def test_the_loss_of_further_clients_fails(self) -> None:
        self.assertEqual(self.judged(build=[leases(20)] * 3, previous=[leases(20)], etcd=[leases(10)] * 3), [Finding("leases", ETCD)])

    def test_the_loss_of_the_third_members_clients_fails(self) -> None:
        self.assertEqual(self.judged(build=[leases(30)] * 3, previous=[leases(30)], etcd=[leases(20)] * 3), [Finding("leases", ETCD)])

    def test_no_other_run_excuses_a_wrong_result(self) -> None:
        wrong, found = {"wrong results": Tally(1, 1)}, [Finding("wrong results", BUILD)]
        self.assertEqual(self.judged(build=[wrong]), found)
        self.assertEqual(self.judged(build=[leases(1), leases(0) | wrong], previous=[leases(0)], etcd=[leases(0)]), found)

    def test_a_loss_that_does_not_repeat_passes(self) -> None:
        self.assertEqual(self.judged(build=[leases(30), leases(0)], previous=[leases(0)], etcd=[leases(0)]), [])

    def test_a_lucky_run_of_a_control_fails_no_seed(self) -> None:
        self.assertEqual(self.judged(build=[leases(30)] * 3, previous=[leases(30)], etcd=[leases(0), leases(0), leases(30)]), [])

    def test_different_losses_do_not_confirm_each_other(self) -> None:
        self.assertEqual(self.judged(build=[leases(5) | puts(0), leases(0) | puts(99)], previous=[{}], etcd=[{}]), [])

    def test_another_loss_of_the_control_hides_nothing(self) -> None:
        findings = self.judged(build=[leases(1) | puts(0)] * 3, previous=[leases(1)], etcd=[leases(0) | puts(300)] * 3)
        self.assertEqual(findings, [Finding("leases", ETCD)])

    def test_only_clearly_more_failed_requests_count(self) -> None:
        self.assertEqual(self.judged(build=[puts(39)], previous=[puts(20)], etcd=[puts(20)]), [])
        self.assertEqual(self.judged(build=[puts(40)] * 3, previous=[puts(40)], etcd=[puts(20)] * 3), [Finding("puts", ETCD)])
        self.assertEqual(self.judged(build=[puts(3, total=10)]), [])

    def test_a_control_that_never_compacts_is_compared_only_with_other_losses(self) -> None:
        for compacted, expected in [(10, []), (9, [Finding("watches", ETCD)])]:
            build, etcd = [watches(10, compacted=compacted)] * 3, [watches(0, compacts=False)] * 3
            self.assertEqual(self.judged(build=build, previous=[watches(10)], etcd=etcd), expected)

    def test_one_compaction_of_a_control_keeps_its_finding(self) -> None:
        previous, etcd = [watches(0, compacts=False), watches(0), watches(0, compacts=False)], [watches(0, compacts=False)] * 3
        self.assertEqual(self.judged(build=[watches(10, compacted=10)] * 3, previous=previous, etcd=etcd), [Finding("watches", PREVIOUS)])

    def test_an_exemption_covers_only_its_control_kinds_and_schedules(self) -> None:
        exemptions = (Exemption("", ETCD, "leases", lambda _: True), Exemption("", ETCD, "puts", lambda _: False))
        findings = self.judged(exemptions, build=[leases(1) | puts(99)] * 3, previous=[puts(99)] * 3, etcd=[{}] * 3)
        self.assertEqual(findings, [Finding("leases", PREVIOUS), Finding("puts", ETCD)])

    def test_an_exemption_covers_only_its_share(self) -> None:
        exemptions = (Exemption("", ETCD, "puts", lambda _: True, share=1 / 3),)
        self.assertEqual(self.judged(exemptions, build=[puts(100)], previous=[puts(100)]), [])
        self.assertEqual(self.judged(exemptions, build=[puts(101)] * 3, previous=[puts(101)], etcd=[{}] * 3), [Finding("puts", ETCD)])

    def test_each_exemption_has_its_reason_in_the_manual(self) -> None:
        page = (Path(__file__).resolve().parents[2] / "docs" / "limits.md").read_text()
        self.assertEqual([exemption.reason for exemption in EXEMPTIONS if exemption.reason not in page], [])


class Schedules(unittest.TestCase):
    def test_a_seed_determines_its_schedule(self) -> None:
        self.assertEqual(schedule_of(7), schedule_of(7))
        self.assertNotEqual(schedule_of(7).operations, schedule_of(8).operations)

    def test_thirty_seeds_contain_each_step(self) -> None:
        for name in [*IMPAIRMENTS, *OPERATIONS, *RESTARTS, "auth-enable"]:
            self.assertTrue(any(schedule_of(seed).has(name) for seed in range(1, 31)), name)
        self.assertEqual({schedule_of(seed).store for seed in range(1, 31)}, set(STORES))

    def test_the_victim_of_a_partition_counts_as_the_least_healthy_member(self) -> None:
        operator = Operator([Mock(cures=[print], process=Mock(poll=lambda: None)) for _ in range(3)], ["1", "2", "3"], print)
        for victim in operator.hosts:
            operator.impaired = victim
            self.assertIs(operator.healthy_first()[-1], victim)

    def test_impairments_end_in_time_and_do_not_overlap(self) -> None:
        for seed in range(300):
            times = [at or 0 for step in schedule_of(seed).impairments for at in (step.at, step.until)]
            self.assertEqual([*times, SECONDS], sorted({*times, SECONDS}))

    def test_lists_of_seeds(self) -> None:
        self.assertEqual(seeds.parse("3-5,9,4"), [3, 4, 5, 9])
        for text in ("", "5-3", "-1", "1,", "x"):
            self.assertRaises(argparse.ArgumentTypeError, seeds.parse, text)


if __name__ == "__main__":
    unittest.main()
