"""A standalone worker sends rotating log files to a web server, with the guide's configurations.

It also checks what the worker refuses before it starts, what `http-sink` makes of each response, and the worker's
memory while the web server is down. `--full` has more lines, more kills, and three brokers that are killed too.
"""

import base64
import json
import os
import pathlib
import random
import signal
import socket
import ssl
import subprocess
import threading
import time
import urllib.request

import confluent_kafka
import pytest

from harness import PASSWORD, free_port, until
from harness.clusters import Kauri
from workers import Receiver, Topics, documented, messages, metric, standalone


@pytest.fixture(scope="module")
def cluster(full):
    with Kauri(3 if full else 1) as cluster:
        yield cluster


def produce(cluster, topic, values):
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
    for number, value in enumerate(values):
        producer.produce(topic, value, partition=0)
        if number % 10_000 == 0:
            producer.flush()
    assert producer.flush(120) == 0


def test_mistakes_are_named_before_anything_starts(cluster, directory):
    def run(*options, **configs):
        worker = standalone(cluster, directory, *options, **configs)
        worker.port = free_port()
        command = worker.prepare()[: -2 if "--listen" in options else None]
        return subprocess.run(command, env=worker.environment, capture_output=True, text=True, timeout=60)

    good = documented("logs", paths=directory / "*.log", topic="never")
    ended = run(good=good, a=good | {"topik": "x"}, b=documented("logs"), c=documented("hook", authorization=PASSWORD))
    assert ended.returncode == 1 and PASSWORD not in ended.stderr, ended
    for expected in "a.json: `topik`", "b.json: `paths`", "c.json: `authorization`":
        assert expected in ended.stderr, ended.stderr
    assert [name for name in Topics(cluster).consumer.list_topics().topics if not name.startswith("__")] == []
    assert run("--listen", "0.0.0.0:0", good=good).returncode == 3


def test_the_api_takes_tls_and_a_password(cluster, directory):
    certificate, key, password = directory / "certificate", directory / "key", directory / "password"
    subject = ["-subj", "/CN=worker", "-addext", "subjectAltName=IP:127.0.0.1"]
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate]
    subprocess.run(request + subject, check=True, capture_output=True)
    password.write_text(PASSWORD + "\n")
    options = ["--tls-certificate", certificate, "--tls-key", key, "--password-file", password, "--allow-host", "connect"]
    worker = standalone(cluster, directory, *options, idle=documented("logs", paths=directory / "*.log"))

    def status(path, password, more={}):
        headers = {"Authorization": "Basic " + base64.b64encode(f"me:{password}".encode()).decode()}
        request = urllib.request.Request(f"https://127.0.0.1:{worker.port}{path}", headers=headers | more)
        try:
            return urllib.request.urlopen(request, context=ssl.create_default_context(cafile=certificate), timeout=60).status
        except OSError as error:
            return getattr(error, "code", None)

    worker.ready = lambda: status("/health", "") == 200
    with worker:
        assert [status("/connectors", it) for it in (PASSWORD, PASSWORD[:-1], "")] == [200, 401, 401]
        assert status("/metrics", "") == 401
        for foreign in {"Host": "evil.example"}, {"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site"}:
            assert status("/connectors", PASSWORD, foreign) == 403, foreign
        silent = [socket.create_connection(("127.0.0.1", worker.port), timeout=5) for _ in range(130)]
        assert status("/connectors", PASSWORD, {"Host": "connect:8083"}) == 200
        assert silent[0].recv(1) == b"", "the oldest connection was not closed"


def test_records_that_expand_need_bounded_memory(cluster, directory):
    def rows(count):
        """Each row of two bytes gets a field with a name of 10 kB."""
        row = {"type": "struct", "fields": [{"field": "f" * 10_000, "type": "int8", "optional": True}]}
        return json.dumps({"schema": {"type": "array", "items": row}, "payload": [{}] * count})

    produce(cluster, "wide", [rows(100_000)] + [rows(50)] * 8)
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap})
    producer.produce("wide", rows(1), partition=0, headers=[("", None)] * 400_000)
    assert producer.flush(60) == 0
    receiver = Receiver()
    sink = documented("hook", topics="wide", url=receiver.url, value_converter="json", value_converter_schemas_enable="true", batch_bytes=100_000)
    sink |= {"errors.tolerance": "all", "errors.deadletterqueue.topic.name": "wide-dead"}
    with standalone(cluster, directory, wide=sink) as worker:
        dead_letters = [dict(letter.headers()) for letter in messages(cluster, "wide-dead", 2)]
        assert [it["__connect.errors.offset"] for it in dead_letters] == [b"0", b"9"], dead_letters
        assert all(b"batch.bytes" in it["__connect.errors.exception.message"] for it in dead_letters), dead_letters
        until("the others are written", lambda: metric(worker, "records_total", "wide") == 8)
        lines = [body.count(b"\n") for _, body in receiver.requests]
        assert sum(lines) == 8 and max(lines) <= 2 and worker.peak_mebibytes() < 128, lines


def test_responses_reject_retry_or_fail(cluster, directory):
    throttled = []

    def respond(key, body):
        if b"busy" in body and key == "events-0-2":
            throttled.append(time.monotonic())
            if len(throttled) == 1:
                return 429, {"Retry-After": 2}
        return (400, {}) if b"bad" in body else (200, {})

    values = [b'"a"', b'"bad"', b'"busy"', b"no json", b'{\n"b": 0.10}']
    produce(cluster, "events", values)
    each, lines, strict, elsewhere = Receiver(respond), Receiver(respond), Receiver(respond), Receiver()
    moved = Receiver(lambda *_: (307, {"Location": elsewhere.url}))

    def sink(receiver, body, dead_letters=None):
        tolerant = {"errors.tolerance": "all", "errors.deadletterqueue.topic.name": dead_letters} if dead_letters else {}
        return documented("hook", topics="events", url=receiver.url, body=body, value_converter="bytes") | tolerant

    sinks = {"each": sink(each, "record", "each-dead"), "lines": sink(lines, "json-lines", "lines-dead")}
    token, late = directory / "token", Receiver()
    token.write_text("an-expired-token")
    others = {"strict": sink(strict, "record"), "moved": sink(moved, "record")}
    others["late"] = sink(late, "record") | {"authorization": f"Bearer ${{file:{token}}}"}
    with standalone(cluster, directory, **sinks, **others) as worker:
        until("the old token is refused", lambda: ["401" in it.get("trace", "") for it in worker.tasks("late")] == [True])
        (directory / "new").write_text(PASSWORD)
        (directory / "new").rename(token)
        until("the new token is used", lambda: len(late.requests) == len(values))
        until("the sinks are done", lambda: [metric(worker, "records_total", name) for name in sinks] == [4, 3])
        assert each.requests == [(f"events-0-{offset}", values[offset]) for offset in (0, 2, 3, 4)], each.requests
        assert throttled[1] - throttled[0] >= 2, "Retry-After was not obeyed"
        assert lines.requests == [("events-0-0-0", b'"a"\n'), ("events-0-2-2", b'"busy"\n'), ("events-0-4-4", b'{"b":0.10}\n')]
        assert [letter.value() for letter in messages(cluster, "lines-dead", 2)] == [values[1], values[3]]
        (letter,) = messages(cluster, "each-dead", 1)
        about = {name.removeprefix("__connect.errors."): value.decode() for name, value in letter.headers()}
        assert (about["topic"], about["offset"], about["stage"]) == ("events", "1", "TASK_PUT"), about
        assert about["exception.message"].endswith("400 Bad Request no, Bearer [hidden]"), about

        for name, expected in ("strict", "offset 1 of events-0"), ("moved", "307"):
            (task,) = until(f"{name} has failed", lambda: [it for it in worker.tasks(name) if it["state"] == "FAILED"])
            assert expected in task["trace"] and PASSWORD not in task["trace"], task
        until("a failed task has restarted", lambda: metric(worker, "errors_total", "strict") >= 2)
        assert strict.requests == [("events-0-0", values[0])] and not elsewhere.requests
        assert worker.rest("DELETE", "/connectors/each")[0] == 405
        worker.process.send_signal(signal.SIGTERM)
        assert worker.process.wait(60) == 0


def test_rotating_files_arrive_under_kills(cluster, directory, full):
    kills, lines_per_second = (12, 3000) if full else (1, 500)
    written, is_done, rotations = {str(directory / f"{name}.log"): [] for name in ("cart", "pay", "ship")}, threading.Event(), [0]

    def write():
        """As a service with logrotate: lines in pieces, and names that shift."""
        while not is_done.wait(0.1):
            for path, lines in written.items():
                new = [f"{pathlib.Path(path).stem} {len(lines) + n} €{'x' * random.randrange(200)}" for n in range(lines_per_second // 30)]
                lines += new
                text = "".join(line + "\n" for line in new).encode()
                with open(path, "ab", buffering=0) as file:
                    file.write(text[:100])
                    file.write(text[100:])
                if random.random() < 0.05:
                    rotations[0] += 1
                    for number in range(len(list(directory.glob(pathlib.Path(path).name + ".*"))), 0, -1):
                        os.rename(f"{path}.{number}", f"{path}.{number + 1}")
                    os.rename(path, f"{path}.1")

    receiver, received, seen = Receiver(), {}, [0]

    def receive():
        """Drops repeated lines, and returns how many lines there are."""
        for _, body in receiver.requests[seen[0] :]:
            seen[0] += 1
            received.update(dict.fromkeys(map(json.loads, body.splitlines())))
        return len(received)

    source, sink = documented("logs", paths=directory / "*.log*"), documented("hook", url=receiver.url)
    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    with standalone(cluster, directory, logs=source, hook=sink) as worker:
        for kill in range(kills):
            before, rotated = receive(), rotations[0]
            until("lines arrive and files rotate", lambda: receive() > before and rotations[0] > rotated)
            if full and kill % 2:
                node = random.randrange(cluster.size)
                cluster.kill(node)
                cluster.start(node)
            worker.kill()
            rotated = rotations[0]
            until("files rotate while the worker is down", lambda: rotations[0] > rotated + 2)
            worker.start()
        is_done.set()
        writer.join()
        total = sum(map(len, written.values()))
        until("all lines have arrived", lambda: receive() >= total)
        records = messages(cluster, "logs", total)
        for path, lines in written.items():
            assert [it.value().decode() for it in records if it.key().decode() == path] == lines, f"the topic differs from {path}"
            assert [it for it in received if it.startswith(pathlib.Path(path).stem)] == lines, f"the server's lines differ from {path}"
        repeated = sum(body.count(b"\n") for _, body in receiver.requests) - total
        print(f"{total} lines, {rotations[0]} rotations, {kills} kills of the worker; the server got {repeated} lines again")


@pytest.mark.full
def test_a_sink_that_is_down_needs_bounded_memory(cluster, directory):
    count, port = 500_000, free_port()
    with open(directory / "large.log", "w") as file:
        file.writelines(f"{number:01000}\n" for number in range(count))
    source = documented("logs", paths=directory / "*.log", topic="backlog")
    sink = documented("hook", topics="backlog", url=f"http://127.0.0.1:{port}/")
    with standalone(cluster, directory, backlog=source, down=sink) as worker:
        until("the source is done", lambda: metric(worker, "records_total", "backlog") == count, 600)
        errors = metric(worker, "errors_total", "down")
        until("the sink retries", lambda: metric(worker, "errors_total", "down") >= errors + 3)
        (task,) = worker.tasks("down")
        assert task["state"] == "RUNNING" and "refused" in task["trace"] and metric(worker, "lag", "down") > count / 2, task
        while_down, receiver = worker.peak_mebibytes(), Receiver(port=port)
        until("the sink is done", lambda: metric(worker, "records_total", "down") == count, 600)
        assert [int(line[1:-1].lstrip(b"0") or 0) for _, body in receiver.requests for line in body.splitlines()] == list(range(count))
        assert worker.peak_mebibytes() < 256
        print(f"500 MB wait; {while_down:.0f} MiB while it is down, {worker.peak_mebibytes():.0f} MiB after it has caught up")
