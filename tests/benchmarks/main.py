"""Runs the same workloads on Kauri, Apache Kafka and NATS JetStream, and writes docs/reference/benchmarks.md.

It takes over an hour, and needs a quiet Linux machine with 8 GB of memory and 40 GB free in TMPDIR.

Examples:
  tests/benchmarks/race
  tests/benchmarks/race --baseline ../before/target/release/kauri v0.1.0 --against none --only "^16 " --output /tmp/comparison
  tests/benchmarks/race --quick --against kafka --output /tmp/trial
"""

import argparse
import contextlib
import datetime
import json
import os
import pathlib
import platform
import re
import signal
import statistics
import sys
import time

import disk
import page
from clusters import BASELINE, KAFKA, KAFKA_FSYNC, KAURI, NATS, NATS_FSYNC, NODES, SIX_NODES, Failure, Kafka, Kauri, Nats, wait_until
from harness import volumes
from workloads import Workloads

# Long enough that each run has a checkpoint.
RUN_SECONDS = 8
SUSTAINED_SECONDS = 60
# Each node's share of the capped volume: half of a small cloud volume, so that two cores can reach it.
CAP_BYTES_PER_SECOND = 60_000_000
CAP_OPERATIONS_PER_SECOND = 1500
RESTED_RUNS = 10
REST_SECONDS = 60
WARM_ROUNDS_MIN = 8
WARM_SECONDS_MAX = 750


def parse():
    parser = argparse.ArgumentParser("tests/benchmarks/race", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", nargs="+", choices=["kafka", "nats", "none"], default=["kafka", "nats"])
    parser.add_argument("--baseline", nargs=2, metavar=("KAURI", "COMMIT"), help="another build of Kauri to compare with, and its commit")
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="run only the workloads whose title matches")
    parser.add_argument("--runs", type=int, choices=range(1, 10), default=5, metavar="N", help="of each workload (5)")
    parser.add_argument("--quick", action="store_true", help="one short run of each: shows only that the race works")
    parser.add_argument("--output", type=pathlib.Path, default="docs/reference", metavar="DIR", help="for the page and its files (docs/reference)")
    parser.add_argument("--resume", action="store_true", help="keep the parts that an interrupted race has finished")
    parser.add_argument("--page-only", action="store_true", help="write the page again from benchmarks/results.json")
    # For tests/benchmarks/race.
    parser.add_argument("--kauri", type=pathlib.Path, help=argparse.SUPPRESS)
    parser.add_argument("--commit", help=argparse.SUPPRESS)
    parser.add_argument("--tools", type=pathlib.Path, help=argparse.SUPPRESS)
    parser.add_argument("--needs", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


class Race:
    """Owns the order of workloads and the results, which it saves after each part."""

    def __init__(self, options, file):
        self.options, self.file, self.began = options, file, time.monotonic()
        self.work = Workloads(options.kauri, options.tools)
        model = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text())
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 30
        self.results = {
            "date": str(datetime.date.today()),
            "machine": f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), {memory} GiB, Linux {platform.release()}",
            "fsync_ms": statistics.median(disk.sync_latencies(1, 200, 4096)),
            "disk_megabytes": disk.synced_megabytes(self.scaled(6)),
            "quick": options.quick,
            "commits": {KAURI: options.commit} | ({BASELINE: options.baseline[1]} if options.baseline else {}),
            "versions": self.work.versions(),
            "warming": [],
            "workloads": {},
            "finished": [],
        }
        if options.resume:
            self.results = json.loads(file.read_text()) | {"resumed": True}
            self.began -= self.results["minutes"] * 60

    def scaled(self, amount):
        return max(1, amount // 30) if self.options.quick else amount

    def record(self, title, system, figures):
        workload = self.results["workloads"].setdefault(title, {"commands": {}, "figures": {}})
        workload["commands"][system] = list(self.work.commands)
        self.work.commands.clear()
        for (name, unit), value in figures.items():
            workload["figures"].setdefault(name, {"unit": unit, "runs": {}})["runs"].setdefault(system, []).append(round(value, 3))
        self.results["minutes"] = (time.monotonic() - self.began) / 60
        shown = ", ".join(f"{name} {page.number(value)} {unit}" for (name, unit), value in figures.items())
        print(f"{self.results['minutes']:4.1f} min  {title}: {system}: {shown}", flush=True)

    def measure(self, title, clusters, workload, *arguments, once=False, **options):
        if not self.options.only.search(title):
            return
        for run in range(1 if once or self.options.quick else self.options.runs):
            for cluster in clusters[:: -1 if run % 2 else 1]:
                # It is far behind the others, and its further runs would take a quarter of the race's time.
                if run > 0 and cluster.name == KAFKA_FSYNC:
                    continue
                self.work.commands.clear()
                self.record(title, cluster.name, workload(cluster, *arguments, **options))

    @contextlib.contextmanager
    def running(self, clusters):
        with contextlib.ExitStack() as stack:
            for cluster in clusters:
                stack.enter_context(cluster)
                self.results["versions"][cluster.name] = cluster.version()
            yield clusters

    def warm_up(self, clusters, workloads, between_rounds=lambda: None):
        """Repeats the workloads until Kafka's CPU per byte is level: three rounds in a row have gained under 5 %."""
        for cluster in clusters:
            costs, began = [], time.monotonic()
            while not costs or cluster.name == KAFKA and not self.options.quick and time.monotonic() - began < WARM_SECONDS_MAX:
                costs.append(statistics.geometric_mean(workload(cluster)["server CPU", "s/GB"] for workload in workloads))
                print(f"warming up {cluster.name}: {page.number(costs[-1])} s/GB after {time.monotonic() - began:.0f} s", flush=True)
                between_rounds()
                if len(costs) >= WARM_ROUNDS_MIN and min(costs[-3:]) > 0.95 * min(costs[:-3]):
                    break
            if cluster.name == KAFKA:
                self.results["warming"].append({"nodes": len(cluster.nodes), "seconds": round(time.monotonic() - began), "costs": costs})

    def rested_runs(self, cluster):
        """Yields when a rest begins, so that the caller can use the time for another cluster."""
        if not self.options.only.search(page.RESTED):
            return
        for _ in range(self.scaled(RESTED_RUNS)):
            rested_at = time.monotonic() + self.scaled(REST_SECONDS)
            yield
            time.sleep(max(0, rested_at - time.monotonic()))
            self.measure(page.RESTED, [cluster], self.many_producers, partitions=300, once=True)

    def kafka_protocol(self, clusters):
        work, scaled, seconds = self.work, self.scaled, self.scaled(RUN_SECONDS)
        syncing = [cluster.with_topic_settings(["flush.messages=1"], KAFKA_FSYNC) for cluster in clusters if cluster.name == KAFKA]
        everybody = clusters + syncing
        compressing = [cluster.with_topic_settings(["compression.type=lz4"]) for cluster in everybody]
        warming = [
            lambda cluster: work.java(cluster, scaled(6), groups=1),
            lambda cluster: self.many_producers(cluster, groups=3),
            lambda cluster: self.many_producers(cluster, partitions=300),
            lambda cluster: work.java(cluster.with_topic_settings(["compression.type=lz4"]), scaled(3), "batch.size=262144"),
            lambda cluster: work.java(cluster, scaled(3), "compression.type=lz4"),
            lambda cluster: work.librdkafka(cluster, scaled(50), True),
        ]
        rested = self.rested_runs(clusters[0])
        self.warm_up(clusters, warming, between_rounds=lambda: next(rested, None))
        # Kafka may be warm before all of these have run.
        list(rested)
        # Otherwise the client compiles its code for a given rate during the first system's first run.
        work.java_latency(clusters[0], scaled(4))
        self.measure(page.JAVA, everybody, work.java, seconds)
        self.measure(page.LARGE, everybody, work.java, seconds, "batch.size=262144")
        self.measure(page.LZ4, everybody, work.java, seconds, "batch.size=262144 compression.type=lz4")
        self.measure(page.BROKER_LZ4, compressing, work.java, seconds, "batch.size=262144")
        self.measure(page.GZIP, everybody, work.java, seconds, "compression.type=gzip")
        self.measure(page.ZSTD, everybody, work.java, seconds, "compression.type=zstd")
        self.measure(page.JAVA_READS, everybody, work.java, seconds, groups=1)
        self.measure(page.LIBRDKAFKA, everybody, work.librdkafka, scaled(120), False)
        self.measure(page.LIBRDKAFKA_READS, everybody, work.librdkafka, scaled(120), True)
        self.measure(page.THROUGHPUT, everybody, work.throughput, 1024, 6, seconds)
        self.measure(page.STEADY, everybody, work.java_latency, scaled(8))
        self.measure(page.ONE_BY_ONE, everybody, work.one_by_one, scaled(2000), 0)
        self.measure("One record at a time, about 200 a second", everybody, work.one_by_one, scaled(450), 0.004)
        many = self.many_producers
        self.measure(page.MANY, everybody, many)
        self.measure(page.MANY_READ, everybody, many, groups=3)
        self.measure(page.PARTITIONS, everybody, work.java, seconds, partitions=300)
        self.measure(page.MANY_PARTITIONS, everybody, many, partitions=300)
        self.measure(page.MANY_READ_PARTITIONS, everybody, many, partitions=300, groups=3)
        self.measure(page.SUSTAINED_LARGE, clusters, self.sustained_large, once=True)
        self.measure(page.SUSTAINED_MANY, clusters, self.sustained_many, once=True)
        self.measure(page.BEHIND, clusters, work.behind, scaled(60), once=True)
        # This comes last, because it leaves Kafka with a cold JVM.
        self.measure(page.KILL, clusters, work.kill, once=True)

    def many_producers(self, cluster, **options):
        """With the default of 32 MiB for each producer, a run would spend most of its time on what they have buffered."""
        return self.work.java(cluster, self.scaled(RUN_SECONDS), "buffer.memory=8388608", producers=16, **options)

    def sustained_large(self, cluster):
        return self.work.sustained(cluster, self.scaled(SUSTAINED_SECONDS), "batch.size=262144")

    def sustained_many(self, cluster):
        return self.work.sustained(cluster, self.scaled(SUSTAINED_SECONDS), "buffer.memory=8388608", producers=16)

    def run(self):
        """Each part has its own clusters, so an interrupted race can continue with the next one."""
        for part in [self.kafka_part, self.capped_part, self.hosts_part, self.single_node_part, self.nats_part]:
            if part.__name__ not in self.results["finished"]:
                part()
                self.results["finished"].append(part.__name__)
                self.file.write_text(json.dumps(self.results, ensure_ascii=False) + "\n")

    def clusters(self, nodes):
        options = self.options
        clusters = [Kauri(KAURI, options.kauri, nodes)]
        return clusters + ([Kafka(KAFKA, options.tools / "apache-kafka", nodes)] if "kafka" in options.against else [])

    def baseline(self):
        return [Kauri(BASELINE, pathlib.Path(self.options.baseline[0]))] if self.options.baseline else []

    def kafka_part(self):
        with self.running(self.clusters(NODES) + self.baseline()) as clusters:
            self.kafka_protocol(clusters)

    def capped_part(self):
        """The nodes of a cluster write equally much, so they share one volume with the sum of their caps."""
        if not any(map(self.options.only.search, [page.CAPPED_LARGE, page.CAPPED_MANY])):
            return
        if not volumes.can_cap():
            print("no capped rows: they need root, loop devices, and the root group of blkio in cgroups version 1", flush=True)
            return
        for cluster in self.clusters(NODES) + self.baseline():
            with volumes.volume(24 << 30) as directory, volumes.clusters_in(directory), self.running([cluster]):
                # The disk decides these rows, so one round of warming is enough.
                self.many_producers(cluster)
                with volumes.capped(directory, len(NODES) * CAP_BYTES_PER_SECOND, len(NODES) * CAP_OPERATIONS_PER_SECOND):
                    self.measure(page.CAPPED_LARGE, [cluster], self.sustained_large, once=True)
                    self.measure(page.CAPPED_MANY, [cluster], self.sustained_many, once=True)

    def hosts_part(self):
        if not self.options.only.search(page.HOSTS):
            return
        with self.running([Kauri(KAURI, self.options.kauri), Kauri(SIX_NODES, self.options.kauri, range(6))]) as clusters:
            self.warm_up(clusters, [self.many_producers])
            self.measure(page.HOSTS, clusters, self.many_producers, partitions=12)

    def single_node_part(self):
        if not self.options.only.search(page.SINGLE):
            return
        with self.running(self.clusters(range(1))) as clusters:
            self.warm_up(clusters, [lambda cluster: self.work.small_records(cluster, self.scaled(6))])
            self.measure(page.SINGLE, clusters, self.work.small_records, self.scaled(RUN_SECONDS))

    def nats_part(self):
        options, work = self.options, self.work
        if "nats" in options.against:
            with self.running([Nats(name, options.tools / "nats-server") for name in [NATS, NATS_FSYNC]]) as clusters:
                for cluster in clusters:
                    wait_until(f"{cluster.name} can place three replicas", lambda: work.nats_is_ready(cluster))
                self.measure(page.THROUGHPUT, clusters, work.nats_throughput, self.scaled(3), once=True)
                self.measure(page.ONE_BY_ONE, clusters, work.nats_latency)


def main():
    options = parse()
    if options.needs:
        return print(*([] if options.page_only else ["kauri", *options.against]))
    # An exception stops the clusters; the default action would leave them running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    file = options.output / "benchmarks/results.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    try:
        if not options.page_only:
            Race(options, file).run()
    except Failure as failure:
        sys.exit(f"{failure}\nThe finished parts are in {file}: continue with --resume.")
    page.write(json.loads(file.read_text()), options.output)
    print(f"wrote {options.output / 'benchmarks.md'}")


main()
