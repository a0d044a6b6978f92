"""Follows the advice of `kauri doctor` to its end, and starts nodes on full disks. Mounting those needs root."""

import contextlib
import errno
import json
import os
import pathlib
import re
import shutil

import confluent_kafka
import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.programs import WORK, execute, run, secret
from harness.servers import Minio
from harness.tier import MEBIBYTE, Writer, create, describe, read, until_local

STORE = WORK / "tier"
DISK = WORK / "disk"
SETTINGS = {"memory": "256MiB", "wal_file_bytes": 40 * MEBIBYTE, "wal_budget_bytes": 320 * MEBIBYTE, "retention_check_interval_ms": 1000}


class SmallNode(Kauri):
    def set_up(self):
        # A node with a full disk is never ready.
        until("the node serves", lambda: " serving" in self.log(0))


@contextlib.contextmanager
def small_node(megabytes=260, **settings):
    DISK.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "kauri-test", DISK)
    try:
        with SmallNode(1, flags=["--data", DISK], **SETTINGS, **settings) as cluster:
            yield cluster
    finally:
        run("umount", "--lazy", DISK)


def send(cluster, keys, count):
    """Adds the acknowledged records to `keys`, by offset. Returns whether all were."""
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "retries": 0, "log_level": 0})
    producer.list_topics("orders", 60)
    before = len(keys)

    def delivered(error, record):
        if not error:
            keys[record.offset()] = record.key().decode()

    for number in range(before, before + count):
        producer.produce("orders", str(number).encode() + Writer.PADDING, str(number), 0, on_delivery=delivered)
    assert producer.flush(60) == 0
    return len(keys) == before + count


def fill(cluster, keys):
    while send(cluster, keys, 1000) or "the disk is full" not in cluster.log(0):
        pass
    return keys


def take_all_room():
    """As another program on the same disk would."""
    with pytest.raises(OSError) as raised, open(DISK / "other", "ab", buffering=0) as file:
        while True:
            file.write(bytes(MEBIBYTE))
    assert raised.value.errno == errno.ENOSPC


def finding(cluster, cause):
    """Waits for a finding with which the doctor exits with 1."""

    def found():
        done = execute("kauri", "doctor", "--json", *cluster.admin())
        result = next((it for it in json.loads(done.stdout or "{}").get("findings", []) if it["cause"] == cause), None)
        assert not result or done.returncode == 1, done.text
        return result

    return until(cause, found, 60, 0.5, details=lambda: cluster.kauri("doctor", code=None))


def command(advice, start="", **words):
    """The first command of an advice that begins with `start`, for the topic `orders`."""
    text = re.search(f"`kauri ({start}[^`]*)`", advice)[1]
    for word, value in ({"TOPIC": "orders", "...": MEBIBYTE} | words).items():
        text = text.replace(word, str(value))
    return text


def until_healthy(cluster):
    report = lambda: cluster.kauri("doctor", code=None)  # noqa: E731
    until("the doctor finds nothing", lambda: re.match(r"\d+ partitions on", report()), 90, 0.5, details=report)
    cluster.kauri("doctor")


def crash_without_room(cluster):
    def meanwhile():
        # A kill just after the identity's rename leaves no such file.
        pathlib.Path(cluster.nodes[0]["data_directory"], "identity.new").unlink(missing_ok=True)
        take_all_room()

    starts = cluster.log(0).count(" serving")
    cluster.crash(meanwhile=meanwhile)
    until("the node serves again", lambda: cluster.log(0).count(" serving") > starts)


def restart_without_room(cluster, keys):
    """Each run takes what records it can, so that the spare WAL files are soon used up."""
    for _ in range(5):
        crash_without_room(cluster)
        until("the partition has a leader", lambda: describe(cluster, "orders")[0]["leader"] == 1)
        fill(cluster, keys)


def test_a_full_disk_is_freed_by_local_retention():
    with small_node(remote_storage=STORE) as cluster:
        create(cluster, "orders", -2)
        keys = fill(cluster, {})
        restart_without_room(cluster, keys)
        cluster.kauri(command(finding(cluster, "disks-full")["do"]))
        until_healthy(cluster)
        assert send(cluster, keys, 10)
        assert dict(read(cluster.bootstrap, "orders")) == keys


def test_a_full_disk_is_freed_by_uploads_after_an_outage():
    with small_node(remote_storage=STORE) as cluster:
        create(cluster, "orders", 0)
        STORE.rename(WORK / "away")
        STORE.touch()
        keys = fill(cluster, {})
        restart_without_room(cluster, keys)
        finding(cluster, "remote-storage")
        assert finding(cluster, "disks-full")["do"].startswith("first repair remote storage")
        STORE.unlink()
        (WORK / "away").rename(STORE)
        until_healthy(cluster)
        assert dict(read(cluster.bootstrap, "orders")) == keys


@pytest.mark.parametrize("cure", ["a larger disk", "retention", "delete-records", "deletion"])
def test_a_full_disk_without_a_tier(cure):
    with small_node() as cluster:
        cluster.kauri(f"topic create orders --partitions 1 --config segment.bytes={8 * MEBIBYTE}")
        keys = fill(cluster, {})
        restart_without_room(cluster, keys)
        advice = finding(cluster, "disks-full")["do"]
        assert advice.startswith("enlarge the disk") and "deletes the oldest records" in advice
        if cure == "a larger disk":
            run("mount", "-o", "remount,size=600m", DISK)
            assert dict(read(cluster.bootstrap, "orders")) == keys
        elif cure == "retention":
            cluster.kauri(command(advice))
        elif cure == "delete-records":
            cluster.kauri(command(advice, "topic delete-records"), "orders", "--all", "--yes")
        else:
            cluster.kauri("topic delete orders")
            cluster.kauri("topic create orders --partitions 1")
        until_healthy(cluster)
        assert send(cluster, {}, 10)


def test_a_lost_partition_comes_back_from_the_tier():
    with Kauri(remote_storage=STORE, **SETTINGS) as cluster:
        configs = ["remote.storage.enable=true", "local.retention.bytes=0", f"segment.bytes={MEBIBYTE}"]
        cluster.kauri("topic create orders --partitions 1 --replication-factor 1", *(f"--config={it}" for it in configs))
        until_healthy(cluster)
        keys = {}
        assert send(cluster, keys, 300)
        until_local(cluster, "orders", 0)
        owner = describe(cluster, "orders")[0]["leader"] - 1
        cluster.crash([owner], meanwhile=lambda: shutil.rmtree(cluster.nodes[owner]["data_directory"]))
        cluster.kauri(command(finding(cluster, "all-copies-lost")["do"], LOCATION=STORE, NEW="saved"))
        cluster.kauri("topic delete orders")
        until_healthy(cluster)
        assert dict(read(cluster.bootstrap, "saved")) == keys


def test_damaged_records_fail_the_doctor_until_they_are_given_up():
    with Kauri(1, **SETTINGS) as cluster:
        cluster.kauri("topic create orders --partitions 1")
        until_healthy(cluster)
        assert send(cluster, {}, 3000)
        groups = pathlib.Path(cluster.nodes[0]["data_directory"], "groups")
        [segment] = until("a segment", lambda: [it for it in groups.glob("*/*.log") if it.stat().st_size > 10 * MEBIBYTE])
        with segment.open("r+b") as file:
            file.seek(2 * MEBIBYTE)
            file.write(os.urandom(100))
        with contextlib.closing(confluent_kafka.Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "log_level": 0})) as consumer:
            consumer.assign([confluent_kafka.TopicPartition("orders", 0, 0)])
            found = finding(cluster, "records-damaged")
        before = int(re.search(r"offset (\d+)", found["why"])[1])
        assert before < 400 and "also deletes all earlier records" in found["do"]
        cluster.kauri(command(found["do"]), "orders", "--partition", 0, "--before", before, "--yes")
        until_healthy(cluster)
        assert cluster.kauri("consume orders --exit --format", "%o\\n").split() == [str(it) for it in range(before, 3000)]


@pytest.mark.full
def test_a_key_is_replaced_without_a_restart():
    def write_key(key):
        return secret("store.env", f"AWS_ACCESS_KEY_ID=kauri\nAWS_SECRET_ACCESS_KEY={key}\n")

    with Minio() as store:
        variables = {"AWS_ENDPOINT": store.url, "AWS_ALLOW_HTTP": "true"}
        with small_node(environment=variables, remote_storage="s3://lake/prod", remote_storage_credentials=write_key(PASSWORD)) as cluster:
            create(cluster, "orders", 0)
            store.kill()
            store.environment = store.environment | {"MINIO_ROOT_PASSWORD": f"{PASSWORD}-2"}
            store.start()
            keys = fill(cluster, {})
            assert finding(cluster, "disks-full")["do"].startswith("first repair remote storage")
            write_key(f"{PASSWORD}-2")
            until_healthy(cluster)
            assert dict(read(cluster.bootstrap, "orders")) == keys
            assert PASSWORD not in cluster.log(0)


def test_many_starts_share_one_wal_file():
    with small_node(megabytes=50) as cluster:
        names = [f"topic-{it}" for it in range(8)]
        for name in names:
            cluster.kauri(f"topic create {name} --partitions 1")
            crash_without_room(cluster)
        listed = cluster.kauri("topic list")
        assert all(name in listed for name in names), listed
        assert [it.name for it in DISK.glob("*/wal/*") if it.stat().st_size == SETTINGS["wal_file_bytes"]] == [f"{1:016}.wal"]
        cluster.kill(0)
        run("kauri", "log", "verify", "--data-dir", cluster.nodes[0]["data_directory"])
