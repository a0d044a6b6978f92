"""What transactions cost on Kauri and on Apache Kafka, in turns. `tests/soak transaction-speed` runs it."""

import statistics

import disk
from clusters import KAFKA, KAURI, Kafka, Kauri, run
from harness import TOOLS
from workloads import Workloads

RUNS = 3
work = Workloads("kauri", TOOLS)
print(f"three nodes and the Java client on one machine; an fsync takes {statistics.median(disk.sync_latencies(1, 200, 4096)):.2f} ms")
with Kauri(KAURI, "kauri") as ours, Kafka(KAFKA, TOOLS / "apache-kafka") as theirs:
    results = {ours: [], theirs: []}
    # The first run warms the brokers up.
    for number in range(1 + RUNS):
        for cluster, runs in results.items():
            with work.topic(cluster) as topic:
                output = run("java", "-cp", f"{TOOLS}/jars/*:{TOOLS}/java", "TransactionSpeed", cluster.bootstrap, topic)
            runs += [[float(word) for word in output.split()]] if number else []
    for cluster, runs in results.items():
        print(f"{cluster.name}: {cluster.version()}")
        figures = [*zip(*runs), [100 * committed / plain for _, plain, committed in runs]]
        for name, values in zip(["one record per transaction, ms", "plain, MB/s", "a commit every 100 ms, MB/s", "that is % of plain"], figures):
            print(f"  {name:32} median {statistics.median(values):6.1f} of {', '.join(f'{value:.1f}' for value in values)}")
