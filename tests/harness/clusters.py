"""Clusters of Kauri and of Apache Kafka. Use them in `with`.

`kauri-tests cluster` owns their processes and files, and removes them when this process ends. Methods take the index
of a node, which is its id minus one. The `flags` of a cluster are further flags of `kauri-tests cluster`.
"""

import contextlib
import json
import os
import pathlib
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import urllib.request

from harness import PASSWORD, TOOLS, peak_bytes, until, wire
from harness.programs import run, secret


class Commands:
    """Runs `kauri` commands against the addresses in `self.bootstrap`."""

    def admin(self):
        """The flags of an administrator."""
        return ["--bootstrap", self.bootstrap, "--plaintext"]

    def kauri(self, words, *more, **options):
        """Runs a command as an administrator. The options and the result are those of `run`."""
        return run("kauri", *shlex.split(words), *more, *self.admin(), "--timeout", "60s", **options)


class Cluster(Commands):
    """`nodes` has the `pid`, `address`, `data_directory` and `log` of each node; for Kauri also `peer_address` and `metrics`."""

    # The program of Kauri's nodes: a path, or a name in PATH.
    binary = "kauri"

    def __init__(self, size, *arguments):
        self.size, self.command = size, ["kauri-tests", "cluster", str(size), *arguments]

    def __enter__(self):
        environment = os.environ | {"KAURI_BINARY": shutil.which(self.binary) or self.binary}
        # In its own process group, the launcher survives Ctrl-C and can remove its files.
        self.launcher = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment, process_group=0)
        self.nodes = []
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.read_nodes()
            self.bootstrap = ",".join(node["address"] for node in self.nodes)
            self.set_up()
            on_failure.pop_all()
        return self

    def __exit__(self, failure, *_):
        if failure:
            print(self.log_tail(), file=sys.stderr)
        self.launcher.communicate()
        assert self.launcher.returncode == 0, f"a node of {self.name} did not start, or exited by itself"

    def set_up(self):
        """Runs once, after the processes have started."""

    def read_nodes(self):
        self.nodes = json.loads(self.launcher.stdout.readline())

    def kill(self, index):
        """kill -9."""
        print("kill", index + 1, file=self.launcher.stdin, flush=True)
        self.read_nodes()

    def start(self, index, *flags):
        """Starts a killed node, and does not wait for it. The flags of `kauri server` hold for this start only."""
        print("start", index + 1, *flags, file=self.launcher.stdin, flush=True)
        self.read_nodes()

    def crash(self, indexes=None, meanwhile=lambda: None):
        """Kills these nodes or all, starts them again, and waits until they listen."""
        indexes = indexes or range(self.size)
        for index in indexes:
            self.kill(index)
        meanwhile()
        for index in indexes:
            self.start(index)
        until(f"{self.name} listens", lambda: all(map(self.listens, indexes)))

    def address(self, index, key="address"):
        host, port = self.nodes[index][key].split(":")
        return host, int(port)

    def listens(self, index):
        with socket.socket() as probe:
            return probe.connect_ex(self.address(index)) == 0

    def log(self, index):
        return pathlib.Path(self.nodes[index]["log"]).read_text()

    def log_tail(self):
        return "\n".join(f"--- the end of the log of {self.name} {it + 1}\n{self.log(it)[-1500:]}" for it in range(len(self.nodes)))

    def peak_megabytes(self):
        """The peak resident memory of the largest node."""
        return max(peak_bytes(node["pid"]) for node in self.nodes) / 1e6


class Kafka(Cluster):
    name = "Kafka"

    def __init__(self, size=3, jars="apache-kafka", flags=(), **properties):
        config = "".join(f"{name}={value}\n" for name, value in properties.items())
        super().__init__(size, "--apache-kafka", TOOLS / jars, "--config", config, *flags)


class Kauri(Cluster):
    """The settings are those of a configuration file. A secure cluster has a new `key`, whose certificate authority is `ca`."""

    name = "Kauri"

    def __init__(self, size=3, is_secure=False, environment=None, flags=(), **settings):
        self.is_secure = is_secure
        if is_secure:
            self.secrets = tempfile.TemporaryDirectory(prefix="kauri-secrets-")
            self.key, self.ca = (pathlib.Path(self.secrets.name, name) for name in ["cluster.key", "ca.pem"])
            run("kauri", "key", "new", self.key)
            self.ca.write_text(run("kauri", "ca", "--cluster-key", self.key))
            settings["cluster_key"] = self.key
        config = "".join(f"{name} = {json.dumps(value, default=str)}\n" for name, value in settings.items())
        super().__init__(size, "--config", config, *flags, *(f"--env={name}={value}" for name, value in (environment or {}).items()))

    def set_up(self):
        self.login_bootstrap = self.bootstrap
        until("all nodes are ready", lambda: all(map(self.is_ready, range(self.size))), 60, 0.02)

    def is_ready(self, index):
        # Metadata needs a login on a secure cluster.
        return self.http(index, "readyz") and (self.is_secure or self.known_brokers(index) == self.size)

    def known_brokers(self, index):
        with wire.Connection(self.address(index)) as connection:
            return int.from_bytes(connection.request(wire.METADATA, 1, bytes(4))[:4], "big")

    def http(self, index, path, token=None):
        """The body of a response from the metrics listener, or None after an error."""
        with contextlib.suppress(OSError):
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.addheaders = [("Authorization", f"Bearer {token}")] if token else []
            return opener.open(f"http://{self.nodes[index]['metrics']}/{path}", timeout=10).read().decode()

    def admin(self):
        return ["--bootstrap", self.login_bootstrap, "--cluster-key", self.key] if self.is_secure else super().admin()

    def add_user(self, name, *flags, password=PASSWORD):
        """Returns the flags with which commands log in as this user."""
        file = secret(f"{name}.password", password)
        self.kauri("user add", name, "--new-password-file", file, *flags)
        return ["--ca", self.ca, "--user", name, "--password-file", file]
