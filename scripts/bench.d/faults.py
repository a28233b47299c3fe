"""The scenario failover: writes during a leader crash."""

import http.client
import statistics
import threading
import time
import urllib.parse

from launcher import wait_until

WRITERS = 64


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


def failover(cluster, _seconds):
    """Kills and restarts the leader repeatedly while clients write to the followers."""
    gaps, errors = [], 0
    for _ in range(cluster.options.kills):
        leader = cluster.leader_index
        others = [index for index in range(cluster.nodes) if index != leader]
        with Writers(cluster, [cluster.url(index) for index in others]) as writers:
            time.sleep(1)
            at = time.monotonic()
            cluster.kill(leader)
            time.sleep(9)  # etcd blocks a request that was forwarded to the old leader for 7 s.
            gaps.append(writers.longest_gap(at, time.monotonic()))
        errors += len(writers.errors)
        cluster.start(leader)
        await_all(cluster, others[0])
    return {"errors": errors, "gap_median_s": statistics.median(gaps), "gap_max_s": max(gaps)}


def await_all(cluster, ask):
    """Waits until all members know a leader."""

    def all_know_a_leader():
        for index in range(cluster.nodes):
            cluster.find_leader(index)
        cluster.leader_index = cluster.find_leader(ask)
        return True

    wait_until(f"the recovery of {cluster.name}", all_know_a_leader, 30, ignore=(Exception,))
