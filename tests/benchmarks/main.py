"""Runs the same workloads on Kauri, Apache Kafka and NATS JetStream, and writes docs/reference/benchmarks.md.

It takes about half an hour, and needs a quiet Linux machine with 8 GB of memory and 40 GB free in TMPDIR.

Examples:
  tests/race
  tests/race --baseline ../before/target/release/kauri --against none --output /tmp/comparison
  tests/race --quick --against kafka --output /tmp/trial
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
from clusters import BASELINE, KAFKA, KAURI, NATS, NATS_FSYNC, Failure, Kafka, Kauri, Nats, wait_until
from workloads import STEADY_RATE, Workloads


def parse():
    parser = argparse.ArgumentParser("tests/race", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", nargs="+", choices=["kafka", "nats", "none"], default=["kafka", "nats"])
    parser.add_argument("--baseline", type=pathlib.Path, metavar="KAURI", help="another build of Kauri to compare with")
    parser.add_argument("--runs", type=int, choices=range(1, 10), default=3, metavar="N", help="of each workload (3)")
    parser.add_argument("--quick", action="store_true", help="one short run of each: shows only that the race works")
    parser.add_argument("--output", type=pathlib.Path, default="docs/reference", metavar="DIR", help="for the page and its files (docs/reference)")
    parser.add_argument("--resume", action="store_true", help="keep the parts that an interrupted race has finished")
    parser.add_argument("--page-only", action="store_true", help="write the page again from benchmarks/results.json")
    # For tests/race.
    parser.add_argument("--kauri", type=pathlib.Path, help=argparse.SUPPRESS)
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
            "fsync_ms": statistics.median(disk.sync_latencies(1, 200, 4096)[0]),
            "quick": options.quick,
            "versions": {},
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

    def measure(self, title, clusters, workload, *arguments, once=False):
        for run in range(1 if once or self.options.quick else self.options.runs):
            for cluster in clusters[:: -1 if run % 2 else 1]:
                self.work.commands.clear()
                self.record(title, cluster.name, workload(cluster, *arguments))

    @contextlib.contextmanager
    def running(self, clusters):
        with contextlib.ExitStack() as stack:
            for cluster in clusters:
                stack.enter_context(cluster)
                self.results["versions"][cluster.name] = cluster.version()
            yield clusters

    def kafka_protocol(self, everybody):
        work, scaled = self.work, self.scaled
        rivals = [cluster for cluster in everybody if cluster.name != BASELINE]
        for cluster in everybody:
            print(f"warming up {cluster.name}", flush=True)
            work.latency(cluster, 2000, scaled(45 if cluster.name == KAFKA else 1), 0)
            work.throughput(cluster, 1024, 6, scaled(20))
        self.measure(page.THROUGHPUT, everybody, work.throughput, 1024, 6, scaled(8))
        self.measure("100 B, 6 partitions", everybody, work.throughput, 100, 6, scaled(6))
        self.measure(page.STEADY, everybody, work.latency, STEADY_RATE, scaled(20))
        self.measure("2,000 records/s, linger 0", everybody, work.latency, 2000, scaled(5), 0)
        self.measure("First record of a new producer", everybody, work.first_record)
        maxima = page.medians(self.results, page.THROUGHPUT, "produce")
        slower = min(maxima[cluster.name] for cluster in rivals) * 1e6 / 1024
        for share in page.SHARES:
            self.measure(page.share_title(share), rivals, work.latency, max(1, round(slower * share / 100)), scaled(5))
        self.measure("Java producer, 1 KiB", rivals, work.java, 1024, scaled(150_000))
        self.measure("Java producer, 100 B", rivals, work.java, 100, scaled(1_000_000))
        self.measure("Java producer, 20,000 records/s", rivals, work.java, 1024, scaled(160_000), STEADY_RATE)
        self.measure("1 KiB, 600 partitions", rivals, work.throughput, 1024, 600, scaled(6))
        self.measure("100 B, 600 partitions", rivals, work.throughput, 100, 600, scaled(6))
        self.measure(page.MEMORY, rivals, work.memory, once=True)
        # These come last, because they leave Kafka with a cold JVM.
        self.measure("20,000 records/s while a node restarts", rivals, work.restart, scaled(45), once=True)
        self.measure("kill -9 of a node", rivals, work.kill)

    def run(self):
        """Each part has its own clusters, so an interrupted race can continue with the next one."""
        for part in [self.kafka_part, self.nats_part, self.stalls_part]:
            if part.__name__ not in self.results["finished"]:
                part()
                self.results["finished"].append(part.__name__)
                self.file.write_text(json.dumps(self.results, ensure_ascii=False) + "\n")

    def kafka_part(self):
        options = self.options
        clusters = [Kauri(KAURI, options.kauri)]
        clusters += [Kafka(KAFKA, options.tools / "apache-kafka")] if "kafka" in options.against else []
        clusters += [Kauri(BASELINE, options.baseline)] if options.baseline else []
        with self.running(clusters):
            self.kafka_protocol(clusters)

    def nats_part(self):
        options, work = self.options, self.work
        if "nats" in options.against:
            with self.running([Nats(name, options.tools / "nats-server") for name in [NATS, NATS_FSYNC]]) as clusters:
                for cluster in clusters:
                    wait_until(f"{cluster.name} can place three replicas", lambda: work.nats_is_ready(cluster))
                self.measure(page.THROUGHPUT, clusters, work.nats_throughput, self.scaled(6))
                self.measure("NATS, one message at a time (closed loop)", clusters, work.nats_latency)
                self.measure(page.MEMORY, clusters, work.memory, once=True)

    def stalls_part(self):
        with self.running([Kauri(KAURI, self.options.kauri)]) as clusters:
            self.measure(page.STALLS, clusters, self.work.stalls, self.scaled(300), once=True)
        # Three replicas, each written to a WAL and to a segment.
        times, stalls = disk.sync_latencies(self.scaled(60), 120, STEADY_RATE * 1024 * 6 // 120)
        figures = {(f"p{share:g}", "ms"): times[int(len(times) * share / 100)] for share in [50, 95, 99, 99.9]}
        self.record(page.DISK, "Disk", figures | {("max", "ms"): times[-1], (f"syncs above {disk.STALL_MS} ms", "count"): stalls})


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
