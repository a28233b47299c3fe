"""Clusters with a lower snapshot threshold, and a counter of their snapshots."""

import http.client

from clusters import Cluster, Etcd, Metcd, get

METRICS = {
    "metcd": 'metcd_snapshot_duration_seconds_count{kind="write"}',
    # An etcd snapshot commits the database file and writes the membership. It does not copy the keys.
    "etcd": "etcd_debugging_snap_save_total_duration_seconds_count",
}


class SnapshottingMetcd(Metcd):
    """metcd with a snapshot after at most `options.snapshot_entries` log entries."""

    def settings(self, _index: int) -> list[str]:
        return [f"--set=raft.snapshot_entries={self.options.snapshot_entries}"]


class SnapshottingEtcd(Etcd):
    """etcd with a snapshot after at most `options.snapshot_entries` log entries. The default of 10,000 is the upper limit."""

    def settings(self, _index: int) -> list[str]:
        return [f"--snapshot-count={min(self.options.snapshot_entries, 10_000)}"]


SNAPSHOTTING = {Metcd: SnapshottingMetcd, Etcd: SnapshottingEtcd}


class SnapshotCounter:
    """Counts the snapshots that all members complete after its creation."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.counts = [self.read(index) for index in range(cluster.nodes)]

    def read(self, index: int) -> int:
        metric = METRICS[self.cluster.name]
        for line in get(self.cluster.url(index) + "/metrics").decode().splitlines():
            if line.startswith(metric + " "):
                return int(float(line.split()[1]))
        raise SystemExit(f"{self.cluster.name} does not report the metric {metric}")

    def restarted(self, index: int) -> None:
        self.counts[index] = 0

    def poll(self) -> int:
        """Returns the number of snapshots since the last call."""
        before = sum(self.counts)
        for index in range(self.cluster.nodes):
            try:
                self.counts[index] = self.read(index)
            except (OSError, http.client.HTTPException):  # Still starting. The next call counts its snapshots.
                pass
        return sum(self.counts) - before
