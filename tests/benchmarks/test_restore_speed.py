"""Measures a restore from a directory into three nodes, beside `kauri bench produce`: its throughput and its memory."""

import json
import os
import statistics
import subprocess
import time

from goals import RECORD_BYTES, bench, goal
from harness.mirror import MirrorKauri
from harness.programs import WORK

LOCATION = WORK / "backups"


def produce(cluster, topic, records):
    cluster.kauri(f"topic create {topic} --partitions 6")
    return bench(cluster, topic, records)


def measure(cluster, *words):
    """The seconds of a command from its start to its end, its peak memory in MB, and its JSON."""
    began = time.monotonic()
    process = subprocess.Popen(["kauri", *words, "--json", *cluster.admin()], stdout=subprocess.PIPE)
    printed = process.stdout.read()
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, words
    return time.monotonic() - began, usage.ru_maxrss * 1024 / 1e6, json.loads(printed)


def back_up(records, partitions):
    """Makes a backup of the records in six partitions, and a second one that also has many small partitions."""
    with MirrorKauri() as cluster:
        produce(cluster, "large", records)
        seconds, megabytes, made = measure(cluster, "backup", "create", LOCATION)
        assert sum(made["topics"][0]["ends"]) == records
        print(f"kauri backup create, one run: {records * RECORD_BYTES / 1e6 / seconds:.0f} MB/s, peak memory {megabytes:.0f} MB")
        cluster.kauri(f"topic create small --partitions {partitions}")
        cluster.kauri("produce small --key-separator :", stdin="".join(f"{it}:{it:0100}\n" for it in range(partitions * 20)))
        seconds, _, _ = measure(cluster, "backup", "create", LOCATION)
        print(f"the next backup, with {partitions} small partitions more: {seconds:.1f} s", flush=True)


def throughput(cluster, records, runs):
    rates, peak = {"kauri bench produce": [], "kauri restore": []}, 0
    # The first round warms up both.
    for _ in range(1 + runs):
        rates["kauri bench produce"].append(records * RECORD_BYTES / 1e6 / produce(cluster, "bench", records))
        cluster.kauri("topic delete bench")
        seconds, megabytes, restored = measure(cluster, "restore", LOCATION, "--topic", "large")
        assert restored["topics"][0]["before"] == "missing"
        cluster.kauri("topic delete large")
        rates["kauri restore"].append(records * RECORD_BYTES / 1e6 / seconds)
        peak = max(peak, megabytes)
    for name, values in rates.items():
        print(f"{name}: median {statistics.median(values[1:]):.0f} MB/s of {[round(it) for it in values[1:]]}")
    produced, restored = (statistics.median(values[1:]) for values in rates.values())
    node = cluster.peak_megabytes()
    return [
        goal(f"the restore has {restored / produced:.2f} times the throughput", "0.7 or more", restored >= 0.7 * produced),
        goal(f"its peak memory is {peak:.0f} MB, the largest node's {node:.0f} MB", "at most a node's", peak <= node),
    ]


def everything(cluster, partitions):
    seconds, megabytes, _ = measure(cluster, "restore", LOCATION)
    node = cluster.peak_megabytes()
    assert len(cluster.kauri("consume small --exit").splitlines()) == partitions * 20
    result = f"with {partitions} small partitions more, one run: {seconds:.1f} s, {megabytes:.0f} MB, the largest node {node:.0f} MB"
    return goal(result, "at most a node's memory", megabytes <= node)


def test_restore_speed(full):
    count, width = ((2 << 30) // RECORD_BYTES, 1000) if full else ((256 << 20) // RECORD_BYTES, 50)
    back_up(count, width)
    with MirrorKauri() as kauri:
        met = throughput(kauri, count, 3 if full else 1)
    # New nodes, so that their peak is that of this restore.
    with MirrorKauri() as kauri:
        met.append(everything(kauri, width))
    assert all(met) or not full, "a goal was missed"
