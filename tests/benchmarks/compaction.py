#!/usr/bin/env python3
"""How long one node of Kauri and one of Apache Kafka take to compact the same partitions.

    cargo build --release --bin kauri --bin kauri-tests
    PATH=target/release:$PATH PYTHONPATH=tests tests/benchmarks/compaction.py --kafka DIRECTORY_OF_JARS

Each workload fills a partition, switches it to cleanup.policy=compact, and waits until its last replaced record is gone.
Both systems get one cleaner thread and the same memory for keys, and read from the page cache. The first workload only
warms up the JVM. Needs confluent-kafka. Exits with 1 if Kauri is slower in any other workload.
"""

import argparse
import json
import os
import pathlib
import random
import sys
import time

from clusters import KAFKA, KAURI, Failure, Kafka, Kauri
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

HOUR_MS = 3_600_000
# Name: records, keys to draw from, bytes of a value, compression, MiB for keys.
WORKLOADS = {
    "warm-up": (300_000, 150_000, 100, "lz4", 128),
    "few-keys": (250_000, 900, 1000, "none", 128),
    "large-values": (250_000, 250_000, 1000, "none", 128),
    "small-values": (800_000, 400_000, 100, "none", 128),
    "compressed": (800_000, 400_000, 100, "lz4", 128),
    "keys-beyond-memory": (800_000, 1_600_000, 100, "none", 4),
}


def configure(admin, kind, name, configs):
    entries = [ConfigEntry(key, str(value), incremental_operation=AlterConfigOpType.SET) for key, value in configs.items()]
    for future in admin.incremental_alter_configs([ConfigResource(kind, name, incremental_configs=entries)]).values():
        future.result()


def fill(bootstrap, topic, records, keys, size, compression):
    """Writes the records, then one key twice, then a record that closes the segment. Returns the number of distinct keys."""
    settings = {"compression.type": compression, "batch.size": 65536, "linger.ms": 50, "enable.idempotence": True}
    producer, rng = Producer({"bootstrap.servers": bootstrap, **settings}), random.Random(1)
    values = [rng.randbytes(size // 2) * 2 for _ in range(1000)]
    drawn = [int(rng.random() * keys) for _ in range(records)] + [-1, -1]
    earlier = int(time.time() * 1000) - 2 * HOUR_MS
    producer.list_topics(topic, 30)
    for number, key in enumerate(drawn):
        producer.produce(topic, values[number % 1000], b"customer-%012d" % key, 0, timestamp=earlier)
        if number % 50_000 == 0:
            producer.flush()
    producer.flush()
    producer.produce(topic, b"", b"end", 0)
    producer.flush()
    return len(set(drawn)) + 1


def measure(cluster, topic, records, keys, size, compression, mebibytes):
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    configs = {"segment.ms": HOUR_MS, "min.insync.replicas": 1, "min.cleanable.dirty.ratio": 0}
    admin.create_topics([NewTopic(topic, 1, 1, config=configs)])[topic].result()
    cleaner = {"backoff.ms": 20, "threads": 1, "dedupe.buffer.size": mebibytes << 20}
    configure(admin, "broker", "1", {f"log.cleaner.{key}": value for key, value in cleaner.items()})
    expected = fill(cluster.bootstrap, topic, records, keys, size, compression)
    settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.wait.max.ms": 10, "fetch.queue.backoff.ms": 10}
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, **settings})

    def first_from(offset):
        consumer.seek(TopicPartition(topic, 0, offset))
        return consumer.poll(60).offset()

    consumer.assign([TopicPartition(topic, 0, records)])
    consumer.poll(60)
    os.sync()
    start, cpu = time.monotonic(), cluster.cpu_seconds()
    configure(admin, "topic", topic, {"cleanup.policy": "compact"})
    while first_from(records) == records:
        if time.monotonic() > start + 300:
            raise Failure(f"{cluster.name} has not compacted {topic} in 300 s")
        time.sleep(0.02)
    result = {"seconds": round(time.monotonic() - start, 2), "cpu_seconds": round(cluster.cpu_seconds() - cpu, 2)}
    left, last = 1, first_from(0)
    while last < records + 2:
        if messages := consumer.consume(10_000, 0.1):
            left, last = left + len(messages), messages[-1].offset()
    if left != expected:
        raise Failure(f"{cluster.name} has left {left} records of {topic}, which has {expected} keys")
    consumer.close()
    admin.delete_topics([topic])[topic].result()
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kauri", type=pathlib.Path, default="target/release/kauri")
    parser.add_argument("--kafka", type=pathlib.Path, help="without it, only Kauri runs")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of records and keys")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    results = {name: {} for name in WORKLOADS}
    for kind, system, program in [(Kauri, KAURI, arguments.kauri), (Kafka, KAFKA, arguments.kafka)]:
        if program:
            with kind(system, program, range(1)) as cluster:
                for name, (records, keys, *rest) in WORKLOADS.items():
                    result = measure(cluster, name, int(records * arguments.scale), int(keys * arguments.scale), *rest)
                    results[name][system] = result
                    if not arguments.json:
                        print(f"{system} {name:20} {result['seconds']:6.2f} s {result['cpu_seconds']:6.2f} s of CPU", flush=True)
    del results["warm-up"]
    if arguments.json:
        print(json.dumps(results))
    return int(any(KAFKA in both and both[KAURI]["seconds"] > both[KAFKA]["seconds"] for both in results.values()))


if __name__ == "__main__":
    sys.exit(main())
