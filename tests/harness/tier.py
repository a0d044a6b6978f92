"""What the tests of tiered storage share: a writer whose transactions are the oracle, a reader, and the sizes of a topic."""

import json
import os

import confluent_kafka

from harness import until
from harness.clusters import Kauri

MEBIBYTE = 1 << 20


def create(cluster, topic, local_bytes, partitions=1):
    configs = ["remote.storage.enable=true", f"local.retention.bytes={local_bytes}", f"segment.bytes={16 * MEBIBYTE}"]
    cluster.kauri(f"topic create {topic} --partitions {partitions}", *(f"--config={it}" for it in configs))


def describe(cluster, topic):
    """The partitions of `kauri topic describe`. A partition has its sizes only if its leader responds."""
    return json.loads(cluster.kauri(f"topic describe {topic} --json"))[0]["partitions"]


def until_local(cluster, topic, most):
    """Waits until each partition keeps at most this many bytes on its leader."""
    is_small = lambda: all(it.get("local_bytes", most + 1) <= most for it in describe(cluster, topic))  # noqa: E731
    until(f"{topic} has {most} local bytes", is_small, details=lambda: describe(cluster, topic))


def metric(cluster, name, indexes=None):
    """The sum of a metric's samples over these nodes or all."""
    pages = [cluster.http(index, "metrics") for index in indexes or range(cluster.size)]
    return sum(float(line.split()[-1]) for page in pages for line in page.splitlines() if line.split("{")[0].split()[0] == name)


class Writer:
    """Writes transactions of one MiB to partition 0, and aborts every fourth. `committed` has the keys of the others."""

    RECORDS, PADDING = 100, os.urandom(MEBIBYTE // 100)

    def __init__(self, cluster, topic):
        self.producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": topic, "log_level": 2})
        self.producer.init_transactions(60)
        self.topic, self.transactions, self.committed = topic, 0, []

    def write(self, mebibytes):
        """Fails if any record does."""
        for _ in range(mebibytes):
            self.transactions += 1
            keys, errors = [f"{self.transactions}.{it}" for it in range(self.RECORDS)], []
            self.producer.begin_transaction()
            for key in keys:
                self.producer.produce(self.topic, key.encode() + self.PADDING, key, 0, on_delivery=lambda error, _: errors.append(error))
            self.producer.flush(60)
            assert errors == [None] * self.RECORDS, set(errors)
            if self.transactions % 4 == 0:
                self.producer.abort_transaction(60)
            else:
                self.producer.commit_transaction(60)
                self.committed += keys


def read(bootstrap, topic):
    """The offset and key of each committed record of a `Writer`, as librdkafka reads them. Checks their values."""
    config = {"bootstrap.servers": bootstrap, "group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer, found = confluent_kafka.Consumer(config | {"auto.offset.reset": "error", "check.crcs": True, "fetch.queue.backoff.ms": 10}), []
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    while not (record := consumer.poll(60)).error():
        assert record.value() == record.key() + Writer.PADDING
        found.append((record.offset(), record.key().decode()))
    assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
    consumer.close()
    return found


def nodes(size, store, **settings):
    return Kauri(size, remote_storage=store, retention_check_interval_ms=500, **settings)


def upload(cluster, writer, transactions):
    writer.write(transactions)
    # A commit returns before its marker is written.
    until("the last marker is written", lambda: ends(cluster, "read_committed") == ends(cluster, "read_uncommitted"))
    until_local(cluster, "orders", 0)


def ends(cluster, isolation="read_uncommitted", topic="orders"):
    with confluent_kafka.Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "isolation.level": isolation}) as consumer:
        return consumer.get_watermark_offsets(confluent_kafka.TopicPartition(topic, 0), 60)
