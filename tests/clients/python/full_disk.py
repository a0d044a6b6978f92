"""Fills the disks of a cluster, deletes half of the records, and goes on: full_disk.py DIRECTORY..."""

import os
import sys
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

TOPIC = "full"
PARTITIONS = 2
VALUE = b"x" * 50_000
SECONDS_MAX = 120

bootstrap, directories = os.environ["KAURI_BOOTSTRAP"], sys.argv[1:]
config = {"bootstrap.servers": bootstrap}
admin = AdminClient(config)


def free():
    """Free megabytes on each disk."""
    found = [os.statvfs(directory) for directory in directories]
    return [disk.f_bavail * disk.f_frsize >> 20 for disk in found]


def retry(what, attempt):
    """Retries while a leader is moving to another node."""
    until = time.monotonic() + SECONDS_MAX
    while True:
        try:
            return attempt()
        except (KafkaException, TimeoutError) as error:
            assert time.monotonic() < until, f"{what}: {error}"
            time.sleep(0.2)


def fill():
    """Writes until records are refused for ten seconds; returns how many were acknowledged."""
    # In a long queue, records would time out on a slow machine before the disks are full.
    producer = Producer({**config, "enable.idempotence": True, "delivery.timeout.ms": 10_000, "queue.buffering.max.messages": 200})
    counts = {"acknowledged": 0, "refused": 0}
    until = time.monotonic() + SECONDS_MAX

    def on_delivery(error, _message):
        counts["refused" if error else "acknowledged"] += 1

    while counts["refused"] == 0:
        assert time.monotonic() < until, f"the disks are not full: {free()} MB are free"
        try:
            producer.produce(TOPIC, VALUE, on_delivery=on_delivery)
        except BufferError:
            producer.poll(0.1)
        producer.poll(0)
    producer.purge()
    producer.flush(5)
    return counts["acknowledged"]


topic = NewTopic(TOPIC, num_partitions=PARTITIONS, replication_factor=3)
retry("creating the topic", lambda: admin.create_topics([topic])[TOPIC].result(30))
acknowledged = fill()
print(f"{acknowledged} records of {len(VALUE)} bytes filled the disks: {free()} MB are free")
assert min(free()) < 50, "records were refused before a disk was full"

consumer = Consumer({**config, "group.id": "full-disk"})
started = time.monotonic()
for partition in (TopicPartition(TOPIC, index) for index in range(PARTITIONS)):
    low, high = retry("asking for the end", lambda: consumer.get_watermark_offsets(partition, timeout=10))
    partition.offset = (low + high) // 2

    def delete():
        [result] = admin.delete_records([partition], request_timeout=10).values()
        assert result.result(15).low_watermark >= partition.offset

    retry("deleting", delete)
print(f"half of them were deleted after {time.monotonic() - started:.1f} s")

started = time.monotonic()
written = []
producer = Producer({**config, "delivery.timeout.ms": 60_000})
for index in range(100):
    producer.produce(TOPIC, b"after", partition=index % PARTITIONS, on_delivery=lambda error, _: written.append(error))
producer.flush(70)
assert written == [None] * 100, written
print(f"producers went on after {time.monotonic() - started:.1f} s: {free()} MB are free")
