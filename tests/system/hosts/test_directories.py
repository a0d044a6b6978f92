"""Three servers with two data directories each: one file for each server, and a directory that fails alone."""

import concurrent.futures
import contextlib
import json
import re
import shutil
import socket
import threading
import urllib.error
import urllib.request

from harness import free_port, until
from harness.clusters import Commands
from harness.programs import Program, passed, run
from test_hosts import read, write

# The ports of a server, counted from its first: for clients, peers and metrics. The second directory adds 10.
CLIENTS, PEERS, METRICS = range(3)


def free_ports(count):
    """The first of `count` consecutive free ports."""
    while True:
        first = free_port()
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first


class Servers(Commands):
    def __init__(self, root):
        first = free_ports(60)
        self.root = root
        self.ports = {node: first + 20 * (node - 1) for node in [1, 2, 3]}
        self.bootstrap = ",".join(f"127.0.0.1:{port + CLIENTS}" for port in self.ports.values())
        nodes = "".join(f'[[nodes]]\nid = {node}\naddress = "127.0.0.1:{port + PEERS}"\n' for node, port in self.ports.items())
        for node, port in self.ports.items():
            self.file(node).write_text(
                f'node = {node}\nhost = "host-{node}"\ndata_dir = ["{root}/{node}-a", "{root}/{node}-b"]\nconsole_listen = "off"\n'
                f'listen = "127.0.0.1:{port + CLIENTS}"\nmetrics_listen = "127.0.0.1:{port + METRICS}"\n{nodes}'
            )
        self.programs = {node: self.start(node) for node in self.ports}

    def file(self, node):
        return self.root / f"{node}.toml"

    def start(self, node):
        return Program("kauri", "server", "--config", self.file(node))

    def http(self, node, path):
        try:
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            return direct.open(f"http://127.0.0.1:{self.ports[node] + METRICS}{path}").read().decode()
        except urllib.error.HTTPError as refusal:
            return refusal.read().decode()
        except OSError as error:
            return str(error)

    def until_ready(self):
        for node, program in self.programs.items():
            program.until("its readiness", lambda: self.http(node, "/readyz") == "ok\n", 120)


@contextlib.contextmanager
def broken(directory):
    """The path leads to an error, as it does on a disk that has failed."""
    moved = directory.rename(directory.with_name("away"))
    directory.symlink_to(directory)
    yield
    directory.unlink()
    moved.rename(directory)


def test_a_directory_fails_and_its_neighbour_serves_on(tmp_path):
    servers = Servers(tmp_path)
    summary = run("kauri", "server", "--config", servers.file(1), "--check-config")
    second = re.search(r"Also on host host-1: node (\d+)", summary)[1]
    servers.until_ready()
    nodes = json.loads(servers.kauri("node list --json"))
    assert sorted((it["host"], it["voter"]) for it in nodes) == [(f"host-{node}", votes) for node in [1, 2, 3] for votes in [False, True]]
    assert float(re.search(r"^kauri_shard_busy_seconds_total (.*)", servers.http(1, "/metrics"), re.M)[1]) > 0
    passed("three files form six nodes")

    servers.kauri("topic create orders --partitions 12")
    stop = threading.Event()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(write, servers.bootstrap, stop)
        try:
            with broken(tmp_path / "1-b"):
                servers.programs[1].until_output("a node cannot start")
                assert f"node-{second}" in servers.http(1, "/readyz")
                assert servers.http(1, "/readyz/clients") == "ok\n"
                passed("the neighbour serves on")

                servers.programs[1].stop()
                servers.programs[1] = servers.start(1)
                until("the intact directory serves", lambda: servers.http(1, "/readyz/clients") == "ok\n")
                passed("the server starts without the failed directory")
            servers.until_ready()
            passed("the mended directory comes back by itself")

            servers.programs[1].stop()
            shutil.rmtree(tmp_path / "1-a")
            servers.programs[1] = servers.start(1)
            servers.programs[1].until_output("mount its disk")
            assert not (tmp_path / "1-a").exists()
            (tmp_path / "1-a").mkdir()
            servers.until_ready()
            passed("a missing directory is replaced only once the operator has created it")
        finally:
            stop.set()
        acknowledged = writer.result()
    assert len(acknowledged) > 1000 and read(servers.bootstrap) == acknowledged
    for program in servers.programs.values():
        program.process.terminate()
        program.wait()


def test_an_empty_first_directory_forms_no_second_cluster(tmp_path):
    port = free_ports(12)
    client = Commands()
    client.bootstrap = f"127.0.0.1:{port + CLIENTS}"

    def server(*names):
        addresses = ["--nodes", f"1=127.0.0.1:{port + PEERS}", "--listen", client.bootstrap, "--console-listen", "off"]
        return ["kauri", "server", "--node", 1, *addresses, "--data-dir", ",".join(str(tmp_path / name) for name in names)]

    def start():
        program = Program(*server("a", "b"))
        program.until("both nodes", lambda: len(json.loads(client.kauri("node list --json"))) == 2)
        return program

    program = start()
    client.kauri("topic create orders --partitions 2")
    client.kauri("doctor")
    program.process.terminate()
    program.wait()
    run(*server("b", "c"), code=2, prints="the first directory must be that of node 1")
    shutil.rmtree(tmp_path / "a")
    (tmp_path / "a").mkdir()
    run("kauri", "recover", "--data-dir", tmp_path / "b", "--yes")
    program = start()
    assert "orders" in client.kauri("topic list")
    program.stop()
