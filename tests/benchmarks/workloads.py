"""The workloads. Each runs once on one cluster, in a topic of its own, and returns its figures by (name, unit)."""

import contextlib
import csv
import itertools
import json
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from clusters import Failure, run, wait_until
from harness import cpu_seconds
from page import CLIENT_COMPILER, CLIENT_CPU, CLIENT_PAUSES, IDLE

PERCENTILES = ["p50", "p95", "p99", "p99.9", "max"]
# Records of 1 KiB per second at which the tail is examined.
STEADY_RATE = 20_000
HERE = pathlib.Path(__file__).parent
# The number of different values. A batch of 1 MB repeats none, so repetition does not help compression.
VALUES = 10_000
SMALL_BYTES = 100
# librdkafka's defaults, except that it is idempotent like the Java producer.
WRITER = "-X enable.idempotence=true"
# By default librdkafka stops fetching for a second whenever its queue is full.
READER = "-X queued.min.messages=10000000 -X queued.max.messages.kbytes=2000000"


def event(draw):
    """An order in about 450 bytes of JSON."""
    items = [{"sku": f"SKU-{draw.randrange(10**5):05}", "quantity": draw.randrange(1, 9), "price": draw.randrange(10**4) / 100} for _ in range(3)]
    order = {"id": str(uuid.UUID(int=draw.getrandbits(128))), "type": draw.choice(["order.created", "order.paid", "order.shipped"])}
    order |= {"time": f"2026-12-{draw.randrange(1, 29):02}T{draw.randrange(24):02}:{draw.randrange(60):02}:{draw.randrange(60):02}Z", "items": items}
    customer = draw.randrange(10**6)
    order |= {"customer": {"id": customer, "email": f"user{customer}@example.com", "country": draw.choice(["NZ", "DE", "US", "JP"])}}
    return json.dumps(order | {"currency": "EUR", "channel": draw.choice(["web", "app", "store"]), "trace": draw.randbytes(16).hex()})


def with_costs(cluster, produce):
    """`produce` returns the bytes of values that it wrote, and its MB/s."""

    def shard_seconds():
        return [sum(seconds for name, seconds, _ in cluster.threads([node]) if name.endswith("-core")) for node in cluster.nodes]

    device, cpu, before, _ = cluster.device_bytes(), cluster.cpu_seconds(), shard_seconds(), cluster.peak_megabytes()
    written, megabytes = produce()
    figures = {("produce", "MB/s"): megabytes, ("server CPU", "s/GB"): (cluster.cpu_seconds() - cpu) / written * 1e9}
    if any(before):
        shards = [(after - earlier) / written * 1e9 for after, earlier in zip(shard_seconds(), before)]
        figures |= {("CPU of the shard threads", "s/GB"): sum(shards), ("CPU of the busiest shard", "s/GB"): max(shards)}
    figures["memory of one node", "MB"] = cluster.peak_megabytes()
    if device is not None:
        figures["disk writes", "bytes/byte"] = (cluster.device_bytes() - device) / written
    return figures


def idle_seconds():
    """For how long the cores together have had nothing to run, also while they waited for the disk."""
    idle, waiting = pathlib.Path("/proc/stat").read_text().split()[4:6]
    return (int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK")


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
        self.directory = tempfile.TemporaryDirectory(prefix="race-")
        # It ends with its standard input.
        self.jvm = None

    def versions(self):
        java = next(self.tools.glob("jars/kafka-clients-*.jar")).stem
        kcat = next(line for line in run("kcat", "-V").splitlines() if "librdkafka" in line and "Version" in line)
        python = run(sys.executable, "-c", "import confluent_kafka as it; print(it.libversion()[0])").strip()
        return {"Clients": f"{java}; kcat with librdkafka {kcat.split('librdkafka ')[1].split()[0]}; librdkafka {python} for single records"}

    def client(self, cluster, *words):
        return run(self.kauri, *words, "--bootstrap", cluster.bootstrap, "--timeout", 120)

    def bench(self, cluster, topic, arguments):
        self.commands.append(f"kauri bench {arguments}")
        return json.loads(self.client(cluster, "bench", *arguments.split(), "--topic", topic, "--json"))

    def partitions(self, cluster, topic):
        return json.loads(self.client(cluster, "topic", "describe", topic, "--json"))[0]["partitions"]

    def client_seconds(self):
        """The CPU time of the JVM, and of the clients that have exited."""
        times = os.times()
        return times.children_user + times.children_system + (cpu_seconds(self.jvm.pid) if self.jvm else 0)

    def explained(self, cluster, topic, produce):
        """As `with_costs`, with the figures that tell whether elections, the client or the disk have slowed a run."""
        figures = {}

        def leader_epochs():
            return sum(partition["leader_epoch"] for partition in self.partitions(cluster, topic))

        def observed():
            client = self.client_seconds()
            idle = idle_seconds()
            began = time.monotonic()
            written, megabytes = produce()
            figures[CLIENT_CPU, "s/GB"] = (self.client_seconds() - client) / written * 1e9
            figures[IDLE, "cores"] = (idle_seconds() - idle) / (time.monotonic() - began)
            return written, megabytes

        epochs = leader_epochs()
        costs = with_costs(cluster, observed)
        return costs | figures | {("elections", "leader epochs"): leader_epochs() - epochs}

    def is_in_sync(self, cluster, topic):
        try:
            partitions = self.partitions(cluster, topic)
        except Failure:
            # A broker of Kafka may not know a new topic yet.
            return False
        return all(len(partition["in_sync"]) == cluster.replicas for partition in partitions)

    @contextlib.contextmanager
    def topic(self, cluster, partitions=6):
        name = f"race-{next(self.numbers)}"
        settings = [word for setting in cluster.topic_settings for word in ["--config", setting]]
        self.client(cluster, "topic", "create", name, "--partitions", partitions, "--replication-factor", cluster.replicas, *settings)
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
            figures = self.explained(cluster, topic, produce)
            if (size, partitions) == (1024, 6):
                figures |= from_memory_and_disk(cluster, lambda: self.bench(cluster, topic, "consume")["megabytes_per_second"])
            return figures

    def java(self, cluster, seconds, settings="", partitions=6, producers=1, groups=0, values="json"):
        figures = {}

        def produce():
            result = self.load(cluster, topic, values, seconds, 0, producers, groups, settings)
            figures["retries", "records"] = result["retries"]
            figures[CLIENT_COMPILER, "ms"] = result["compiling_ms"]
            return result["bytes"], result["bytes"] / result["seconds"] / 1e6

        with self.topic(cluster, partitions) as topic:
            return self.explained(cluster, topic, produce) | figures

    def sustained(self, cluster, seconds, settings, producers=1):
        """The topic keeps about 1 GiB, and the clock stops when everything is on the disk."""
        figures = {}

        def produce():
            result = self.load(cluster, topic, "json", seconds, 0, producers, 0, settings)
            began = time.monotonic()
            os.sync()
            figures["final sync", "s"] = time.monotonic() - began
            figures["produce in the second half, without the sync", "MB/s"] = result["late_bytes"] / (seconds / 2) / 1e6
            figures["retries", "records"] = result["retries"]
            return result["bytes"], result["bytes"] / (result["seconds"] + figures["final sync", "s"]) / 1e6

        with self.topic(cluster.with_topic_settings([f"retention.bytes={(1 << 30) // 6}", f"segment.bytes={128 << 20}"])) as topic:
            return self.explained(cluster, topic, produce) | figures

    def small_records(self, cluster, seconds):
        figures = self.java(cluster, seconds, "batch.size=131072", values="small")
        return {("produce", "records/s"): figures["produce", "MB/s"] * 1e6 / SMALL_BYTES} | {key: figures[key] for key in figures if "CPU" in key[0]}

    def java_latency(self, cluster, seconds):
        with self.topic(cluster) as topic:
            result = self.load(cluster, topic, "json", seconds, STEADY_RATE, 1, 1)
            figures = {(name, "ms"): value for name, value in zip(PERCENTILES, result["latency_ms"])}
            return figures | {(CLIENT_PAUSES, "ms"): result["paused_ms"]}

    def load(self, cluster, topic, values, *arguments):
        """One run of Load.java, whose process stays for the next."""
        arguments = " ".join(map(str, arguments)).strip()
        self.commands.append(f"Load.java {values} {arguments}")
        if not self.jvm:
            java = ["java", "-Xms2G", "-Xmx2G", "-XX:+UseParallelGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{self.tools}/jars/*"]
            self.jvm = subprocess.Popen([*java, HERE / "Load.java"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        print(cluster.bootstrap, topic, self.values(values), arguments, file=self.jvm.stdin, flush=True)
        if not (line := self.jvm.stdout.readline()):
            raise Failure(f"the Java client failed on {cluster.name}")
        return json.loads(line)

    def values(self, kind, copies=1):
        """A file with `VALUES` lines, repeated: events in JSON, or `SMALL_BYTES` of hexadecimal digits."""
        file = pathlib.Path(self.directory.name, f"{kind}-{copies}")
        if not file.exists():
            draw = random.Random(0)
            lines = "".join(f"{event(draw) if kind == 'json' else draw.randbytes(SMALL_BYTES // 2).hex()}\n" for _ in range(VALUES))
            with file.open("w") as out:
                out.writelines(itertools.repeat(lines, copies))
        return file

    def librdkafka(self, cluster, copies, reads):
        """kcat writes a file of JSON lines. If `reads`, another kcat reads meanwhile, and the run ends with its last record."""

        def produce():
            with ThreadPoolExecutor() as pool:
                if reads:
                    reader = pool.submit(run, *kcat, "-C", "-q", "-o", "beginning", "-c", copies * VALUES, "-f", "", *READER.split())
                    # librdkafka's timers delay the first fetch by up to a second.
                    time.sleep(1.2)
                began = time.monotonic()
                run(*kcat, "-P", "-l", file, *WRITER.split())
                if reads:
                    reader.result()
            written = file.stat().st_size - copies * VALUES
            return written, written / (time.monotonic() - began) / 1e6

        file = self.values("json", copies)
        self.commands += [f"kcat -P -l json {WRITER}", *([f"kcat -C {READER}"] if reads else [])]
        with self.topic(cluster) as topic:
            kcat = ["kcat", "-b", cluster.bootstrap, "-t", topic]
            return self.explained(cluster, topic, produce)

    def one_by_one(self, cluster, records, pause):
        self.commands.append(f"one_by_one.py {records} {pause}")
        with self.topic(cluster) as topic:
            cpu, sleeps = cluster.cpu_seconds(), sum(count for _, _, count in cluster.threads())
            times = json.loads(run(sys.executable, HERE / "one_by_one.py", cluster.bootstrap, topic, records, pause))
            figures = {(name, "ms"): times[int(share * (records - 1))] for name, share in [("p50", 0.5), ("p99", 0.99), ("max", 1)]}
            figures["server CPU", "µs/record"] = (cluster.cpu_seconds() - cpu) / records * 1e6
            return figures | {("thread wake-ups", "per record"): (sum(count for _, _, count in cluster.threads()) - sleeps) / records}

    def behind(self, cluster, seconds):
        """A consumer starts `seconds` behind the writes, and reads half of its backlog as fast as it can."""
        with self.topic(cluster) as topic, ThreadPoolExecutor() as pool:
            load = pool.submit(self.bench, cluster, topic, f"produce --rate {STEADY_RATE} --seconds {seconds + 1}")
            time.sleep(seconds)
            read = self.bench(cluster, topic, f"consume --records {STEADY_RATE * seconds // 2}")
            return {("consume", "MB/s"): read["megabytes_per_second"], ("p99 of the writes", "ms"): load.result()["latency_ms"]["p99"]}

    def kill(self, cluster):
        with self.topic(cluster) as topic, ThreadPoolExecutor() as pool:
            load = pool.submit(self.bench, cluster, topic, "produce --rate 1000 --batch-bytes 4096 --seconds 4")
            time.sleep(2)
            cluster.launched.kill(0)
            return {("longest wait for an acknowledgement", "ms"): load.result()["latency_ms"]["max"]} | self.start_again(cluster, topic)

    def start_again(self, cluster, topic):
        wait_until("the node is missed", lambda: not self.is_in_sync(cluster, topic))
        began = time.monotonic()
        cluster.launched.start(0)
        wait_until("the node is in sync", lambda: cluster.launched.listens(0) and self.is_in_sync(cluster, topic))
        return {("from start to in sync", "s"): time.monotonic() - began}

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
