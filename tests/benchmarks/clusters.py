"""Some nodes of each system on free loopback ports, and their resource usage.

A cluster owns its processes and its temporary directory, and leaves neither behind. It runs no workload.
"""

import contextlib
import copy
import functools
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import tempfile

from harness import Failure, cpu_seconds, peak_bytes, until

NODES = range(3)
KAURI, BASELINE, SIX_NODES = "Kauri", "Kauri baseline", "Kauri with six nodes"
KAFKA, KAFKA_FSYNC, NATS, NATS_FSYNC = "Kafka", "Kafka with fsync", "NATS", "NATS with fsync"

wait_until = functools.partial(until, seconds=180)


def run(*command):
    """The standard output of a command that must succeed."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    if done.returncode != 0:
        raise Failure(f"{' '.join(command)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
    return done.stdout


class Cluster:
    """Subclasses provide `prepare(node)`, which writes a node's configuration and returns its command."""

    def __init__(self, name, program, nodes=NODES):
        self.name, self.program, self.nodes = name, program, nodes
        self.replicas = min(len(nodes), 3)
        self.processes = {}
        # The settings of the topics that workloads create, as NAME=VALUE.
        self.topic_settings = []

    def with_topic_settings(self, settings, name=None):
        """The same running nodes, for topics with these further settings."""
        other = copy.copy(self)
        other.name, other.topic_settings = name or self.name, [*self.topic_settings, *settings]
        return other

    def __enter__(self):
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="race-"))
        sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(2 * len(self.nodes))]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
        self.clients, self.peers = addresses[: len(self.nodes)], addresses[len(self.nodes) :]
        self.bootstrap = ",".join(self.clients)
        try:
            self.commands = [self.prepare(node) for node in self.nodes]
            for one in sockets:
                one.close()
            for node in self.nodes:
                self.start(node)
            wait_until(f"{self.name} listens", lambda: all(self.listens(node) for node in self.nodes))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.processes:
            self.stop(node, signal.SIGKILL)
        shutil.rmtree(self.directory)

    def start(self, node):
        # A node would read KAURI_ variables as settings.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("KAURI_")}
        with open(self.directory / f"{node}.out", "ab") as log:
            self.processes[node] = subprocess.Popen(self.commands[node], stdout=log, stderr=log, env=environment)

    def stop(self, node, how):
        self.processes[node].send_signal(how)
        self.processes[node].wait()

    def log(self, node):
        return (self.directory / f"{node}.out").read_text()

    def listens(self, node):
        if self.processes[node].poll() is not None:
            raise Failure(f"a node of {self.name} ended:\n{self.log(node)[-2000:]}")
        host, port = self.clients[node].split(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def cpu_seconds(self):
        """User and system time of all nodes. The kernel's own write-back threads are not included."""
        return sum(cpu_seconds(process.pid) for process in self.processes.values())

    def threads(self, nodes=None):
        """For each thread of these nodes: its name, its seconds on a processor, and how often it has gone to sleep."""
        for node in nodes or self.processes:
            for task in pathlib.Path(f"/proc/{self.processes[node].pid}/task").iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    name, nanoseconds, status = ((task / file).read_text() for file in ["comm", "schedstat", "status"])
                    yield name.strip(), int(nanoseconds.split()[0]) / 1e9, int(status.split("\nvoluntary_ctxt_switches:")[1].split()[0])

    def peak_megabytes(self):
        """The largest resident size that any node has had since the last call."""
        peak = max(peak_bytes(process.pid) for process in self.processes.values()) / 1e6
        for process in self.processes.values():
            pathlib.Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        return peak

    def device_bytes(self):
        """Bytes written to the block device so far, dirty pages included. None without such a device."""
        os.sync()
        device = self.directory.stat().st_dev
        stat = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        return int(stat.read_text().split()[6]) * 512 if stat.exists() else None

    def record_files(self):
        for directory, _, names in os.walk(self.directory):
            yield from (pathlib.Path(directory, name) for name in names if name.endswith((".log", ".blk")))

    def drop_page_cache(self):
        os.sync()
        for path in self.record_files():
            try:
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            except FileNotFoundError:
                pass


class Kauri(Cluster):
    def prepare(self, node):
        nodes = ",".join(f"{other + 1}={self.peers[other]}{'/learner' if other > 2 else ''}" for other in self.nodes)
        flags = ["--node", str(node + 1), "--nodes", nodes, "--listen", self.clients[node]]
        flags += ["--host", f"host-{node % 3}"] if len(self.nodes) > 3 else []
        return [self.program, "server", *flags, "--data-dir", self.directory / str(node)]

    def version(self):
        return run(self.program, "--version").strip()


class Kafka(Cluster):
    # The JVM options of kafka-server-start.sh.
    JVM = "-Xms1G -Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 -XX:MaxInlineLevel=15"

    def settings(self, node):
        return {
            "process.roles": "broker,controller",
            "node.id": node + 1,
            "controller.quorum.voters": ",".join(f"{other + 1}@{self.peers[other]}" for other in self.nodes),
            "listeners": f"PLAINTEXT://{self.clients[node]},CONTROLLER://{self.peers[node]}",
            "controller.listener.names": "CONTROLLER",
            "log.dirs": self.directory / str(node),
            "default.replication.factor": len(self.nodes),
            "min.insync.replicas": len(self.nodes) // 2 + 1,
            # The files of one workload must not be deleted during the next one.
            "log.segment.delete.delay.ms": 100,
            "log.initial.task.delay.ms": 100,
            # Only shortens the wait before a run.
            "group.initial.rebalance.delay.ms": 0,
        }

    def prepare(self, node):
        file = self.directory / f"{node}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in self.settings(node).items()))
        java = ["java", *self.JVM.split(), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{self.program}/*"]
        run(*java, "kafka.tools.StorageTool", "format", "--cluster-id", "a2F1cmkta2Fma2EtdGVzdA", "--config", file)
        return [*java, "kafka.Kafka", file]

    def version(self):
        return f"{next(self.program.glob('kafka_2*.jar')).stem}, `{self.JVM}`"


class Nats(Cluster):
    def prepare(self, node):
        sync = ", sync_interval: always" if self.name == NATS_FSYNC else ""
        routes = ", ".join(f'"nats://{peer}"' for peer in self.peers)
        file = self.directory / f"{node}.conf"
        file.write_text(
            f'server_name: n{node}\nlisten: "{self.clients[node]}"\n'
            f'jetstream {{ store_dir: "{self.directory}/{node}"{sync} }}\n'
            f'cluster {{ name: race, listen: "{self.peers[node]}", routes: [{routes}] }}\n'
        )
        return [self.program, "--config", file]

    def listens(self, node):
        log = self.log(node)
        return super().listens(node) and ("new metadata leader" in log or "Self is new JetStream cluster" in log)

    def version(self):
        return run(self.program, "--version").strip()
