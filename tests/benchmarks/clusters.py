"""Some nodes of each system on free loopback ports, and their resource usage.

The launcher of all tests starts Kauri and Apache Kafka; only NATS is started here. A cluster runs no workload.
"""

import contextlib
import copy
import functools
import os
import pathlib
import socket
import subprocess
import tempfile

import harness.clusters
from harness import Failure, cpu_seconds, free_port, peak_bytes, until

NODES = range(3)
KAURI, BASELINE, SIX_NODES = "Kauri", "Kauri baseline", "Kauri with six nodes"
KAFKA, KAFKA_FSYNC, NATS, NATS_FSYNC = "Kafka", "Kafka with fsync", "NATS", "NATS with fsync"

# So that retention keeps up with a sustained load.
RETENTION_CHECK_MS = 1000

wait_until = functools.partial(until, seconds=180)


def run(*command):
    """The standard output of a command that must succeed."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    if done.returncode != 0:
        raise Failure(f"{' '.join(command)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
    return done.stdout


class Cluster:
    """Subclasses run their nodes inside `with`, and provide `bootstrap`, `data_directories` and `pids()`."""

    def __init__(self, name, program, nodes=NODES):
        self.name, self.program, self.nodes = name, program, nodes
        self.replicas = min(len(nodes), 3)
        # The settings of the topics that workloads create, as NAME=VALUE.
        self.topic_settings = []

    def with_topic_settings(self, settings, name=None):
        """The same running nodes, for topics with these further settings."""
        other = copy.copy(self)
        other.name, other.topic_settings = name or self.name, [*self.topic_settings, *settings]
        return other

    def cpu_seconds(self):
        """User and system time of all nodes. The kernel's own write-back threads are not included."""
        return sum(cpu_seconds(pid) for pid in self.pids())

    def threads(self, nodes=None):
        """For each thread of these nodes: its name, its seconds on a processor, and how often it has gone to sleep."""
        for node in nodes or self.nodes:
            for task in pathlib.Path(f"/proc/{self.pids()[node]}/task").iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    name, nanoseconds, status = ((task / file).read_text() for file in ["comm", "schedstat", "status"])
                    yield name.strip(), int(nanoseconds.split()[0]) / 1e9, int(status.split("\nvoluntary_ctxt_switches:")[1].split()[0])

    def peak_megabytes(self):
        """The largest resident size that any node has had since the last call."""
        peak = max(peak_bytes(pid) for pid in self.pids()) / 1e6
        for pid in self.pids():
            pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
        return peak

    def device_bytes(self):
        """Bytes written to the block device so far, dirty pages included. None without such a device."""
        os.sync()
        device = self.data_directories[0].parent.stat().st_dev
        stat = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        return int(stat.read_text().split()[6]) * 512 if stat.exists() else None

    def record_files(self):
        for data_directory in self.data_directories:
            for directory, _, names in os.walk(data_directory):
                yield from (pathlib.Path(directory, name) for name in names if name.endswith((".log", ".blk")))

    def drop_page_cache(self):
        os.sync()
        # Kauri leaves long runs of batches in the files of its WAL.
        kept = [path for directory in self.data_directories for path in directory.glob("**/*") if path.suffix in (".wal", ".ref")]
        for path in [*self.record_files(), *kept]:
            try:
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            except FileNotFoundError:
                pass


class Launched(Cluster):
    """Nodes that `kauri-tests cluster` runs. Subclasses provide `configure()`, which returns a cluster of the harness."""

    def __enter__(self):
        self.launched = self.configure().__enter__()
        self.bootstrap = self.launched.bootstrap
        self.data_directories = [pathlib.Path(node["data_directory"]) for node in self.launched.nodes]
        return self

    def __exit__(self, *failure):
        self.launched.__exit__(*failure)

    def pids(self):
        return [node["pid"] for node in self.launched.nodes]


class KauriWithoutMetrics(harness.clusters.Kauri):
    """Nodes with the default settings, which have no metrics listener."""

    def __init__(self, binary, size, flags):
        super().__init__(size, flags=["--no-metrics", *flags], retention_check_interval_ms=RETENTION_CHECK_MS)
        self.binary = str(binary)

    def is_ready(self, index):
        return self.listens(index)


class Kauri(Launched):
    def configure(self):
        flags = [f"--learners={node + 1}" for node in self.nodes[3:]]
        if len(self.nodes) > 3:
            flags += ["--hosts", ",".join(f"host-{node % 3}" for node in self.nodes)]
        return KauriWithoutMetrics(self.program, len(self.nodes), flags)

    def version(self):
        return run(self.program, "--version").strip()


class Kafka(Launched):
    # The JVM options of kafka-server-start.sh.
    JVM = "-Xms1G -Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 -XX:MaxInlineLevel=15"

    def settings(self):
        return {
            "default.replication.factor": len(self.nodes),
            "min.insync.replicas": len(self.nodes) // 2 + 1,
            # Kafka's defaults, which the launcher would lower for a single broker.
            "offsets.topic.replication.factor": 3,
            "transaction.state.log.replication.factor": 3,
            "transaction.state.log.min.isr": 2,
            "share.coordinator.state.topic.replication.factor": 3,
            "share.coordinator.state.topic.min.isr": 2,
            # The files of one workload must not be deleted during the next one.
            "log.segment.delete.delay.ms": 100,
            "log.initial.task.delay.ms": 100,
            "log.retention.check.interval.ms": RETENTION_CHECK_MS,
            # Only shortens the wait before a run.
            "group.initial.rebalance.delay.ms": 0,
        }

    def configure(self):
        return harness.clusters.Kafka(len(self.nodes), self.program.absolute(), [f"--jvm={self.JVM}"], **self.settings())

    def version(self):
        return f"{next(self.program.glob('kafka_2*.jar')).stem}, `{self.JVM}`"


class Nats(Cluster):
    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="race-")))
            self.data_directories = [self.directory / str(node) for node in self.nodes]
            self.clients = [f"127.0.0.1:{free_port()}" for _ in self.nodes]
            self.peers = [f"127.0.0.1:{free_port()}" for _ in self.nodes]
            self.bootstrap = ",".join(self.clients)
            self.processes = []
            for node in self.nodes:
                process = stack.enter_context(self.start(node))
                stack.callback(process.kill)
                self.processes.append(process)
            wait_until(f"{self.name} has a leader", lambda: all(map(self.is_ready, self.nodes)))
            self.cleanup = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def pids(self):
        return [process.pid for process in self.processes]

    def start(self, node):
        sync = ", sync_interval: always" if self.name == NATS_FSYNC else ""
        routes = ", ".join(f'"nats://{peer}"' for peer in self.peers)
        file = self.directory / f"{node}.conf"
        file.write_text(
            f'server_name: n{node}\nlisten: "{self.clients[node]}"\n'
            f'jetstream {{ store_dir: "{self.data_directories[node]}"{sync} }}\n'
            f'cluster {{ name: race, listen: "{self.peers[node]}", routes: [{routes}] }}\n'
        )
        with open(self.directory / f"{node}.out", "ab") as log:
            return subprocess.Popen([self.program, "--config", file], stdout=log, stderr=log)

    def is_ready(self, node):
        log = (self.directory / f"{node}.out").read_text()
        if self.processes[node].poll() is not None:
            raise Failure(f"a node of {self.name} ended:\n{log[-2000:]}")
        host, port = self.clients[node].split(":")
        with socket.socket() as probe:
            listens = probe.connect_ex((host, int(port))) == 0
        return listens and ("new metadata leader" in log or "Self is new JetStream cluster" in log)

    def version(self):
        return run(self.program, "--version").strip()
