"""Writes records with librdkafka, and reads batches with raw requests. It shares no code with the mirror."""

import collections
import contextlib
import struct

import confluent_kafka

from harness import until, wire
from harness.wire import EARLIEST, LATEST

# The bits of a batch's attributes.
COMPRESSION, LOG_APPEND_TIME, TRANSACTIONAL, CONTROL, DELETE_HORIZON = 7, 8, 16, 32, 64
Batch = collections.namedtuple("Batch", "base end epoch attributes producer count data")


def producer(cluster, transactional_id=None, **settings):
    """`_` in the name of a setting stands for a dot. It sends when it is flushed."""
    settings = {"bootstrap_servers": cluster.bootstrap, "linger_ms": 1000, "reconnect_backoff_max_ms": 500} | settings
    settings |= {"transactional_id": transactional_id, "transaction_timeout_ms": 300_000} if transactional_id else {}
    client = confluent_kafka.Producer({"log_level": 2} | {name.replace("_", "."): value for name, value in settings.items()})
    if transactional_id:
        client.init_transactions()
    return client


def write(client, topic, partition, records):
    """Writes pairs of key and value, or that many records. Few of them make one batch."""
    if isinstance(records, int):
        records = [(f"key {number}", f"value {number} " * 3) for number in range(records)]
    errors = []

    def has_partition():
        # The client may still ask on its connection to a broker that the test has killed.
        with contextlib.suppress(confluent_kafka.KafkaException):
            return partition in client.list_topics(topic, timeout=10).topics[topic].partitions

    until(f"{topic} has partition {partition}", has_partition)
    for key, value in records:
        client.produce(topic, value, key, partition, headers={"of": topic}, on_delivery=lambda error, _: errors.append(error))
    client.flush()
    assert errors == [None] * len(records), errors


def split(data):
    """The whole batches in these bytes."""
    while len(data) >= 61 and len(data) >= (size := 12 + struct.unpack_from(">i", data, 8)[0]):
        base, _, epoch, _, _, attributes, delta, _, _, producer_id, _, _, count = struct.unpack_from(">qiibIhiqqqhii", data)
        yield Batch(base, base + delta + 1, epoch, attributes, producer_id, count, bytes(data[:size]))
        data = memoryview(data)[size:]


def at_leader(cluster, topic, partition, request_with):
    """Repeats `request_with` with a connection to the leader until the partition's response has no error."""

    def attempt():
        with contextlib.suppress(OSError, KeyError):
            known = wire.Cluster(cluster.bootstrap)
            leaders = {it.PartitionIndex: it.LeaderId for it in known.topic(topic).Partitions}
            response = request_with(wire.Connection(known.brokers[leaders[partition]]))
            return response.ErrorCode == 0 and response

    return until(f"the leader of {topic} {partition} responds", attempt)


def offset(cluster, topic, partition, timestamp):
    topics = [{"Name": topic, "Partitions": [{"PartitionIndex": partition, "Timestamp": timestamp}]}]
    request_with = lambda leader: leader.call("ListOffsets", 6, ReplicaId=-1, Topics=topics).Topics[0].Partitions[0]  # noqa: E731
    return at_leader(cluster, topic, partition, request_with).Offset


def fetch_topic(topic, partition, start):
    return {"Topic": topic, "Partitions": [{"Partition": partition, "FetchOffset": start, "PartitionMaxBytes": 1 << 20}]}


def batches(cluster, topic, partition, committed=False):
    """All batches of a partition without an open transaction. With `committed`, it leaves out aborted ones."""
    start, end = (offset(cluster, topic, partition, timestamp) for timestamp in (EARLIEST, LATEST))
    found, starts, aborting = [], set(), set()
    while start < end:
        request = {"IsolationLevel": int(committed), "Topics": [fetch_topic(topic, partition, start)]}
        response = at_leader(cluster, topic, partition, lambda leader: leader.call("Fetch", 12, **request).Responses[0].Partitions[0])
        starts |= {(it.ProducerId, it.FirstOffset) for it in response.AbortedTransactions or []}
        assert response.Records, f"{cluster.name} has nothing at offset {start} of {topic} {partition}, which ends at {end}"
        for batch in split(response.Records):
            begun = {it for it in starts if it[1] < batch.end}
            starts -= begun
            aborting |= {producer_id for producer_id, _ in begun}
            if batch.attributes & CONTROL:
                aborting.discard(batch.producer)
            if not (batch.attributes & TRANSACTIONAL and batch.producer in aborting):
                found.append(batch)
            start = batch.end
    return found


def records(cluster, topic, partitions):
    """What librdkafka reads with read_committed: a sorted list of partition, offset, key, value, timestamp and headers."""
    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": cluster.bootstrap, "fetch.wait.max.ms": 50, **settings})
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, EARLIEST) for partition in range(partitions)])
    found, ended = [], set()
    while len(ended) < partitions:
        message = consumer.poll(60)
        assert message is not None, f"only the partitions {ended} of {topic} were read to their end"
        if message.error() is None:
            found.append((message.partition(), message.offset(), message.key(), message.value(), message.timestamp(), message.headers()))
        else:
            assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
            ended.add(message.partition())
    consumer.close()
    return sorted(found)


def call_coordinator(cluster, group, request_with):
    """Repeats `request_with`, which returns the partitions of a response, until none has an error."""

    def attempt():
        partitions = request_with(wire.Connection(wire.Cluster(cluster.bootstrap).coordinator(group)))
        return partitions and not any(it.ErrorCode for it in partitions) and partitions

    return until(f"the coordinator of {group} responds", attempt)


def commit(cluster, group, topic, offsets):
    """`offsets` has the offset, the leader epoch and the metadata by partition."""
    names = "PartitionIndex", "CommittedOffset", "CommittedLeaderEpoch", "CommittedMetadata"
    topics = [{"Name": topic, "Partitions": [dict(zip(names, (index, *rest))) for index, rest in offsets.items()]}]
    call_coordinator(cluster, group, lambda it: it.call("OffsetCommit", 8, GroupId=group, Topics=topics).Topics[0].Partitions)


def committed(cluster, group):
    """The offsets of a group that reads one topic, as `commit` takes them."""

    def request_with(coordinator):
        return [it for topic in coordinator.call("OffsetFetch", 7, GroupId=group, Topics=None).Topics for it in topic.Partitions]

    return {it.PartitionIndex: (it.CommittedOffset, it.CommittedLeaderEpoch, it.Metadata) for it in call_coordinator(cluster, group, request_with)}
