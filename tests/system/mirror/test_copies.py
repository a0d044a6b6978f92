"""Mirrors every kind of batch while all sides are killed, and reads the copy with eight clients.

`python test_copies.py FILE` captures the fetch response of Apache Kafka that the Rust tests use.
"""

import concurrent.futures
import itertools
import json
import os
import pathlib
import sys
import threading
import time

import pytest
from confluent_kafka import ShareConsumer

import logs
from harness import PASSWORD, ROOT, until, wire
from harness.mirror import Mirror, MirrorKafka, MirrorKauri
from harness.programs import Program, passed, run, secret

TOPICS = {"events": 5, "compressed": 1, "stamped": 1, "table": 1, "busy": 3}
# The partitions of `events`.
TRANSACTIONS, RESUMED_IN_GAP, TRIMMED, EMPTIED, RESUMED_IN_BATCH = range(5)
YEAR_MS = "31536000000"
CLIENTS = "java confluent kafka-python kafkajs sdk franz-go sarama kafka-go".split()


def create(source):
    configs = {
        "events": "max.message.bytes=2000000",
        "stamped": "message.timestamp.type=LogAppendTime",
        "table": "cleanup.policy=compact segment.ms=100 min.cleanable.dirty.ratio=0.01",
    }
    for topic, partitions in TOPICS.items():
        source.kauri(f"topic create {topic} --partitions {partitions}" + "".join(f" --config {it}" for it in configs.get(topic, "").split()))
    default = {"ResourceType": 4, "ResourceName": "", "Configs": [{"Name": "log.retention.ms", "Value": YEAR_MS}]}
    assert wire.Cluster(source.bootstrap).any.call("IncrementalAlterConfigs", 1, Resources=[default]).Responses[0].ErrorCode == 0


def fill(source):
    """Interleaved transactions that begin and end with an abort, and all compressions."""
    plain, one, other = logs.producer(source), logs.producer(source, "one"), logs.producer(source, "other", compression_type="gzip")

    def write(client):
        for partition in TRANSACTIONS, RESUMED_IN_GAP:
            logs.write(client, "events", partition, 3)

    for committing, aborting in (one, other), (other, one):
        for client in aborting, committing:
            client.begin_transaction()
        for client in aborting, committing, plain, aborting:
            write(client)
        committing.commit_transaction()
        write(aborting)
        aborting.abort_transaction()
    for topic, partition in 2 * [("events", TRIMMED), ("events", EMPTIED), ("events", RESUMED_IN_BATCH), ("stamped", 0)]:
        logs.write(plain, topic, partition, 5)
    for compression in "none", "gzip", "snappy", "lz4", "zstd":
        logs.write(logs.producer(source, compression_type=compression), "compressed", 0, 8)


def compact(source):
    """Returns once the source has compacted `table`. It and its mirror then compact no more."""
    plain = logs.producer(source)
    logs.write(plain, "table", 0, [("replaced", "in a batch that goes")])
    logs.write(plain, "table", 0, [("replaced", "old"), ("kept", "value"), ("deleted", "value")])
    # Kafka keeps the last batch of such a producer, without its records.
    logs.write(logs.producer(source, enable_idempotence=True), "table", 0, [("replaced", "older")])
    # Longer than segment.ms, so that this batch ends a segment of the mirror.
    time.sleep(0.2)
    logs.write(plain, "table", 0, [("replaced", "new"), ("deleted", None)])
    roll(source, "table", lambda: [it[3] for it in logs.records(source, "table", 1) if it[2] != b"roll"] == [b"value", b"new", None])
    source.kauri("topic configure table --set min.compaction.lag.ms=1d")


def roll(cluster, topic, is_compacted, source=None):
    """Writes until the segments have rolled and are compacted."""
    plain = logs.producer(source or cluster)
    until(f"{cluster.name} has compacted {topic}", lambda: is_compacted() or logs.write(plain, topic, 0, [("roll", "on")]))


def check_variety(source):
    """The source has every kind of batch that the test is about."""
    assert {it.attributes & logs.COMPRESSION for it in logs.batches(source, "compressed", 0)} == {0, 1, 2, 3, 4}
    assert all(it.attributes & logs.LOG_APPEND_TIME for it in logs.batches(source, "stamped", 0))
    assert len(logs.batches(source, "events", TRANSACTIONS)) > len(logs.batches(source, "events", TRANSACTIONS, committed=True))
    table = logs.batches(source, "table", 0)
    assert any(0 < it.count < it.end - it.base for it in table), table
    if isinstance(source, MirrorKafka):
        assert table[0].base > 0 and any(it.count == 0 for it in table) and any(it.attributes & logs.DELETE_HORIZON for it in table), table


def delete_records(source):
    """Deletes up to the middle of a batch in one partition, and all of another."""
    batch = [it for it in logs.batches(source, "events", TRIMMED) if it.count > 1][1]
    source.kauri(f"topic delete-records events --partition {TRIMMED} --before {batch.base + 1} --yes")
    source.kauri(f"topic delete-records events --partition {EMPTIED} --all --yes")


def commit_offsets(source, groups):
    """Offsets in an earlier leader epoch: one among aborted records, and one inside of a batch."""
    kept = logs.batches(source, "events", RESUMED_IN_GAP, committed=True)
    aborted = [it for it in logs.batches(source, "events", RESUMED_IN_GAP) if it not in kept][1]
    log = logs.batches(source, "events", RESUMED_IN_BATCH)
    batch = next(it for it in log if it.count > 1)
    assert batch.epoch < log[-1].epoch, "the restart has raised the leader epoch"
    offsets = {RESUMED_IN_GAP: (aborted.base + 1, aborted.epoch, ""), RESUMED_IN_BATCH: (batch.base + 1, batch.epoch, "metadata")}
    for group in groups:
        logs.commit(source, group, "events", offsets)
    return offsets


def transact(source, stopping):
    """Commits and aborts until it is stopped. The first abort is larger than a fetch of the mirror."""
    client = logs.producer(source, "busy", compression_type="lz4")
    for number in itertools.count():
        client.begin_transaction()
        for partition in range(TOPICS["busy"]):
            large = [("large", os.urandom(100_000))] * 60
            logs.write(client, "busy", partition, large if (number, partition) == (1, 0) else 20)
        client.abort_transaction() if number % 3 == 1 else client.commit_transaction()
        if stopping.wait(0.1):
            return


def kill_everything(source, destination, mirror):
    """Returns the mirror that runs at the end."""
    running, stopping = mirror.start(), threading.Event()

    def check_progress(event):
        end = logs.offset(source, "busy", 0, logs.LATEST)
        running.until(f"new records after {event}", lambda: load.done() or logs.offset(destination, "busy", 0, logs.LATEST) > end, 120)
        assert not load.done(), load.result()
        passed(f"the mirror goes on after {event}")

    with concurrent.futures.ThreadPoolExecutor() as pool:
        load = pool.submit(transact, source, stopping)
        try:
            check_progress("its start")
            running.kill()
            running = mirror.start()
            check_progress("kill -9 of itself")
            destination.crash([wire.Cluster(destination.bootstrap).topic("busy").Partitions[0].LeaderId - 1])
            check_progress("kill -9 of a leader here")
            source.crash()
            check_progress("kill -9 of the source")
        finally:
            stopping.set()
        load.result()
    return running


def compare(source, destination, topics):
    count = 0
    for topic, partitions in topics.items():
        for partition in range(partitions):
            ends = lambda cluster: [logs.offset(cluster, topic, partition, it) for it in (logs.EARLIEST, logs.LATEST)]  # noqa: E731
            until(f"{topic} {partition} has the source's start and end", lambda: ends(destination) == ends(source))
            theirs, ours = logs.batches(source, topic, partition, committed=True), logs.batches(destination, topic, partition)
            # Kauri serves a batch without records only at the end of the log.
            theirs = [it for it in theirs[:-1] if it.count > 0] + theirs[-1:]
            for one, other in itertools.zip_longest(theirs, ours):
                assert one == other, f"{topic} {partition}:\nsource {one}\nhere   {other}"
            count += len(ours)
        assert logs.records(source, topic, partitions) == logs.records(destination, topic, partitions), topic
    passed(f"{count} batches are equal byte for byte, and librdkafka reads equal records")


def check_configs(destination):
    def configs(topic):
        resource = {"ResourceType": 2, "ResourceName": topic, "ConfigurationKeys": None}
        return {it.Name: it.Value for it in wire.Cluster(destination.bootstrap).any.call("DescribeConfigs", 4, Resources=[resource]).Results[0].Configs}

    assert (configs("events")["retention.ms"], configs("events")["max.message.bytes"]) == (YEAR_MS, "2000000")
    assert configs("stamped")["message.timestamp.type"] == "LogAppendTime" and configs("table")["cleanup.policy"] == "compact"
    passed("configurations are copied, also the source's default retention")


def check_security(source, destination, mirror):
    status = mirror.until("ACLs and quotas are copied", lambda status: not any("ACL missing" in it or "quota" in it for it in status["security"]))
    for command in "acl list bob --json", "quota list --json":
        assert json.loads(destination.kauri(command)) == json.loads(source.kauri(command)) != [], command
    if isinstance(source, MirrorKafka):
        assert any("kauri user add bob" in it for it in status["security"]), status["security"]
        destination.add_user("bob")
    mirror.until("bob is here", lambda status: not any("bob" in it for it in status["security"]))
    login = ["--bootstrap", destination.login_bootstrap, "--ca", destination.ca, "--user", "bob", "--password-file", secret("bob", PASSWORD)]
    run("kauri", "consume", "stamped", "--exit", *login, prints="value 4")
    run("kauri", "consume", "table", "--exit", *login, code=1, prints="(?i)authoriz|denied|allow")
    passed("ACLs and quotas are copied, and a user logs in with the old password")


def read_with(client, destination, expected, offsets):
    """Runs a member for each topic. That of `events` has committed `offsets` at the source."""
    members = {}
    for topic in expected:
        # KafkaJS knows only gzip.
        if (client, topic) != ("kafkajs", "compressed"):
            variables = {"KAURI_BOOTSTRAP": destination.bootstrap, "KAURI_TOPIC": topic, "KAURI_GROUP": f"{client}-{topic}"}
            members[topic] = Program(ROOT / "tests/clients/start", "member", client, **variables)
    for topic, member in members.items():
        wanted = expected[topic]
        if client == "kafka-go" and topic == "events":
            # It ignores the control bit, and so takes markers for records.
            wanted = wanted + [(index, it.base) for index in range(TOPICS[topic]) for it in logs.batches(destination, topic, index) if it.attributes & logs.CONTROL]
        wanted = sorted(it for it in wanted if topic != "events" or it[1] >= offsets.get(it[0], [0])[0])
        member.until_output(r"^\d+ \d+$", len(wanted))
        member.stop()
        read = sorted(((int(it[1]), int(it[2])) for it in member.matches(r"^(\d+) (\d+)$")), key=lambda it: it[0])
        assert read == wanted, f"{client} read {read} of {topic} instead of {wanted}"
    passed(f"{client} reads the committed records, and its group resumes where it stopped")


def check(source, destination):
    create(source)
    source.add_user("bob")
    source.kauri("acl allow bob --consume stamped --group bob- --prefixed")
    source.kauri("quota set bob --produce-bytes 1000000")
    if isinstance(source, MirrorKauri):
        # It reveals credentials only to a super user. test_guide.py tries the least permissions.
        source.add_user("mirror", "--super")
    else:
        source.add_user("mirror")
        source.kauri("acl allow mirror --operation all --topic * --group * --cluster")
    mirror = Mirror(source, destination, "mirror")
    fill(source)
    compact(source)
    source.crash()
    fill(source)
    check_variety(source)
    delete_records(source)
    offsets = commit_offsets(source, [f"{client}-events" for client in CLIENTS])
    passed(f"{source.name} has aborted, compacted and deleted records, and raised epochs")

    running = kill_everything(source, destination, mirror)
    source.kauri("topic create late")
    source.kauri("topic add-partitions busy --to 4")
    for topic, partition in ("late", 0), ("busy", 3), ("events", EMPTIED):
        logs.write(logs.producer(source), topic, partition, 5)
    delete_records(source)
    mirror.catch_up()
    compare(source, destination, TOPICS | {"late": 1, "busy": 4})
    mirror.do("verify", prints="equal: 13 partitions")
    check_configs(destination)
    check_security(source, destination, mirror)

    expected = {topic: [it[:2] for it in logs.records(source, topic, TOPICS[topic])] for topic in TOPICS if topic != "busy"}
    for client in CLIENTS:
        assert logs.committed(destination, f"{client}-events") == offsets
        read_with(client, destination, expected, offsets)

    source.kauri("topic configure table --set min.compaction.lag.ms=0")
    logs.write(logs.producer(source), "table", 0, [("kept", "newer")])
    roll(destination, "table", lambda: [it[3] for it in logs.records(destination, "table", 1) if it[2] != b"roll"] == [b"new", None, b"newer"], source)
    mirror.do("verify --topics table", prints="equal")
    passed("the mirror topic is compacted here")
    assert not running.matches("has stopped"), running
    running.stop()


def capture(source, path):
    create(source)
    fill(source)
    compact(source)
    check_variety(source)
    connection = wire.Cluster(source.bootstrap).any
    connection.send("Fetch", 12, IsolationLevel=1, Topics=[logs.fetch_topic(it, 0, 0) for it in ("events", "compressed", "stamped", "table")])
    # Without the header.
    path.write_bytes(connection.read_response()[1:])
    kept = logs.batches(source, "events", 0, committed=True)
    print("aborted batches of events:", [it.base for it in logs.batches(source, "events", 0) if it not in kept])


@pytest.mark.parametrize("system", ["kafka", "kauri"])
def test_copies_are_equal(system):
    source = MirrorKafka(is_secure=True) if system == "kafka" else MirrorKauri(is_secure=True, compaction_check_interval_ms=200)
    with source, MirrorKauri(is_secure=True, compaction_check_interval_ms=200) as destination:
        check(source, destination)


def test_a_queue_of_kafka_keeps_its_waiting_jobs():
    with MirrorKafka() as kafka, MirrorKauri(1) as kauri:
        kafka.kauri("topic create emails")
        logs.write(logs.producer(kafka), "emails", 0, 10)
        kafka.kauri("group configure mailers --set share.auto.offset.reset=earliest")
        kafka.kauri("quota set --address 192.0.2.1 --connections 10")

        def worker(cluster):
            client = ShareConsumer({"bootstrap.servers": cluster.bootstrap, "group.id": "mailers"})
            client.subscribe(["emails"])
            return client, until("jobs", lambda: [it.offset() for it in client.poll(1)], 120)

        client, jobs = worker(kafka)
        assert jobs == list(range(10))
        client.commit_sync()
        # The start offset that Kafka reports trails by one acknowledgement.
        logs.write(logs.producer(kafka), "emails", 0, 1)
        until("another job", lambda: list(client.poll(1)))
        client.commit_sync()
        client.close()
        kafka.kauri("group describe mailers", prints="start 10 ")
        logs.write(logs.producer(kafka), "emails", 0, 5)
        mirror = Mirror(kafka, kauri)
        running = mirror.start()
        assert mirror.catch_up()["groups"]["mailers"]["share"]
        mirror.do("promote --quiet 1s", prints="auto.create.topics.enable=false at the source")
        running.wait()
        client, jobs = worker(kauri)
        client.close()
        assert jobs == list(range(10, 16))
        kauri.kauri("group configs mailers --json", prints="earliest")
        kauri.kauri("quota list", prints="192.0.2.1")


if __name__ == "__main__":
    with MirrorKafka() as kafka:
        capture(kafka, pathlib.Path(sys.argv[1]))
