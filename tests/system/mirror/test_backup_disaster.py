"""Backups under load, the loss of all disks, and a restore into a smaller cluster.

The first backup and the restore are killed once. The bucket needs a `kauri` with the feature `cloud`.
"""

import contextlib
import itertools
import json
import os
import re
import threading
import time

import confluent_kafka
import pytest
from confluent_kafka import TopicPartition

from harness import PASSWORD, until
from harness.mirror import MirrorKauri
from harness.programs import WORK, Program, passed, run, secret
from harness.servers import Minio

MEBIBYTE, KEYS = 1 << 20, 20
TOPICS = "bulk empty ledger orders state trimmed wide".split()


class Directory(contextlib.nullcontext):
    """The test's own access to the location. Names are relative to it."""

    location, partitions = WORK / "prod", 30

    def sizes(self, directory):
        return {f"{directory}/{it.name}": it.stat().st_size for it in self.location.glob(f"{directory}/*") if not it.suffix}

    def names(self, directory):
        return sorted(f"{directory}/{it.name}" for it in self.location.glob(f"{directory}/*") if not it.suffix)

    def take(self, name):
        """Deletes an object, and returns its bytes."""
        data = (self.location / name).read_bytes()
        (self.location / name).unlink()
        return data

    def write(self, name, data):
        (self.location / name).write_bytes(data)


class Bucket(Minio):
    location, partitions = "s3://lake/prod", 1000

    def set_up(self):
        super().set_up()
        os.environ.update(AWS_ENDPOINT=self.url, AWS_ALLOW_HTTP="true", AWS_ACCESS_KEY_ID="kauri", AWS_SECRET_ACCESS_KEY=PASSWORD)

    def sizes(self, directory):
        import pyarrow.fs

        listed = self.files().get_file_info(pyarrow.fs.FileSelector(f"lake/prod/{directory}", allow_not_found=True))
        return {it.path.removeprefix("lake/prod/"): it.size for it in listed if it.is_file}

    def names(self, directory):
        return sorted(self.sizes(directory))

    def take(self, name):
        data = self.files().open_input_file(f"lake/prod/{name}").read()
        self.files().delete_file(f"lake/prod/{name}")
        return data

    def write(self, name, data):
        with self.files().open_output_stream(f"lake/prod/{name}") as stream:
            stream.write(data)


class Load(threading.Thread):
    """Each transaction writes its number to three topics, and moves a group past it. Every fourth is aborted."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.producer, self.group = transactional(cluster, "load"), consumer(cluster).consumer_group_metadata()
        self.committed, self.is_running = [], True
        self.start()

    def run(self):
        for number in itertools.takewhile(lambda _: self.is_running, itertools.count()):
            offsets = []
            self.producer.begin_transaction()
            self.producer.produce("orders", str(number), partition=number % 3, on_delivery=lambda _, it: offsets.append(it.offset()))
            self.producer.produce("ledger", str(number), partition=number % 2)
            self.producer.produce("state", str(number), key=str(number % KEYS))
            self.producer.flush()
            self.producer.send_offsets_to_transaction([TopicPartition("orders", number % 3, offsets[0] + 1)], self.group)
            if number % 4 == 3:
                self.producer.abort_transaction()
            else:
                self.producer.commit_transaction()
                self.committed.append((number, offsets[0]))
            time.sleep(0.01)

    def advance(self):
        count = len(self.committed)
        until("more transactions commit", lambda: len(self.committed) >= count + 6)

    def stop(self):
        assert self.is_alive(), "the load has failed"
        self.is_running = False
        self.join()


def transactional(cluster, name):
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": name, "linger.ms": 0, "log_level": 2})
    producer.init_transactions(60)
    # Otherwise it learns a new topic only at its next periodic scan.
    for topic in "orders", "ledger", "state":
        producer.list_topics(topic, 60)
    return producer


def consumer(cluster):
    return confluent_kafka.Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "billing", "log_level": 2})


def records(cluster, topic, flags=""):
    """The records as (partition, offset, timestamp, key, value). Of `bulk` only the hash of each value."""
    rows = (line.split(" ") for line in cluster.kauri(f"consume {topic} --exit {flags} --format '%p %o %T %k %s\\n'").splitlines())
    return {(int(it[0]), int(it[1]), it[2], it[3], hash(it[4]) if topic == "bulk" else it[4]) for it in rows}


def fill(cluster, first, mebibytes):
    """Adds records of 64 KiB to `bulk`."""
    cluster.kauri("produce bulk", stdin="".join(f"{it:08}" * 8191 + "\n" for it in range(first * 16, (first + mebibytes) * 16)))


def create(store, cluster, **options):
    """The JSON of a backup, and the bytes that the store has gained."""
    before = store.sizes("data") | store.sizes("catalogs")
    made = json.loads(cluster.kauri(f"backup create {store.location} --json", **options))
    return made, sum(size for name, size in (store.sizes("data") | store.sizes("catalogs")).items() if name not in before)


def listed(store):
    return json.loads(run("kauri", "backup", "list", store.location, "--json"))


def prepare(store, cluster):
    options = {"orders": "--partitions 3", "ledger": "--partitions 2", "wide": f"--partitions {store.partitions}"}
    options["state"] = "--config cleanup.policy=compact --config max.compaction.lag.ms=1000"
    for topic in TOPICS:
        cluster.kauri(f"topic create {topic} {options.get(topic, '')}")
    for topic in "wide", "trimmed", "empty":
        cluster.kauri(f"produce {topic} --key-separator :", stdin="".join(f"{it}:{it}\n" for it in range(5000)))
    cluster.kauri("topic delete-records trimmed --before 1234 --yes")
    cluster.kauri("topic delete-records empty --all --yes")
    cluster.add_user("alice")
    cluster.kauri("acl allow alice --consume trimmed --group readers")
    cluster.kauri("quota set alice --produce-bytes 1000000")
    fill(cluster, 0, 64)


def back_up(store, cluster):
    """Returns the backup to restore, the transactions before it, and the committed records that each topic had in the end."""
    load = Load(cluster)
    load.advance()
    # At this rate it needs eleven seconds, and writes a checkpoint after five.
    killed = Program("kauri", "backup", "create", store.location, "--bytes-per-second", "6MB", *cluster.admin())
    killed.until("a large object", lambda: max(store.sizes("data").values(), default=0) > 14 * MEBIBYTE)
    earlier = store.names("catalogs")
    killed.until("a checkpoint", lambda: set(store.names("catalogs")).difference(earlier))
    killed.kill()
    assert not listed(store)["backups"] and len(listed(store)["announced"]) == 1
    first, gained = create(store, cluster, prints="under way or was killed")
    assert gained < first["bytes"] - 13 * MEBIBYTE, (gained, first)
    passed(f"after kill -9, the next run uploads {gained // MEBIBYTE} of {first['bytes'] // MEBIBYTE} MiB")
    run("kauri", "backup", "unlock", store.location, prints="unlocked: 1 run")

    fill(cluster, 64, 20)
    load.advance()
    committed_before = list(load.committed)
    second, gained = create(store, cluster)
    assert gained <= second["uploaded_bytes"] <= 1.1 * 20 * MEBIBYTE, second
    passed(f"a second backup uploads {second['uploaded_bytes'] / 20 / MEBIBYTE:.3f} times the new bytes")

    load.advance()
    load.stop()
    hanging = transactional(cluster, "hanging")
    hanging.begin_transaction()
    hanging.produce("ledger", "never", partition=1)
    hanging.flush()
    held = r"no backup was made(?s:.*)partition 1 of topic ledger: the transaction of producer \d+"
    run("kauri", "backup", "create", store.location, "--topics", "ledger", "--no-cut", "--timeout", "3s", *cluster.admin(), code=1, prints=held)
    cluster.kauri("produce ledger --partition 1", stdin="behind\n")
    hanging.produce("ledger", "never", partition=1)
    hanging.flush()
    beside = WORK / f"beside-{type(store).__name__}"
    cluster.kauri(f"backup create {beside} --topics ledger")
    cluster.kauri(f"restore {beside} --topic ledger --as drill")
    stable, end = (consumer(cluster).get_watermark_offsets(TopicPartition(topic, 1), 60)[1] for topic in ("ledger", "drill"))
    hanging.abort_transaction()
    until("the abort ends the transaction", lambda: "behind" in {it[4] for it in records(cluster, "ledger", "--read-committed")})
    assert records(cluster, "drill") == records(cluster, "ledger", "--read-committed") and end == stable + 3, (stable, end)
    cluster.kauri("topic delete drill")
    passed("a cut has the records behind an open transaction, and a run without one names that transaction")
    fill(cluster, 84, 1)
    (outage if isinstance(store, Bucket) else create)(store, cluster)
    assert len(listed(store)["backups"]) == len(store.names("catalogs")) == 3 and not store.names("runs")
    return second, committed_before, {topic: records(cluster, topic, "--read-committed" * (topic != "wide")) for topic in TOPICS}


def outage(store, cluster):
    """Makes a backup while the store restarts."""
    for mistake in "AWS_ENDPOINT=127.0.0.1:9000", "AWS_SESSION_TOKEN=token\n":
        run("env", mistake, "kauri", "backup", "list", store.location, code=2, prints=mistake.split("=")[0])
    began, wrong = time.monotonic(), ["env", "AWS_SECRET_ACCESS_KEY=wrong-secret"]
    refused = Program(*wrong, "kauri", "backup", "list", store.location, "--timeout", "60s")
    refused.wait(code=1, prints="SignatureDoesNotMatch")
    assert not refused.matches("wrong-secret") and time.monotonic() < began + 60, refused
    run("kauri", "backup", "list", "s3://missing/prod", code=1, prints="NoSuchBucket")
    running = Program("kauri", "backup", "create", store.location, "--bytes-per-second", "300KB", *cluster.admin())
    running.until("its announcement", lambda: store.names("runs"))
    store.kill()
    run("kauri", "backup", "list", store.location, "--timeout", "4s", code=1, prints="refused")
    store.start()
    running.wait()
    passed("a wrong secret is named and not printed, and a run outlasts kill -9 of the store")


def damage(store):
    """Flips a byte in the first object of `bulk` that the second run wrote. Returns its name and its sound bytes."""
    verify = ["kauri", "backup", "verify", store.location]
    run(*verify, prints="sound: 3 backups")
    run_id = store.names("catalogs")[1].split("-")[1]
    name = max((size, name) for name, size in store.sizes("data").items() if run_id in name)[1]
    data = store.take(name)
    run(*verify, code=1, prints=f"{name} is missing .offsets 1024 to .* of topic bulk")
    store.write(name, data[:9999] + bytes([data[9999] ^ 1]) + data[10000:])
    print(run(*verify, code=1, prints=f"{name} is damaged"), end="")
    passed("verify finds a missing object and a flipped byte")
    return name, data


def restore(store, cluster, backup, name, data):
    newer = store.names("catalogs")[-1]
    catalog = store.take(newer)
    killed, watcher = Program("kauri", "restore", store.location, *cluster.admin()), consumer(cluster)
    while killed.process.poll() is None:
        with contextlib.suppress(confluent_kafka.KafkaException):
            if "bulk" in watcher.list_topics(timeout=60).topics and (end := watcher.get_watermark_offsets(TopicPartition("bulk", 0), 1)[1]):
                killed.kill()
                passed(f"the restore is killed at offset {end} of {84 * 16}")
        time.sleep(0.005)
    store.write(newer, catalog)
    command = f"restore {store.location}"
    cluster.kauri(command, code=1, prints=f"partition 0 of topic bulk has stopped at offset 1024: {name} is damaged")
    stages = {it["name"]: it["before"] for it in json.loads(cluster.kauri(f"{command} --dry-run --json"))["topics"]}
    assert stages == dict.fromkeys(TOPICS, "restored") | {"bulk": "unfinished"}, stages
    cluster.kauri(f"{command} --backup now", code=1, prints="bulk is the unfinished restore of another backup")
    store.write(name, data)
    assert json.loads(cluster.kauri(f"{command} --json"))["backup_ms"] == backup["started_ms"]
    passed("a damaged object stops only its partition, and the restore goes on with its own backup beside a newer one")


def check_restored(cluster, committed_before, original):
    # Without --read-committed, so that an aborted record would show.
    restored = {topic: records(cluster, topic) for topic in TOPICS}
    for topic in "empty", "trimmed", "wide":
        assert restored[topic] == original[topic], topic
    assert restored["bulk"] == {it for it in original["bulk"] if it[1] < 84 * 16}
    for topic in "orders", "ledger":
        assert restored[topic] <= original[topic], f"{topic} has a record that was not committed"
        assert {str(number) for number, _ in committed_before} <= {it[4] for it in restored[topic]}, f"{topic} lacks a transaction"
    assert {it[4] for it in restored["orders"]} == {it[4] for it in restored["ledger"]}, "a transaction is partial"
    latest = {key: int(value) for *_, key, value in sorted(restored["state"])}
    assert all(latest[str(number % KEYS)] >= number for number, _ in committed_before) and all(it % 4 != 3 for it in latest.values())
    for committed in consumer(cluster).committed([TopicPartition("orders", it) for it in range(3)], 60):
        least = max(offset for number, offset in committed_before if number % 3 == committed.partition)
        # Every transaction that the group has passed is whole, so nothing is skipped.
        passed_over = {it[4] for it in original["orders"] if it[0] == committed.partition and it[1] < committed.offset}
        skipped = {topic: passed_over - {it[4] for it in restored[topic]} for topic in ("orders", "ledger")}
        assert committed.offset > least and not any(skipped.values()), (committed, least, skipped)
    passed(f"all {len(committed_before)} transactions before the backup are whole, and no group is ahead")

    login = ["--bootstrap", cluster.login_bootstrap, "--ca", cluster.ca, "--user", "alice", "--password-file", secret("alice", PASSWORD)]
    assert run("kauri", "consume", "trimmed", "--exit", "--format", r"%o\n", *login).split() == [str(it) for it in range(1234, 5000)]
    run("kauri", "consume", "orders", "--exit", *login, code=1)
    assert re.search("(?s)1000000.*alice|alice.*1000000", cluster.kauri("quota list --json"))
    cluster.kauri("topic describe state --json", prints='"cleanup.policy": "compact"')
    cluster.kauri("produce empty", stdin="new\n")
    assert [it[1] for it in records(cluster, "empty")] == [5000]
    passed("passwords, ACLs, quotas and configurations are back, and new records continue the offsets")


@pytest.mark.parametrize("kind", [Directory, pytest.param(Bucket, marks=pytest.mark.full)])
def test_restore_after_the_loss_of_all_disks(kind):
    store = kind()
    with store:
        with MirrorKauri(is_secure=True, compaction_check_interval_ms=1000) as lost:
            prepare(store, lost)
            chosen, transactions, before = back_up(store, lost)
        assert not any(os.path.exists(node["data_directory"]) for node in lost.nodes)
        damaged = damage(store)
        with MirrorKauri(1) as insecure:
            insecure.kauri(f"restore {store.location}", code=1, prints="this cluster has no security")
            assert "orders" not in insecure.kauri("topic list")
        with MirrorKauri(1, is_secure=True) as new:
            restore(store, new, chosen, *damaged)
            check_restored(new, transactions, before)
