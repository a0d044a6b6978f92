"""The processes of the shop, their users, topics and connectors. Every process has its default limits."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess

from harness import PASSWORD, free_port, until
from harness.clusters import Commands
from harness.programs import WORK, execute, run, secret
from harness.servers import http

SERVICES = ["registry", "connect", "sales", "shipping"]
CONNECTORS = ["shop", "revenue", "customers"]

# Ten minutes of records, so that an hour shows retention at work.
RECENT = "--config retention.ms=600000 --config segment.ms=120000"
TOPICS = {
    "shop.public.customers": "--config cleanup.policy=compact --config min.compaction.lag.ms=600000 --config segment.ms=120000",
    "shop.public.orders": f"{RECENT} --config remote.storage.enable=true --config local.retention.ms=60000",
    "shop.public.payments": RECENT,
    "shipments": RECENT,
    "revenue": RECENT,
}

# Each service logs in under its name, with the rights that its guide names.
RIGHTS = {
    "registry": ["--operation create,read,describe,describe-configs --topic _kauri_schemas"],
    "connect": [
        "--operation all --topic pipelines- --group pipelines --group connect- --transactional-id pipelines- --prefixed",
        "--operation read,write,describe-configs --topic shop. --prefixed",
        "--consume revenue",
        "--produce _kauri_schemas",
    ],
    "sales": [
        "--consume shop. --group sales --prefixed",
        "--operation create,read,write,delete,describe-configs --topic sales- --prefixed",
        "--operation write --transactional-id sales- --prefixed",
        "--produce shipments --produce revenue --produce _kauri_schemas",
    ],
    "shipping": ["--consume shipments --group shipping"],
}


class Process:
    """A program that can be killed and started again. `process` is None while it is meant to be down."""

    def __init__(self, log, command, environment=None, directory=None, health=None):
        self.log, self.command, self.directory, self.health = log, [str(word) for word in command], directory, health
        self.environment = os.environ | (environment or {})
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            # In a session of its own, it outlives a Ctrl-C until the results are compared.
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=self.environment, start_new_session=True)

    def check(self):
        if self.process and self.process.poll() is not None:
            raise AssertionError(f"{self.log.stem} has exited with {self.process.returncode}:\n{self.log.read_text()[-2000:]}")

    def is_ready(self):
        return not self.health or http("GET", self.health)[0] == 200

    def kill(self, how=signal.SIGKILL):
        process, self.process = self.process, None
        if process:
            process.send_signal(how)
            try:
                return process.wait(90)
            finally:
                process.kill()

    def restart(self):
        assert self.kill(signal.SIGTERM) == 0, f"{self.log.stem} did not stop in order"
        self.start()


class Loopback:
    def add_machine(self, node):
        """The address of a new machine, and the prefix of its commands."""
        return "127.0.0.1", []


class Shop(Commands):
    """Use it in `with`. `processes` are named `node-1`, `sales-2` and so on."""

    def __init__(self, database, network, logs):
        self.database, self.network, self.logs, self.processes = database, network, logs, {}
        self.key, self.ca, self.tier = WORK / "cluster.key", WORK / "ca.pem", WORK / "tier"
        self.ports = {name: [free_port(), free_port()] for name in ["registry", "connect"]}
        self.registry, self.workers = (",".join(f"http://127.0.0.1:{port}" for port in ports) for ports in self.ports.values())
        self.last_node, self.console_port, self.logged = 0, free_port(), set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill_all()

    def start(self):
        self.database.sql(pathlib.Path(__file__).with_name("schema.sql").read_text())
        self.form_cluster()
        for user, rules in RIGHTS.items():
            self.kauri("user add", user, "--new-password-file", secret("password", PASSWORD))
            for rule in rules:
                self.kauri(f"acl allow {user} {rule}")
        for topic, settings in TOPICS.items():
            self.kauri(f"topic create {topic} --partitions 3 {settings}")
        self.kauri("group configure shipping --set share.auto.offset.reset=earliest --set share.isolation.level=read_committed")
        self.start_services("registry", "connect")
        for name, config in self.connectors().items():
            self.connect("PUT", f"{name}/config", config)
        # The snapshot has older times than the changes beside it, so it must be complete before the first order.
        self.until("the snapshot is copied", lambda: self.value("SELECT count(*) = (SELECT count(*) FROM customers) FROM customers_copy"))
        self.until("the snapshot ends", lambda: '"snapshot": false' in json.dumps(self.connect("GET", "shop/offsets")))
        self.start_services("sales", "shipping")

    def shorten_internal_topics(self):
        """Their segments of 64 MiB and their day of tombstones would reach their bound only after many hours."""
        for topic in re.findall(r"^(?:sales|pipelines)-\S+", self.kauri("topic list"), re.M):
            self.kauri(f"topic configure {topic} --set segment.ms=120000 --set delete.retention.ms=300000")

    def connectors(self):
        common = {"url": self.database.url, "password": "${env:CONNECT_PASSWORD}"}
        login = {"schema.registry.url": self.registry, "basic.auth.user.info": "connect:${env:CONNECT_PASSWORD}"}
        keys, values = ({part: "avro"} | {f"{part}.{name}": it for name, it in login.items()} for part in ["key.converter", "value.converter"])
        sink = common | values | {"connector.class": "sql-sink", "tasks.max": "2"}
        source = {"connector.class": "postgres-source", "tables": "public.customers,public.orders,public.payments", "topic.prefix": "shop"}
        # These columns tell which rows are newer than a backup.
        origin = {"type": "InsertField", "partition.field": "record_partition", "offset.field": "record_offset"}
        origin = {"transforms": "origin"} | {f"transforms.origin.{name}": it for name, it in origin.items()}
        return {
            # A second snapshot would count each order again.
            "shop": common | keys | values | source | {"snapshot.on.migration": "false"},
            "revenue": sink | origin | {"topics": "revenue", "key.converter": "string"},
            "customers": sink | keys | {"topics": "shop.public.customers", "table": "customers_copy", "insert.mode": "upsert"},
        }

    def form_cluster(self):
        self.tier.mkdir()
        run("kauri", "key", "new", self.key)
        self.ca.write_text(run("kauri", "ca", "--cluster-key", self.key))
        founders = [self.new_machine() for _ in range(3)]
        self.founders = [it["node"] for it in founders]
        self.bootstrap, self.peers = (",".join(it[key] for it in founders) for key in ["listen", "peer"])
        nodes = ",".join(f"{it['node']}={it['peer']}" for it in founders)
        for machine, console in zip(founders, [f"127.0.0.1:{self.console_port}", "off", "off"]):
            self.start_node(machine, "--nodes", nodes, "--console-listen", console, "--console-registry", self.registry, "--console-connect", self.workers)
        self.until_ready()
        probe = ["kauri", "topic", "create", "probe", "--config", "remote.storage.enable=true", *self.admin()]
        self.until("all nodes have found the tier", lambda: execute(*probe).returncode == 0)
        self.kauri("topic delete probe")

    def new_machine(self):
        self.last_node += 1
        address, prefix = self.network.add_machine(self.last_node)
        return {"node": self.last_node, "prefix": prefix} | {key: f"{address}:{free_port()}" for key in ["listen", "peer", "metrics"]}

    def start_node(self, machine, *flags):
        name = f"node-{machine['node']}"
        command = [*machine["prefix"], "kauri", "server", "--node", machine["node"], "--data-dir", WORK / name, "--cluster-key", self.key]
        command += ["--listen", machine["listen"], "--peer-listen", machine["peer"], "--metrics-listen", machine["metrics"]]
        self.add(name, [*command, "--remote-storage", self.tier, *flags], directory=WORK / name, health=f"http://{machine['metrics']}/readyz")

    def start_services(self, *services):
        """Starts two instances of each."""
        for service in services:
            login = {"KAURI_SDK_BOOTSTRAP": self.bootstrap, "KAURI_SDK_CA": str(self.ca), "KAURI_SDK_USER": service}
            login |= dict.fromkeys(["KAURI_SDK_PASSWORD", "CONNECT_PASSWORD", "PGPASSWORD"], PASSWORD)
            for index in range(2):
                name, address = f"{service}-{index + 1}", service in self.ports and f"127.0.0.1:{self.ports[service][index]}"
                flags = ["--bootstrap", self.bootstrap, "--ca", self.ca, "--user", service, "--password-file", WORK / "password"]
                commands = {
                    "registry": ["kauri", "registry", "--listen", address, *flags],
                    "connect": ["kauri-connect", "distributed", "--group", "pipelines", "--name", name, "--listen", address],
                    "sales": ["kauri-shop", "sales", self.registry, WORK / name],
                    "shipping": ["kauri-shop", "shipping", self.registry, f"127.0.0.1:{self.database.port}"],
                }
                self.add(name, commands[service], environment=login, directory=WORK / name, health=address and f"http://{address}/health")
            self.until_ready()

    def add(self, name, command, **options):
        log = self.logs / f"{name}.log"
        if name not in self.logged:
            log.unlink(missing_ok=True)
        self.logged.add(name)
        self.processes[name] = Process(log, command, **options)

    def kill_all(self):
        while self.processes:
            self.processes.popitem()[1].kill()

    def lose_cluster(self):
        """Only the database, the backups and the local state of `sales` remain."""
        self.kill_all()
        self.key.unlink()
        for directory in [self.tier, *WORK.glob("node-*")]:
            shutil.rmtree(directory)

    def admin(self):
        return ["--bootstrap", self.bootstrap, "--cluster-key", self.key]

    def connect(self, method, path, body=None):
        status, response = http(method, f"http://127.0.0.1:{self.ports['connect'][0]}/connectors/{path}", body)
        assert status in range(200, 300), f"{method} {path}: {status} {response}"
        return response

    def complaints(self, connector):
        """The failures and warnings of its tasks, and their states unless they run."""
        tasks = self.connect("GET", f"{connector}/status")["tasks"]
        texts = [text for task in tasks for text in [task["state"], task.get("trace"), *(task.get("warnings") or [])]]
        return "\n".join(text for text in texts if text not in (None, "", "RUNNING"))

    def value(self, query):
        return self.database.sql(query)[0][0]

    def until(self, what, condition, seconds=180):
        """Fails at once if a process exits by itself."""

        def poll():
            for process in self.processes.values():
                process.check()
            return condition()

        def details():
            with contextlib.suppress(AssertionError):
                return "\n".join(f"{name}: {self.complaints(name)}" for name in CONNECTORS)

        return until(what, poll, seconds, 0.5, details)

    def until_ready(self):
        for name, process in self.processes.items():
            self.until(f"{name} is ready", process.is_ready)

    def until_caught_up(self):
        """Waits for the results of orders that are placed from now on."""
        order, now = self.value("SELECT coalesce(max(id), 0) FROM orders"), self.value("SELECT now_ms()")
        self.until("a new order is shipped", lambda: self.value(f"SELECT max(order_id) > {order} FROM shipments"))
        self.until("a window closes", lambda: self.value(f"SELECT max(start_ms) + 12000 > {now} FROM revenue"))
