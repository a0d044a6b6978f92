"""The group and the topic of one test, which have the same name, and their requests."""

import time
import uuid

from kafka.record.default_records import DefaultRecordBatchBuilder

from harness import wire
from harness.clusters import Kauri
from harness.wire import RETRIABLE, Connection, until

SAME = object()


class Group:
    def __init__(self, title, cluster):
        self.name, self.is_kauri = f"{title}-{uuid.uuid4().hex[:8]}", isinstance(cluster, Kauri)
        self.cluster = wire.Cluster(cluster.bootstrap)

    def check(self, what, found, expected, kauri=SAME):
        """`kauri` is the value that Kauri gives instead, by a decision in docs/reference/compatibility.md."""
        expected = kauri if self.is_kauri and kauri is not SAME else expected
        assert found == expected, f"{what}: expected {expected}, found {found}"

    def eventually(self, what, read, expected):
        until(what, lambda: read() == expected, details=lambda: f"expected {expected}, found {read()}")

    def begin(self, partitions, configs=None):
        """Creates the topic, configures the group, and waits until its coordinator serves."""
        self.topic = self.cluster.create(self.name, partitions)
        assert not configs or self.cluster.configure(self.name, configs) == 0

        def serves():
            self.coordinator = Connection(self.cluster.coordinator(self.name))
            return self.describe("DescribeGroups").ErrorCode not in RETRIABLE

        until("the coordinator", serves)

    def call(self, api, version, **fields):
        return self.coordinator.call(api, version, GroupId=self.name, **fields)

    def describe(self, api, version=None):
        version = version or (6 if api == "DescribeGroups" else 1)
        return self.call(api, version, Groups=[self.name], GroupIds=[self.name]).Groups[0]

    def listed(self):
        groups = self.call("ListGroups", 5).Groups
        return [(it.GroupType.lower(), it.ProtocolType, it.GroupState) for it in groups if it.GroupId == self.name]

    def delete(self):
        return self.call("DeleteGroups", 2, GroupsNames=[self.name]).Results[0].ErrorCode

    def grow(self, partitions):
        topic = {"Name": self.name, "Count": partitions, "Assignments": None}
        assert self.cluster.any.call("CreatePartitions", 3, Topics=[topic], TimeoutMs=30_000).Results[0].ErrorCode == 0
        self.cluster.wait_for_leaders(self.name, partitions)

    def leader(self, partition=0, topic=None):
        partitions = self.cluster.topic(topic or self.name).Partitions
        return Connection(self.cluster.brokers[next(it.LeaderId for it in partitions if it.PartitionIndex == partition)])

    def produce(self, count, partition=0, transaction=None, headers=()):
        """Writes one batch."""
        identity = (transaction.id, transaction.epoch, 0) if transaction else (-1, -1, -1)
        batch = DefaultRecordBatchBuilder(2, 0, bool(transaction), *identity, 1 << 20)
        for number in range(count):
            batch.append(number, int(time.time() * 1000), b"key", b"value", list(headers))
        topics = [{"Name": self.name, "PartitionData": [{"Index": partition, "Records": batch.build()}]}]
        request = {"TransactionalId": transaction and self.name, "Acks": -1, "TimeoutMs": 30_000, "TopicData": topics}

        def is_written():
            return self.leader(partition).call("Produce", 12, **request).Responses[0].PartitionResponses[0].ErrorCode == 0

        until("a batch to be written", is_written)


class Transaction:
    def __init__(self, group):
        self.name = group.name

        def start():
            self.coordinator = Connection(group.cluster.coordinator(self.name, 1))
            started = self.coordinator.call("InitProducerId", 4, TransactionalId=self.name, TransactionTimeoutMs=60_000)
            self.id, self.epoch = started.ProducerId, started.ProducerEpoch
            return started.ErrorCode == 0

        until("a producer id", start)
        self.fields = {"TransactionalId": self.name, "ProducerId": self.id, "ProducerEpoch": self.epoch}

    def abort(self):
        until("the abort", lambda: self.coordinator.call("EndTxn", 5, Committed=False, **self.fields).ErrorCode == 0)


class Member:
    """Sends the heartbeats of a consumer, or with another `api` those of a share consumer."""

    def __init__(self, group, api="ConsumerGroupHeartbeat", **joining):
        self.group, self.api, self.id, self.epoch, self.assigned = group, api, str(uuid.uuid4()), 0, {}
        self.joining = {"RebalanceTimeoutMs": 60_000, "SubscribedTopicNames": [group.name], "TopicPartitions": []} | joining

    def send(self, **fields):
        """Sends a heartbeat, and keeps nothing of the response."""
        return self.group.call(self.api, 1, **{"MemberId": self.id, "MemberEpoch": self.epoch} | fields)

    def heartbeat(self, **fields):
        response = self.send(**fields)
        if response.ErrorCode == 0:
            self.epoch = response.MemberEpoch
            if response.Assignment:
                self.assigned = {it.TopicId: sorted(it.Partitions) for it in response.Assignment.TopicPartitions if it.Partitions}
        return response

    def join(self, **fields):
        return self.heartbeat(**self.joining | {"MemberEpoch": 0} | fields).ErrorCode

    def leave(self):
        return self.send(MemberEpoch=-1).ErrorCode

    def owned(self):
        return [{"TopicId": topic, "Partitions": partitions} for topic, partitions in self.assigned.items()]

    def partitions(self):
        return self.assigned.get(self.group.topic, [])

    def count(self, acknowledges=True):
        """Sends a heartbeat, and returns the number of assigned partitions."""
        response = self.heartbeat(TopicPartitions=self.owned() if acknowledges else None)
        assert response.ErrorCode == 0, response
        return sum(map(len, self.assigned.values()))

    def wait_for(self, count, acknowledges=True):
        until(f"{count} partitions", lambda: self.count(acknowledges) == count)
        self.count(acknowledges)
        return self

    def start(self, count):
        error = self.join()
        assert error == 0, f"the join got {error}"
        return self.wait_for(count)


def settle(members, counts):
    until(f"shares of {counts}", lambda: [member.count() for member in members] == counts)
    for member in members:
        member.count()
