"""Workers of Kauri Connect and of Java's Connect, and access to the records that they read and write."""

import gzip
import io
import json
import re
import shutil
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import confluent_kafka

from harness import PASSWORD, ROOT, TOOLS, free_port, until
from harness.servers import Server, http

# A worker gets no PATH.
PROGRAM = shutil.which("kauri-connect") or "kauri-connect"


class Worker(Server):
    """`kauri-connect` with these arguments. `${env:CONNECT_PASSWORD}` gives PASSWORD."""

    def __init__(self, cluster, *arguments):
        self.arguments = arguments
        self.environment = {"KAURI_SDK_BOOTSTRAP": cluster.bootstrap, "CONNECT_PASSWORD": PASSWORD, "CONNECT_WRONG": "not-the-secret"}

    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}"
        return [PROGRAM, *self.arguments, "--listen", f"127.0.0.1:{self.port}"]

    def __exit__(self, failure, *rest):
        log = self.log() if self.process else ""
        super().__exit__(failure, *rest)
        assert PASSWORD not in log, "the worker has logged a password"

    def ready(self):
        return self.rest("GET", "/connectors")[0] == 200

    def rest(self, method, path, body=None):
        return http(method, self.url + path, body)

    def create(self, name, config):
        status, response = self.rest("PUT", f"/connectors/{name}/config", config)
        assert status in (200, 201), f"{name} was refused with {status}: {response}"

    def check(self, **configs):
        """Runs `kauri-connect check`. Returns what it prints if it fails, and otherwise an empty string."""
        files = [self.directory / f"{name}.json" for name in configs]
        for file in files:
            file.write_text(json.dumps({"name": file.stem, "config": configs[file.stem]}))
        done = subprocess.run([PROGRAM, "check", *files], env=self.environment, capture_output=True, text=True)
        return f"exit code {done.returncode}: {done.stdout}{done.stderr}" if done.returncode else ""

    def verify(self, source, sink, wait=3):
        """Runs `kauri-connect verify` for two connectors. Returns its exit code, and its report by table."""
        files = [self.directory / f"{name}.json" for name in (source, sink)]
        for file in files:
            file.write_text(json.dumps(self.rest("GET", f"/connectors/{file.stem}")[1]))
        done = subprocess.run([PROGRAM, "verify", *files, "--json", f"--wait={wait}"], env=self.environment, stdout=subprocess.PIPE, text=True)
        return done.returncode, {report["table"]: report for report in map(json.loads, done.stdout.splitlines())}

    def has_read_snapshots(self, name):
        return '"snapshot": false' in json.dumps(self.rest("GET", f"/connectors/{name}/offsets"))

    def tasks(self, name):
        status, response = self.rest("GET", f"/connectors/{name}/status")
        return response["tasks"] if status == 200 else []


class Debezium(Worker):
    # Those of connect-distributed.sh.
    JVM = "-Xms256M -Xmx2G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 -XX:MaxInlineLevel=15"

    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}"
        settings = {
            "bootstrap.servers": self.environment["KAURI_SDK_BOOTSTRAP"],
            "group.id": "debezium",
            "listeners": self.url,
            "plugin.discovery": "service_load",
            "exactly.once.source.support": "enabled",
        }
        for part in "key", "value":
            settings |= {f"{part}.converter": "org.apache.kafka.connect.json.JsonConverter", f"{part}.converter.schemas.enable": "false"}
        for part in "config", "offset", "status":
            settings |= {f"{part}.storage.topic": f"debezium-{part}", f"{part}.storage.replication.factor": 1}
        (self.directory / "settings").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        java = ["java", *self.JVM.split(), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{TOOLS}/debezium/*"]
        return [*java, "org.apache.kafka.connect.cli.ConnectDistributed", self.directory / "settings"]

    def ready(self):
        return self.rest("GET", "/health")[0] == 200


def guide(language):
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs/guide/connect.md").read_text(), re.M | re.S)


def documented(name, **changes):
    """The configuration of the connector with this name in the guide. `_` in the name of a change stands for a dot."""
    (config,) = [block["config"] for block in map(json.loads, guide("json")) if block.get("name") == name]
    return config | {key.replace("_", "."): str(value) for key, value in changes.items()}


class Topics:
    """Reads the committed records of topics from their start. They need not exist yet."""

    def __init__(self, cluster, *names):
        settings = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "isolation.level": "read_committed"}
        self.consumer = confluent_kafka.Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "test", "log_level": 2, **settings})
        until(f"{names} exist", lambda: set(names) <= set(self.consumer.list_topics().topics))
        topics = self.consumer.list_topics().topics
        self.consumer.assign([confluent_kafka.TopicPartition(name, one, -2) for name in names for one in topics[name].partitions])

    def poll(self, count=10000):
        """The next records that arrive within a moment, as messages of confluent-kafka."""
        return [message for message in self.consumer.consume(count, 0.2) if not message.error()]

    def take(self, count, seconds=120):
        """The next `count` records, as pairs of key and value in JSON."""
        taken, deadline = [], time.monotonic() + seconds
        while len(taken) < count:
            assert time.monotonic() < deadline, f"{len(taken)} of {count} records arrived in {seconds} s: {taken[-3:]}"
            for message in self.poll(min(count - len(taken), 10000)):
                taken.append(tuple(None if part is None else json.loads(part) for part in (message.key(), message.value())))
        return taken


class Receiver:
    """A web server. `respond(key, body)` returns the status and the headers; `requests` has those that succeeded."""

    def __init__(self, respond=lambda key, body: (200, {}), port=None):
        self.requests, self.port = [], port or free_port()
        self.url = f"http://127.0.0.1:{self.port}/ingest"
        requests = self.requests

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self):
                key, length = self.headers["Idempotency-Key"], int(self.headers["Content-Length"] or 0)
                body = self.rfile.read(length)
                if len(body) < length:
                    return
                status, headers = respond(key, body) if self.headers["Authorization"] == f"Bearer {PASSWORD}" else (401, {})
                if status == 200:
                    requests.append((key, body))
                # A careless server, which repeats the credentials in its errors.
                text = b"" if status == 200 else f"no, {self.headers['Authorization']}".encode()
                self.send_response(status)
                for name, value in (headers | {"Content-Length": len(text)}).items():
                    self.send_header(name, str(value))
                self.end_headers()
                self.wfile.write(text)

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        # Killed workers reset their connections.
        self.server.handle_error = lambda *_: None
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


def standalone(cluster, directory, *options, **configs):
    for name, config in configs.items():
        (directory / f"{name}.json").write_text(json.dumps({"name": name, "config": config}))
    return Worker(cluster, "standalone", *(directory / f"{name}.json" for name in configs), "--allow-path", directory, *options)


def messages(cluster, topic, count):
    reader, found = Topics(cluster, topic), []
    until(f"{topic} has {count} records", lambda: found.extend(reader.poll()) or len(found) >= count)
    return found + reader.poll()


def metric(worker, name, connector):
    lines = worker.rest("GET", "/metrics")[1].splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith(f'kauri_connect_task_{name}{{connector="{connector}"'))


def stored(store, prefix):
    """The rows of all objects, by partition and offset. Rows that are there twice stay."""
    # Only the full form installs it.
    import pyarrow.parquet

    rows = []
    for name, data in store.objects(prefix).items():
        if name.endswith(".parquet"):
            rows += pyarrow.parquet.read_table(io.BytesIO(data)).to_pylist()
        elif name.endswith(".jsonl.gz"):
            rows += map(json.loads, gzip.decompress(data).splitlines())
    return sorted(rows, key=lambda row: (row["partition"], row["offset"]))


def send(cluster, topic, values, timestamp=0):
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap})
    for value in values:
        producer.produce(topic, None if value is None else json.dumps(value), b"k", partition=0, timestamp=timestamp)
    assert producer.flush(60) == 0
