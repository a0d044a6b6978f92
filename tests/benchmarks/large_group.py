"""large_group.py [MEMBERS [TOPICS [PARTITIONS]]]: measures how long a large consumer group takes to settle.

The cluster is in KAURI_BOOTSTRAP. All members join at once, each on its own connection, and obey the heartbeat
intervals. Meanwhile another process times ApiVersions at the coordinator: no turn was longer than its slowest response.
"""

import heapq
import multiprocessing
import os
import selectors
import sys
import time

from harness.wire import RETRIABLE, Cluster, Connection

API = "ConsumerGroupHeartbeat"
SETTLE_SECONDS_MAX = 60


class Member:
    def __init__(self, address, group, number, joining):
        self.connection, self.epoch, self.owned = Connection(address), 0, []
        self.names = {"GroupId": group, "MemberId": f"member-{number}"}
        self.changed_fields = joining | {"RebalanceTimeoutMs": 60_000, "TopicPartitions": []}

    def send(self):
        self.connection.send(API, 1, MemberEpoch=self.epoch, **self.names, **self.changed_fields)

    def receive(self):
        """Returns the seconds until the next heartbeat. A new assignment is acknowledged at once."""
        response = self.connection.receive(API, 1)
        if response.ErrorCode in RETRIABLE[:2]:
            return 0.1
        assert response.ErrorCode == 0, response
        self.epoch, self.changed_fields = response.MemberEpoch, {}
        if response.Assignment:
            topics = response.Assignment.TopicPartitions
            owned = [(it.TopicId, partition) for it in topics for partition in it.Partitions]
            if owned != self.owned:
                self.owned, self.changed_fields = owned, {"TopicPartitions": [vars(it) for it in topics]}
                return 0
        return response.HeartbeatIntervalMs / 1000


def probe(address, slowest):
    connection = Connection(address)
    connection.call("ApiVersions", 0)
    while True:
        began = time.monotonic()
        connection.send("ApiVersions", 0)
        connection.read_response()
        slowest.value = max(slowest.value, time.monotonic() - began)
        time.sleep(0.002)


def settle(members, partitions):
    """Runs the members until each partition has one owner, and all have equally many."""

    def is_settled():
        counts = [len(member.owned) for member in members]
        return sum(counts) == partitions and max(counts) - min(counts) <= 1 and len({it.epoch for it in members}) == 1

    selector, due, waiting = selectors.DefaultSelector(), [(0, number) for number in range(len(members))], 0
    for number, member in enumerate(members):
        selector.register(member.connection.socket, selectors.EVENT_READ, number)
    began = checked = time.monotonic()
    while due or waiting:
        now = time.monotonic()
        assert now < began + SETTLE_SECONDS_MAX, "the group does not settle"
        if due and now > checked + 0.05:
            checked, due = now, [] if is_settled() else due
        while due and due[0][0] <= now:
            members[heapq.heappop(due)[1]].send()
            waiting += 1
        for key, _ in selector.select(0.01):
            pause, waiting = members[key.data].receive(), waiting - 1
            if due or not is_settled():
                heapq.heappush(due, (time.monotonic() + pause, key.data))
    assert len({partition for member in members for partition in member.owned}) == partitions


def main(count=1000, topics=100, partitions=100):
    cluster, names = Cluster(os.environ["KAURI_BOOTSTRAP"]), [f"crowd-{number}" for number in range(topics)]
    for name in names:
        cluster.create(name, partitions)
    cases = {
        "uniform": {"SubscribedTopicNames": names},
        "regex": {"SubscribedTopicRegex": "crowd-.*"},
    }
    for group, joining in cases.items():
        address, slowest = cluster.coordinator(group), multiprocessing.Value("d", 0)
        members = [Member(address, group, number, joining) for number in range(count + 1)]
        prober = multiprocessing.Process(target=probe, args=(address, slowest), daemon=True)
        prober.start()
        steps = [("1 joins", 1), (f"{count - 1} more join", count), ("1 more joins", count + 1)]
        for what, size in steps:
            slowest.value, began = 0, time.monotonic()
            settle(members[:size], topics * partitions)
            seconds = time.monotonic() - began
            print(f"{group}: {what}: settled after {seconds:.2f} s, slowest response {slowest.value * 1000:.0f} ms", flush=True)
        prober.terminate()
        for member in members:
            member.connection.call(API, 1, MemberEpoch=-1, **member.names)


main(*map(int, sys.argv[1:]))
