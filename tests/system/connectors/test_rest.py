"""One script of requests gives the same status codes and fields with Java's Connect and with ours.

Each runs its own source and its own sink. Then kafka-connect-py, a client that was written for Java's API,
drives two of our workers.
"""

import subprocess

import pytest
from confluent_kafka import TopicPartition
from kafka_connect import KafkaConnect

from harness import PASSWORD, ROOT, until
from workers import Debezium, Receiver, Topics, Worker, documented

# The values of these fields must be equal too. Of all others, the types must be.
EQUAL = {"state", "type", "error_code", "error_count", "id", "task", "connector", "status", "kafka_offset", "kafka_partition"}


@pytest.fixture(autouse=True)
def log_file(directory):
    (directory / "a.log").write_text("one\ntwo\nthree\n")


def shape(value, field=None):
    """What both must have in common. Configurations and positions depend on the class of the connector."""
    if field == "config" or field in ("partition", "offset") and not any(key.startswith("kafka_") for key in value):
        return type(value).__name__
    if isinstance(value, dict):
        return {key: shape(item, key) for key, item in sorted(value.items())}
    if isinstance(value, list):
        return sorted({repr(shape(item)) for item in value})
    return value if field in EQUAL else type(value).__name__


def first(key):
    """Keeps one setting of a list of them, because the classes differ in the others."""
    return lambda body: body | {"configs": [it for it in body["configs"] if it["value"]["name"] == key]}


def script(worker, source, sink):
    """Returns each request with its status code and the shape of its response."""
    results = []

    def request(method, path, body=None, view=lambda body: body):
        def attempt():
            status, response = worker.rest(method, path.replace("CLASS", sink["connector.class"]), body)
            # Java refuses requests during a rebalance.
            return None if status in (409, 500) and "rebalanc" in response["message"] else (status, response)

        status, response = until(f"{method} {path} is served", attempt)
        results.append((f"{method} {path}", status, shape(view(response))))

    def reaches(name, state, tasks):
        def has_reached():
            status, body = worker.rest("GET", f"/connectors/{name}/status")
            return status == 200 and [it["state"] for it in [body["connector"], *body["tasks"]]] == [state] * (1 + tasks)

        until(f"{name} is {state}", has_reached)

    def has(path, condition):
        until(f"{path} is complete", lambda: (got := worker.rest("GET", path))[0] == 200 and condition(got[1]))

    for path in "/", "/health", "/connectors", "/connector-plugins", "/nothing":
        request("GET", path)
    request("GET", "/connector-plugins/CLASS/config", view=lambda body: dict.fromkeys(body[0]))
    request("GET", "/connector-plugins/nothing/config")
    request("PUT", "/connector-plugins/CLASS/config/validate", sink | {"name": "out"}, first("name"))
    request("PUT", "/connector-plugins/CLASS/config/validate", sink | {"name": "out", "tasks.max": "0"}, first("name"))
    request("PUT", "/connector-plugins/other/config/validate", sink)

    for below in "", "/config", "/status", "/tasks", "/tasks/0/status", "/offsets":
        request("GET", f"/connectors/in{below}")
    for method, below in ("PUT", "/pause"), ("POST", "/restart"), ("DELETE", ""):
        request(method, f"/connectors/in{below}")
    request("POST", "/connectors", {"name": "in", "config": {"connector.class": "nothing"}})
    request("POST", "/connectors", {"name": "in", "config": source | {"tasks.max": "none"}})
    request("POST", "/connectors", {"name": "in", "config": source | {"name": "other"}})
    request("DELETE", "/connectors")

    # Java's response may or may not list the tasks yet.
    without_tasks = lambda body: body | {"tasks": []}  # noqa: E731
    request("POST", "/connectors", {"name": "in", "config": source}, without_tasks)
    reaches("in", "RUNNING", 1)
    request("POST", "/connectors", {"name": "in", "config": source})
    has("/connectors/in/offsets", lambda body: body["offsets"])
    request("PUT", "/connectors/out/config", sink, without_tasks)
    reaches("out", "RUNNING", 1)
    request("PUT", "/connectors/out/config", sink | {"tasks.max": 2}, without_tasks)
    reaches("out", "RUNNING", 2)
    has("/connectors/out/offsets", lambda body: sum(it["offset"]["kafka_offset"] for it in body["offsets"] if it["offset"]) >= 3)
    for path in "/connectors", "/connectors?expand=status&expand=info", "/connectors/in", "/connectors/in/offsets":
        request("GET", path)
    request("GET", "/connectors/out/config", view=lambda body: [body["name"], body["tasks.max"]])
    for below in "/status", "/tasks", "/tasks/1/status", "/tasks/2/status":
        request("GET", f"/connectors/out{below}")
    # The marker of a transaction takes an offset, and only Java's consumer commits it.
    request("GET", "/connectors/out/offsets", view=lambda body: [it | {"offset": dict.fromkeys(it["offset"])} for it in body["offsets"]])
    has("/connectors/in/topics", lambda body: body["in"]["topics"] == [source["topic"]])
    request("GET", "/connectors/in/topics")
    request("PUT", "/connectors/in/topics/reset")

    for path in "restart", "restart?includeTasks=true&onlyFailed=true", "tasks/0/restart", "tasks/2/restart":
        reaches("out", "RUNNING", 2)
        request("POST", f"/connectors/out/{path}")
    request("PATCH", "/connectors/out/config", {"tasks.max": "1"}, without_tasks)
    reaches("out", "RUNNING", 1)
    request("DELETE", "/connectors/out/offsets")
    for name in "out", "in":
        for verb, state, tasks in ("pause", "PAUSED", 1), ("resume", "RUNNING", 1), ("stop", "STOPPED", 0):
            request("PUT", f"/connectors/{name}/{verb}")
            reaches(name, state, tasks)
        request("GET", f"/connectors/{name}/status")
        request("DELETE", f"/connectors/{name}/offsets")
        request("GET", f"/connectors/{name}/offsets")
        request("DELETE", f"/connectors/{name}")
    request("POST", "/connectors", {"name": "later", "config": sink, "initial_state": "STOPPED"})
    reaches("later", "STOPPED", 0)
    request("DELETE", "/connectors/later")
    request("GET", "/connectors")
    return results


@pytest.mark.full
def test_both_respond_alike(cluster, directory):
    class Java(Debezium):
        def prepare(self):
            command, services = super().prepare(), self.directory / "META-INF/services"
            with open(self.directory / "settings", "a") as settings:
                # Otherwise a sink commits once a minute.
                settings.write("offset.flush.interval.ms=500\n")
            jars = command.index("-cp") + 1
            subprocess.run(["javac", "-cp", command[jars], "-d", self.directory, ROOT / "tests/system/connectors/Plain.java"], check=True)
            command[jars] += f":{self.directory}"
            services.mkdir(parents=True)
            for kind in "Source", "Sink":
                (services / f"org.apache.kafka.connect.{kind.lower()}.{kind}Connector").write_text(f"Plain${kind}")
            return command

    with Java(cluster) as java:
        theirs = script(java, {"connector.class": "Plain$Source", "topic": "theirs"}, {"connector.class": "Plain$Sink", "topics": "theirs"})
    with Worker(cluster, "distributed", "--group", "alike", "--allow-path", directory) as worker:
        until("the worker is healthy", lambda: worker.rest("GET", "/health")[0] == 200)
        source = documented("logs", paths=directory / "*.log", topic="ours")
        ours = script(worker, source, documented("hook", url=Receiver().url, topics="ours"))
    different = [f"Java: {one}\nours: {other}" for one, other in zip(theirs, ours, strict=True) if one != other]
    assert not different, "\n\n".join(["", *different])
    print(f"{len(ours)} requests have equal status codes and fields")


def test_a_client_of_javas_api_works(cluster, directory):
    options = "distributed", "--group", "pair", "--allow-path", directory
    with Worker(cluster, *options, "--name", "one") as one, Worker(cluster, *options, "--name", "two") as two:
        # Each change goes to one worker, and is read from the other.
        writer, reader, receiver = KafkaConnect(one.url), KafkaConnect(two.url), Receiver()
        source = documented("logs", paths=directory / "*.log", worker="one")
        sink = documented("hook", url=receiver.url, tasks_max=2)

        def tasks_are(name, *expected):
            tasks = lambda: sorted((it["state"], it["worker_id"] or "") for it in reader.get_connector_status(name)["tasks"])  # noqa: E731
            until(f"the tasks of {name} are {expected}", lambda: tasks() == list(expected))

        def lines():
            return b"".join(body for _, body in receiver.requests).count(b"\n")

        assert "http-sink" in [plugin["class"] for plugin in reader.list_connector_plugins()]
        assert reader.get_cluster_info()["kafka_cluster_id"]
        careless = sink | {"name": "hook", "authorization": PASSWORD, "pasword": PASSWORD}
        checked = writer.validate_connector_config("http-sink", careless)
        assert checked["error_count"] == 2 and PASSWORD not in str(checked)
        status, refusal = one.rest("PUT", "/connectors/hook/config", careless)
        assert status == 400 and "`pasword`" in refusal["message"] and PASSWORD not in refusal["message"]

        writer.create_connector({"name": "logs", "config": source})
        writer.update_connector("hook", sink)
        reader.update_connector("hook", sink)
        assert reader.list_connectors() == ["hook", "logs"] and reader.get_connector_config("hook") == sink | {"name": "hook"}
        tasks_are("hook", ("RUNNING", "one"), ("RUNNING", "two"))
        until("the lines arrive", lambda: lines() >= 3)
        until("the topic is listed", lambda: reader.list_connector_topics("logs") == {"logs": {"topics": ["logs"]}})
        writer.pause_connector("hook")
        tasks_are("hook", ("PAUSED", "one"), ("PAUSED", "two"))
        writer.resume_connector("hook")
        writer.restart_connector("hook", include_tasks=True)
        writer.restart_connector_task("hook", 1)

        # Without its offsets the source reads its file again.
        writer.stop_connector("logs")
        assert two.rest("DELETE", "/connectors/logs/offsets")[0] == 200
        writer.resume_connector("logs")
        until("the lines arrive again", lambda: lines() >= 6)

        one.process.terminate()
        assert one.process.wait(60) == 0
        tasks_are("hook", ("RUNNING", "two"), ("RUNNING", "two"))
        tasks_are("logs", ("UNASSIGNED", ""))
        reader.delete_all_connectors()
        assert reader.list_connectors() == []

    names = "pair-configs", "pair-status"
    internal, values = Topics(cluster, *names), []
    ends = {name: internal.consumer.get_watermark_offsets(TopicPartition(name, 0))[1] for name in names}
    is_read = lambda: all(it.offset >= ends[it.topic] for it in internal.consumer.position(internal.consumer.assignment()))  # noqa: E731
    until("the workers' topics are read", lambda: values.extend(internal.poll()) or is_read())
    assert not any(PASSWORD.encode() in (record.value() or b"") for record in values)
    assert sum(record.key() == b"config/hook" and bool(record.value()) for record in values) == 1, "an equal one was stored"
    print("kafka-connect-py works with two workers")
