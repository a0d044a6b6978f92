"""Replays the late requests of docs/design/transactions.md. None may do harm.

A late request goes once over a connection of its own, as the copy that a client gave up on does. The producer speaks
transaction version 1 in the oldest versions of its APIs, and retries as Kafka's clients do.
"""

import struct
import time

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kafka.record.default_records import DefaultRecordBatchBuilder

from harness import until
from harness.wire import Connection, string

PRODUCE, FIND_COORDINATOR, INIT_PRODUCER_ID, ADD_PARTITIONS, ADD_OFFSETS, END_TXN, TXN_OFFSET_COMMIT = 0, 10, 22, 24, 25, 26, 28
# COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, NOT_ENOUGH_REPLICAS, CONCURRENT_TRANSACTIONS
RETRIABLE = (14, 15, 16, 19, 51)
TIMEOUT_SECONDS = 3


class Producer:
    """A transactional id, a topic and a group of one name. A request is (address, key, version, body, position of the error code)."""

    def __init__(self, bootstrap, timeout_seconds=60):
        self.bootstrap, self.name, self.connections = bootstrap, f"late-{time.time_ns()}", {}
        admin = AdminClient({"bootstrap.servers": self.bootstrap})
        admin.create_topics([NewTopic(self.name, 1, 3)])[self.name].result()
        # Apache Kafka responds before its brokers know the topic.
        cluster = until("the topic is known", lambda: (it := admin.list_topics(self.name)).topics[self.name].partitions and it)
        leader = cluster.brokers[cluster.topics[self.name].partitions[0].leader]
        self.leader = (leader.host, leader.port)
        self.group_coordinator, self.coordinator = self.find(0), self.find(1)
        body = string(self.name) + struct.pack(">i", 1000 * timeout_seconds)
        self.identity = self.call((self.coordinator, INIT_PRODUCER_ID, 1, body, 4))[6:16]
        # The topic and its one partition, as requests list them.
        self.partition = struct.pack(">i", 1) + string(self.name) + struct.pack(">ii", 1, 0)

    def find(self, kind):
        response = self.call((self.leader, FIND_COORDINATOR, 1, string(self.name) + bytes([kind]), 4))
        host = 14 + max(struct.unpack_from(">h", response, 6)[0], 0)
        return response[host:-4].decode(), struct.unpack(">i", response[-4:])[0]

    def call(self, *requests):
        for address, key, version, body, error_position in requests:
            if address not in self.connections:
                self.connections[address] = Connection(address)

            def attempt():
                response = self.connections[address].request(key, version, body)
                (error,) = struct.unpack_from(">h", response, error_position)
                return error not in RETRIABLE and (error, response)

            error, response = until(f"a final response of API {key}", attempt, 30, 0.02)
            assert error == 0, f"the producer got error {error} for API {key}"
        return response

    def late(self, request):
        address, key, version, body, _ = request
        with Connection(address) as connection:
            connection.request(key, version, body)

    def add_partition(self):
        return self.coordinator, ADD_PARTITIONS, 1, string(self.name) + self.identity + self.partition, -2

    def produce(self, sequence, value):
        builder = DefaultRecordBatchBuilder(2, 0, True, *struct.unpack(">qh", self.identity), sequence, 1 << 20)
        builder.append(0, None, None, value.encode(), [])
        batch = bytes(builder.build())
        body = string(self.name) + struct.pack(">hi", -1, 30_000) + self.partition + struct.pack(">i", len(batch)) + batch
        return self.leader, PRODUCE, 3, body, len(self.partition)

    def add_offsets(self):
        return self.coordinator, ADD_OFFSETS, 1, string(self.name) + self.identity + string(self.name), -2

    def offset(self, offset):
        body = 2 * string(self.name) + self.identity + self.partition + struct.pack(">q", offset) + string("")
        return self.group_coordinator, TXN_OFFSET_COMMIT, 1, body, -2

    def end(self, commit):
        return self.coordinator, END_TXN, 1, string(self.name) + self.identity + bytes([commit]), -2

    def expect(self, values, offset=None):
        # This request succeeds only after the last transaction's markers.
        self.call(self.add_partition())
        consumer = Consumer({"bootstrap.servers": self.bootstrap, "group.id": self.name, "enable.partition.eof": True, "enable.auto.commit": False})
        consumer.assign([TopicPartition(self.name, 0, 0)])
        found = []
        while not (message := consumer.poll(30)).error():
            found.append(message.value().decode())
        assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
        committed = consumer.committed([TopicPartition(self.name, 0)], 30)[0].offset
        consumer.close()
        assert found == values, f"a consumer reads {found} instead of {values}"
        assert offset in (None, committed), f"offset {committed} is committed instead of {offset}"


def late_end(bootstrap, commit):
    it = Producer(bootstrap)
    it.call(it.add_partition(), it.produce(0, "a"), it.end(commit), it.add_partition(), it.produce(1, "b"))
    it.late(it.end(commit))
    it.call(it.add_partition(), it.produce(2, "c"), it.end(not commit))
    it.expect(["a"] if commit else ["b", "c"])


def late_add_partitions(bootstrap):
    it = Producer(bootstrap, TIMEOUT_SECONDS)
    it.call(it.add_partition(), it.produce(0, "a"), it.end(True))
    # For the markers, and then for the timeout of a transaction that the late request may have opened.
    time.sleep(1)
    it.late(it.add_partition())
    time.sleep(TIMEOUT_SECONDS + 11)
    it.call(it.add_partition(), it.produce(1, "b"), it.end(True))
    it.expect(["a", "b"])


def late_produce(bootstrap):
    it = Producer(bootstrap)
    it.call(it.add_partition(), it.produce(0, "a"), it.end(False), it.add_partition())
    it.late(it.produce(1, "of the aborted transaction"))
    it.call(it.produce(1, "b"), it.end(True))
    it.expect(["b"])


def late_offsets(bootstrap):
    it = Producer(bootstrap)
    it.call(it.add_offsets(), it.offset(100), it.end(False), it.add_offsets(), it.offset(7))
    it.late(it.offset(100))
    it.call(it.end(True))
    it.expect([], offset=7)


CASES = {
    "EndTxn(commit)": lambda bootstrap: late_end(bootstrap, True),
    "EndTxn(abort)": lambda bootstrap: late_end(bootstrap, False),
    "AddPartitionsToTxn": late_add_partitions,
    "Produce": late_produce,
    "TxnOffsetCommit": late_offsets,
}


@pytest.mark.parametrize("name", CASES)
def test_a_late_request_does_no_harm(kauri, name):
    CASES[name](kauri.bootstrap)


def test_control_finds_harm_on_apache_kafka(kafka):
    harmful = []
    for name, case in CASES.items():
        try:
            case(kafka.bootstrap)
        except AssertionError as error:
            harmful.append(name)
            print(f"a late {name} does harm: {error}")
    assert harmful, "no case harms Apache Kafka, so the cases may test nothing"
