"""The workloads. Each runs once on one cluster, in a topic of its own, and returns its figures by (name, unit)."""

import contextlib
import csv
import itertools
import json
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import disk
from clusters import Failure, run, wait_until

PERCENTILES = ["p50", "p95", "p99", "p99.9", "max"]
# Records of 1 KiB per second at which the tail is examined.
STEADY_RATE = 20_000


def latencies(result):
    return {(name, "ms"): result["latency_ms"][name] for name in PERCENTILES}


def with_costs(cluster, produce):
    """`produce` returns the bytes of values that it wrote, and its MB/s."""
    device, cpu = cluster.device_bytes(), cluster.cpu_seconds()
    written, megabytes = produce()
    figures = {("produce", "MB/s"): megabytes, ("server CPU", "s/GB"): (cluster.cpu_seconds() - cpu) / written * 1e9}
    if device is not None:
        figures["disk writes", "bytes/byte"] = (cluster.device_bytes() - device) / written
    return figures


def from_memory_and_disk(cluster, consume):
    cluster.drop_page_cache()
    # The first read fills the page cache for the second.
    return {("consume from disk", "MB/s"): consume(), ("consume from memory", "MB/s"): consume()}


class Workloads:
    def __init__(self, kauri, tools):
        self.kauri, self.tools = kauri, tools
        self.numbers = itertools.count()
        # The measuring commands since the caller last cleared this list, without addresses and topics.
        self.commands = []

    def client(self, cluster, *words):
        return run(self.kauri, *words, "--bootstrap", cluster.bootstrap, "--timeout", 120)

    def bench(self, cluster, topic, arguments):
        self.commands.append(f"kauri bench {arguments}")
        return json.loads(self.client(cluster, "bench", *arguments.split(), "--topic", topic, "--json"))

    def is_in_sync(self, cluster, topic):
        try:
            partitions = json.loads(self.client(cluster, "topic", "describe", topic, "--json"))[0]["partitions"]
        except Failure:
            # A broker of Kafka may not know a new topic yet.
            return False
        return all(len(partition["in_sync"]) == 3 for partition in partitions)

    @contextlib.contextmanager
    def topic(self, cluster, partitions=6):
        name = f"race-{next(self.numbers)}"
        self.client(cluster, "topic", "create", name, "--partitions", partitions, "--replication-factor", 3)
        wait_until("the topic is in sync", lambda: self.is_in_sync(cluster, name))
        # Every partition has taken a record before the clock starts.
        self.client(cluster, "bench", "produce", "--topic", name, "--records", partitions, "--size", 600, "--batch-bytes", 1024)
        os.sync()
        yield name
        self.client(cluster, "topic", "delete", name)
        wait_until("its files are gone", lambda: all(path.parent.name.startswith("__") for path in cluster.record_files()))
        os.sync()

    def throughput(self, cluster, size, partitions, seconds):
        def produce():
            result = self.bench(cluster, topic, f"produce --size {size} --seconds {seconds}")
            return result["bytes"], result["megabytes_per_second"]

        with self.topic(cluster, partitions) as topic:
            figures = with_costs(cluster, produce)
            if (size, partitions) == (1024, 6):
                figures |= from_memory_and_disk(cluster, lambda: self.bench(cluster, topic, "consume")["megabytes_per_second"])
            return figures

    def latency(self, cluster, rate, seconds, linger=5):
        with self.topic(cluster) as topic:
            cpu = cluster.cpu_seconds()
            result = self.bench(cluster, topic, f"produce --rate {rate} --linger-ms {linger} --seconds {seconds}")
            return latencies(result) | {("server CPU", "µs/record"): (cluster.cpu_seconds() - cpu) / result["records"] * 1e6}

    def first_record(self, cluster):
        with self.topic(cluster) as topic:
            times = sorted(self.bench(cluster, topic, "produce --records 1")["latency_ms"]["max"] for _ in range(9))
            return {("median of 9 producers", "ms"): times[4], ("slowest", "ms"): times[-1]}

    def memory(self, cluster):
        return {("peak of one node", "MB"): cluster.peak_megabytes()}

    def java(self, cluster, size, records, rate=-1):
        """Kafka's own tool. The first half of the records warms up its JVM, and counts in no figure."""
        flags = f"--record-size {size} --num-records {2 * records} --warmup-records {records} --throughput {rate}"
        flags += " --command-property acks=all linger.ms=5 batch.size=131072"
        self.commands.append(f"kafka-producer-perf-test.sh {flags}")
        with self.topic(cluster) as topic:
            tool = ["java", "-cp", f"{self.tools}/jars/*", "org.apache.kafka.tools.ProducerPerformance"]
            output = run(*tool, "--bootstrap-server", cluster.bootstrap, "--topic", topic, *flags.split())
        line = output.strip().splitlines()[-1]
        if "steady state" not in line or not re.search(rf"^{2 * records} records sent", output, re.MULTILINE):
            raise Failure(f"kafka-producer-perf-test did not send all records:\n{output}")
        if rate < 0:
            return {("produce", "MB/s"): float(re.search(r"([\d.]+) records/sec", line)[1]) * size / 1e6}
        return {(f"p{name}", "ms"): float(value) for value, name in re.findall(r"(\d+) ms ([\d.]+)th", line)}

    def restart(self, cluster, seconds):
        """A node stops cleanly and starts again under load."""
        with self.topic(cluster) as topic, ThreadPoolExecutor() as pool:
            load = pool.submit(self.bench, cluster, topic, f"produce --rate {STEADY_RATE} --seconds {seconds}")
            time.sleep(seconds / 10)
            cluster.stop(0, signal.SIGTERM)
            took = self.start_again(cluster, topic)
            return latencies(load.result()) | took

    def kill(self, cluster):
        with self.topic(cluster) as topic, ThreadPoolExecutor() as pool:
            load = pool.submit(self.bench, cluster, topic, "produce --rate 1000 --batch-bytes 4096 --seconds 4")
            time.sleep(2)
            cluster.stop(0, signal.SIGKILL)
            return {("longest wait for an acknowledgement", "ms"): load.result()["latency_ms"]["max"]} | self.start_again(cluster, topic)

    def start_again(self, cluster, topic):
        wait_until("the node is missed", lambda: not self.is_in_sync(cluster, topic))
        began = time.monotonic()
        cluster.start(0)
        wait_until("the node is in sync", lambda: cluster.listens(0) and self.is_in_sync(cluster, topic))
        return {("from start to in sync", "s"): time.monotonic() - began}

    def stalls(self, cluster, seconds):
        with self.topic(cluster) as topic, ThreadPoolExecutor() as pool:
            probe = pool.submit(disk.sync_latencies, seconds, 50, 4096)
            figures = latencies(self.bench(cluster, topic, f"produce --rate {STEADY_RATE} --seconds {seconds}"))
            times, stalls = probe.result()
        return figures | {("probe: max", "ms"): times[-1], (f"probe: syncs above {disk.STALL_MS} ms", "count"): stalls}

    def nats_bench(self, cluster, arguments):
        self.commands.append(f"nats bench js {arguments} --size 1024")
        file = cluster.directory / "result.csv"
        self.nats(cluster, "bench", "js", *arguments.split(), "--size", 1024, "--no-progress", "--csv", file)
        return next(csv.DictReader(file.read_text().splitlines()))

    def nats(self, cluster, *words):
        return run(self.tools / "nats", "--no-context", "--server", cluster.bootstrap, *words)

    def nats_is_ready(self, cluster):
        """The JetStream leader needs a moment after the election until it knows the other servers."""
        try:
            self.nats(cluster, "stream", "add", "ready", "--subjects", "ready", "--replicas", 3, "--defaults")
        except Failure:
            return False
        self.nats(cluster, "stream", "rm", "--force", "ready")
        return True

    def nats_throughput(self, cluster, seconds):
        def megabytes(arguments):
            return float(self.nats_bench(cluster, f"{arguments} --msgs {records}")["BytesPerSec"]) / 1e6

        # The NATS benchmark takes a count, not a time. A short run finds the count.
        trial = self.nats_bench(cluster, "pub async race --create --replicas 3 --maxbytes 8GB --msgs 5000")
        records = int(trial["MsgsPerSec"]) * seconds
        figures = with_costs(cluster, lambda: (records * 1024, megabytes("pub async race")))
        figures |= from_memory_and_disk(cluster, lambda: megabytes("ordered"))
        self.nats(cluster, "stream", "rm", "--force", "benchstream")
        return figures

    def nats_latency(self, cluster):
        result = self.nats_bench(cluster, "pub sync race --create --replicas 3 --msgs 1000")
        self.nats(cluster, "stream", "rm", "--force", "benchstream")
        return {(name, "ms"): float(result[f"{name.capitalize()}LatencyMicroSecs"]) / 1e3 for name in ["p50", "p99", "max"]}
