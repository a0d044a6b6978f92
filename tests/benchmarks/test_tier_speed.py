"""Measures what tiering in a directory costs producers, beside an untiered topic, and how fast cold records are read."""

import json
import statistics
import time

import confluent_kafka

from goals import RECORD_BYTES, bench, goal
from harness import ROOT, cpu_seconds
from harness.clusters import Kauri
from harness.programs import WORK, run
from harness.tier import MEBIBYTE, create, describe, metric, until_local

RATE = 20_000_000
READERS = 200


def steady(cluster, topic, seconds):
    """The p99 in ms, and the CPU seconds of all nodes."""
    cpu = lambda: sum(cpu_seconds(node["pid"]) for node in cluster.nodes)  # noqa: E731
    before = cpu()
    report = json.loads(cluster.kauri(f"bench produce --topic {topic} --rate {RATE // RECORD_BYTES} --duration {seconds}s --json"))
    assert report["failures"] == 0, report
    return report["latency_ms"]["p99"], cpu() - before


def writes(cluster, seconds, runs):
    create(cluster, "tiered", 64 * MEBIBYTE)
    cluster.kauri(f"topic create plain --partitions 1 --config segment.bytes={16 * MEBIBYTE}")
    # The first round warms up both.
    rounds = [[steady(cluster, topic, seconds) for topic in ("plain", "tiered")] for _ in range(1 + runs)][1:]
    print(f"p99 in ms and CPU seconds of each round, untiered and tiered: {rounds}")
    (plain_p99, plain_cpu), (p99, cpu) = ([statistics.median(it) for it in zip(*topic)] for topic in zip(*rounds))
    until_local(cluster, "tiered", 112 * MEBIBYTE)
    uploaded = metric(cluster, "kauri_tier_uploaded_bytes_total") / describe(cluster, "tiered")[0]["remote_bytes"]
    read_back = metric(cluster, "kauri_tier_fetched_bytes_total") / metric(cluster, "kauri_tier_uploaded_bytes_total")
    return [
        goal(f"p99 is {p99:.1f} ms, and {plain_p99:.1f} ms untiered", "1.25 times plus 5 ms", p99 <= 1.25 * plain_p99 + 5),
        goal(f"CPU is {cpu / plain_cpu:.2f} times that untiered", "at most 1.25", cpu <= 1.25 * plain_cpu),
        goal(f"{uploaded:.4f} times the records' bytes were uploaded", "at most 1.02", uploaded <= 1.02),
        goal(f"{read_back:.3f} bytes were fetched for each byte uploaded", "at most 1.1", read_back <= 1.1),
    ]


def cold_read(cluster, records, runs):
    rates, fetched = [], []
    for number in range(runs):
        topic = f"cold-{number}"
        create(cluster, topic, 0)
        bench(cluster, topic, records)
        until_local(cluster, topic, 32 * MEBIBYTE)
        before = metric(cluster, "kauri_tier_fetched_bytes_total")
        report = json.loads(cluster.kauri(f"bench consume --topic {topic} --json"))
        assert report["records"] == records
        rates.append(records * RECORD_BYTES / 1e6 / report["seconds"])
        fetched.append((metric(cluster, "kauri_tier_fetched_bytes_total") - before) / describe(cluster, topic)[0]["remote_bytes"])
    rate = statistics.median(rates)
    return [
        goal(f"with 50 ms for each read of the store, a partition is read at {rate:.0f} MB/s", "60 or more", rate >= 60),
        goal(f"at most {max(fetched):.3f} times its bytes were fetched", "at most 1.1", max(fetched) <= 1.1),
    ]


def many_readers(cluster, records, budget):
    """Each reader begins at its own offset of one partition, and reads at least 4 MiB."""
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "enable.auto.commit": False, "queued.max.messages.kbytes": 1024}
    step, wanted = records // (READERS + 10), 4 * MEBIBYTE // RECORD_BYTES
    readers = {confluent_kafka.Consumer(config): number * step for number in range(READERS)}
    ends, cached, began = {reader: start + wanted for reader, start in readers.items()}, 0, time.monotonic()
    for reader, start in readers.items():
        reader.assign([confluent_kafka.TopicPartition("cold-0", 0, start)])
    while ends:
        assert time.monotonic() - began < 120, f"{len(ends)} readers have not advanced"
        for reader in list(ends):
            for record in reader.consume(wanted, 0):
                assert (record.error(), record.offset()) == (None, readers[reader])
                readers[reader] += 1
            if readers[reader] >= ends[reader]:
                reader.unassign()
                del ends[reader]
        cached = max(cached, *(metric(cluster, "kauri_tier_cache_bytes", [index]) for index in range(cluster.size)))
    seconds = time.monotonic() - began
    for reader in readers:
        reader.close()
    result = f"{READERS} cold readers read 4 MiB each in {seconds:.1f} s, with a cache of at most {cached / MEBIBYTE:.0f} MiB"
    return goal(f"{result} and a largest node of {cluster.peak_megabytes():.0f} MB", f"{budget // MEBIBYTE} MiB of cache", cached <= budget)


def test_tier_speed(full):
    memory, records, runs = 1 << 30, (1024 if full else 256) * MEBIBYTE // RECORD_BYTES, 3 if full else 1
    with Kauri(remote_storage=WORK / "tier") as cluster:
        met = writes(cluster, 20 if full else 5, runs)
    run("cc", "-shared", "-fPIC", "-o", "slow_store.so", ROOT / "tests/benchmarks/slow_store.c")
    with Kauri(remote_storage=WORK / "tier", memory=memory, environment={"LD_PRELOAD": WORK / "slow_store.so"}) as cluster:
        met += [*cold_read(cluster, records, runs), many_readers(cluster, records, memory // 16)]
    assert all(met) or not full, "a goal was missed"
