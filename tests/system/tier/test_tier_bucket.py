"""Tiered storage in MinIO, with a killed leader and an outage, read by Kafka's clients. `kauri` needs the feature `cloud`."""

import json
import os
import re
import time

import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.programs import Program, java, passed, run
from harness.servers import Minio
from harness.tier import MEBIBYTE, Writer, describe, metric, read, until_local

OUTAGE_SECONDS = 60


def sizes(store):
    """The size of each object with records, in the order of their offsets."""
    import pyarrow.fs

    listed = store.files().get_file_info(pyarrow.fs.FileSelector("lake/prod", allow_not_found=True, recursive=True))
    return dict(sorted((it.path, it.size) for it in listed if it.is_file and "/claims/" not in it.path and not it.path.endswith("-description")))


def tool(cluster, name, *words):
    return java("jars", name, "--bootstrap-server", cluster.bootstrap, *words)


def keys_read_by(cluster, consumer, expected, *words):
    keys_only = ["--formatter-property", "print.key=true", "--formatter-property", "print.value=false"]
    program = Program(*tool(cluster, f"org.apache.kafka.tools.consumer.{consumer}", "--topic", "orders", *keys_only, *words))
    program.until(f"{consumer} has read the last record", lambda: any(line == expected[-1] for _, line in program.lines[-50:]), 300)
    program.stop()
    return [found[0] for found in program.matches(r"^\d+\.\d+$")]


def move_during_outage(cluster, store, writer):
    store.kill()
    began = time.monotonic()
    writer.write(50)
    partition = describe(cluster, "orders")[0]
    [new] = set(range(1, cluster.size + 1)) - set(partition["replicas"])
    nodes = [partition["leader"], next(it for it in partition["replicas"] if it != partition["leader"]), new]
    before = metric(cluster, "kauri_moved_bytes_total", [new - 1])
    cluster.kauri("topic reassign orders --partition 0 --to", ",".join(map(str, nodes)))
    until("the move is done", lambda: sorted(describe(cluster, "orders")[0]["in_sync"]) == sorted(nodes))
    moved = metric(cluster, "kauri_moved_bytes_total", [new - 1]) - before
    passed(f"a move during the outage sent {moved / partition['local_bytes']:.2f} times the {partition['local_bytes'] // MEBIBYTE} local MiB")
    assert 0 < moved <= 1.1 * partition["local_bytes"]
    while time.monotonic() < began + OUTAGE_SECONDS:
        writer.write(1)
        time.sleep(0.5)
    assert metric(cluster, "kauri_tier_failing_seconds") > OUTAGE_SECONDS / 2
    store.start()


@pytest.mark.full
def test_consumers_read_a_gibibyte_from_a_bucket():
    with Minio() as store:
        variables = dict(AWS_ENDPOINT=store.url, AWS_ALLOW_HTTP="true", AWS_ACCESS_KEY_ID="kauri", AWS_SECRET_ACCESS_KEY=PASSWORD)
        os.environ.update(variables)
        with Kauri(4, environment=variables, remote_storage="s3://lake/prod", remote_deleted_topic_retention_ms=1000) as cluster:
            configs = lambda *words: run(*tool(cluster, "kafka.admin.ConfigCommand", *words))  # noqa: E731
            cluster.kauri(f"topic create orders --partitions 1 --config segment.bytes={16 * MEBIBYTE}")
            configs("--topic", "orders", "--alter", "--add-config", f"remote.storage.enable=true,local.retention.bytes={64 * MEBIBYTE}")
            assert "remote.storage.enable=true" in configs("--topic", "orders", "--describe")
            writer = Writer(cluster, "orders")
            writer.write(400)
            cluster.crash([describe(cluster, "orders")[0]["leader"] - 1], meanwhile=lambda: writer.write(100))
            writer.write(200)
            move_during_outage(cluster, store, writer)
            writer.write(1025 - writer.transactions)
            until_local(cluster, "orders", 112 * MEBIBYTE)
            passed(f"{writer.transactions} MiB are written, and the bucket has {sum(sizes(store).values()) // MEBIBYTE}")

            records = read(cluster.bootstrap, "orders")
            assert [key for _, key in records] == writer.committed
            committed = ["--from-beginning", "--isolation-level", "read_committed"]
            assert keys_read_by(cluster, "ConsoleConsumer", writer.committed, *committed) == writer.committed
            configs("--group", "workers", "--alter", "--add-config", "share.auto.offset.reset=earliest,share.isolation.level=read_committed")
            assert set(keys_read_by(cluster, "ConsoleShareConsumer", writer.committed, "--group", "workers")) == set(writer.committed)
            passed("librdkafka, Java and a share consumer read the committed records")

            offset = lambda at: int(run(*tool(cluster, "org.apache.kafka.tools.GetOffsetShell", "--topic", "orders", "--time", at)).split(":")[2])  # noqa: E731
            ends = [int(re.search(r"/(\d{20})-", name)[1]) for name in sizes(store)]
            assert (offset("earliest"), offset("1"), offset("latest-tiered") + 1) == (0, 0, ends[-1])
            assert offset("earliest-local") in ends[len(ends) // 2 : -1]

            cluster.kauri("storage verify --read", prints="sound")
            removed = list(sizes(store))[3]
            store.files().delete_file(removed)
            [damage] = json.loads(cluster.kauri("storage verify --json", code=1))["damage"]
            assert (f"lake/prod/{damage['name']}", damage["first_offset"], damage["last_offset"]) == (removed, ends[2], ends[3] - 1)
            cluster.kauri("topic delete orders")
            until("the deleted topic has no object", lambda: not sizes(store))
            assert all(PASSWORD not in cluster.log(index) for index in range(cluster.size))
