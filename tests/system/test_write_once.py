"""Batches that stay in the WAL, on real processes: crashes, power cuts, damage, and a full disk."""

import concurrent.futures
import contextlib
import os
import pathlib
import random
import re
import shutil
import struct
import threading
import time

import confluent_kafka

from harness import until
from harness.clusters import Kauri
from harness.programs import Program, passed, run
from harness.volumes import clusters_in, volume

PARTITIONS = 3
VALUE_BYTES = 64_000
NOISE = random.Random(1).randbytes(2 * VALUE_BYTES)


def value_of(number):
    return NOISE[number % VALUE_BYTES :][:VALUE_BYTES]


def write(cluster, topics, is_over, timeout_ms=120_000):
    """Writes to the topics in turn, as fast as it can. Returns the number of each acknowledged record by its place."""
    config = {"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0}
    producer = confluent_kafka.Producer(config | {"message.timeout.ms": timeout_ms})
    acknowledged = {}

    def delivered(error, record):
        if error is None:
            acknowledged[record.topic(), record.partition(), record.offset()] = int(record.key())

    number = 0
    while not is_over(number):
        while len(producer) < 300:
            number += 1
            producer.produce(topics[number % len(topics)], value_of(number), str(number), number % PARTITIONS, on_delivery=delivered)
        producer.poll(0.05)
    assert producer.flush(180) == 0
    return acknowledged


def read(cluster, topic):
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer = confluent_kafka.Consumer(config | {"fetch.queue.backoff.ms": 10, "log_level": 0})
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    found = {}
    ends = set()
    while len(ends) < PARTITIONS:
        record = consumer.poll(60)
        if record.error():
            assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
            ends.add(record.partition())
        else:
            assert record.value() == value_of(int(record.key()))
            found[topic, record.partition(), record.offset()] = int(record.key())
    consumer.close()
    return found


def leaders(cluster, topic):
    metadata = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "log_level": 0}).list_topics(topic, 30)
    return {partition.leader for partition in metadata.topics[topic].partitions.values()}


def metric(cluster, index, name):
    return float(re.search(rf"^{name} (.*)", until("metrics", lambda: cluster.http(index, "metrics")), re.M)[1])


def data(cluster, index):
    return pathlib.Path(cluster.nodes[index]["data_directory"])


def stored_bytes(cluster, index, pattern):
    return sum(path.stat().st_blocks * 512 for path in data(cluster, index).glob(pattern))


def referenced_files(cluster):
    """The first WAL file of each stripe that node 1 has not copied. See docs/reference/segment-format.md."""
    sequences = []
    for path in data(cluster, 0).glob("groups/*/*.ref"):
        # A start may remove the segment meanwhile.
        with contextlib.suppress(FileNotFoundError), open(path.with_suffix(".log"), "rb") as log:
            lists = path.read_bytes()
            for stripe in range(len(lists) // 4096):
                pieces, sequence = struct.unpack_from("<H32xQ", lists, stripe * 4096)
                if pieces and not any(os.pread(log.fileno(), 64, stripe << 19)):
                    sequences.append(sequence)
    return sequences


def test_records_survive_crashes_and_damage_to_a_kept_file():
    with Kauri() as cluster, concurrent.futures.ThreadPoolExecutor() as pool:
        cluster.kauri(f"topic create orders --partitions {PARTITIONS}")
        stop = threading.Event()
        writer = pool.submit(write, cluster, ["orders"], lambda _: stop.is_set())
        try:
            for stripes in [500, 1000, 1500]:
                until("more lists", lambda: len(referenced_files(cluster)) > stripes)
                cluster.crash()
            until("all nodes are ready", lambda: all(map(cluster.is_ready, range(3))))
            until("files are kept", lambda: metric(cluster, 0, "kauri_wal_kept_bytes") > 0)
        finally:
            stop.set()
        acknowledged = writer.result()
        assert stored_bytes(cluster, 0, "groups/*/*.log") < len(acknowledged) * VALUE_BYTES - (500 << 20)
        assert read(cluster, "orders") == acknowledged
        passed(f"{len(acknowledged) * VALUE_BYTES >> 20} MiB are intact after three crashes of all nodes")

        def damage():
            for index in range(3):
                run("kauri", "log", "verify", "--data-dir", data(cluster, index))
            (data(cluster, 0) / f"wal/{min(referenced_files(cluster)):016}.wal").unlink()
            run("kauri", "log", "verify", "--data-dir", data(cluster, 0), code=1, prints=r"\.log is damaged.*\.wal, which is missing")

        cluster.crash(meanwhile=damage)
        assert read(cluster, "orders") == acknowledged
        passed("the loss of a kept file is found, and costs no record")

        cluster.crash([0], meanwhile=lambda: shutil.rmtree(data(cluster, 0)))
        until("the node leads again", lambda: 1 in leaders(cluster, "orders"), 400, 1)
        assert read(cluster, "orders") == acknowledged
        passed("a wiped node is refilled, and serves the records")

        cluster.kauri("topic delete orders")
        until("the kept files are gone", lambda: not any(metric(cluster, index, "kauri_wal_kept_bytes") for index in range(3)))


def test_a_single_node_keeps_its_records_over_power_cuts(tmp_path):
    """No peer can hide a loss. The smallest WAL soon releases its files, so that segments depend on kept ones."""
    powerfs = os.environ["POWERFS"]
    control = ["--control", tmp_path / "socket"]
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    (tmp_path / "backing").mkdir()
    file_system = Program(powerfs, "mount", tmp_path / "backing", mounted, *control)
    file_system.until("its mount", mounted.is_mount, 30)

    def replace_directory():
        shutil.rmtree(data(cluster, 0))
        data(cluster, 0).symlink_to(mounted)

    def list_bytes():
        return sum(path.stat().st_size for path in mounted.glob("groups/*/*.ref"))

    with contextlib.ExitStack() as stack:
        stack.callback(run, "umount", "--lazy", mounted)
        cluster = stack.enter_context(Kauri(1, wal_budget_bytes=512 << 20))
        cluster.crash(meanwhile=replace_directory)
        cluster.kauri(f"topic create orders --partitions {PARTITIONS}")
        stop = threading.Event()
        writer = stack.enter_context(concurrent.futures.ThreadPoolExecutor()).submit(write, cluster, ["orders"], lambda _: stop.is_set())
        stack.callback(stop.set)
        for seed, keep in enumerate(["nothing", "prefix", "torn"] * 4):
            wanted = list_bytes() + (1 << 20)
            until("more lists", lambda: list_bytes() > wanted)
            run(powerfs, "off", *control, "--keep", keep, "--seed", seed)
            cluster.crash(meanwhile=lambda: run(powerfs, "on", *control))
        stop.set()
        acknowledged = writer.result()
        until("files are kept", lambda: metric(cluster, 0, "kauri_wal_kept_bytes") > 0)
        assert read(cluster, "orders") == acknowledged
        passed(f"{len(acknowledged) * VALUE_BYTES >> 20} MiB are intact after twelve power cuts")


def test_a_compacted_topic_is_written_to_its_segments():
    with Kauri(1) as cluster:
        cluster.kauri(f"topic create people --partitions {PARTITIONS} --config cleanup.policy=compact")
        write(cluster, ["people"], lambda number: number > 5000)
        assert (data(cluster, 0) / "reserve").exists(), "the load was heavy"
        assert stored_bytes(cluster, 0, "groups/*/*.ref") == 0


def test_a_full_disk_recovers_when_one_of_two_topics_expires():
    with volume(5 << 30) as directory, clusters_in(directory), Kauri(1, retention_check_interval_ms=1000) as cluster:
        for topic in ["short", "long"]:
            cluster.kauri(f"topic create {topic} --partitions {PARTITIONS}")
        acknowledged = write(cluster, ["short", "long"], lambda _: metric(cluster, 0, "kauri_disk_full"), 5000)
        kept = {place: number for place, number in acknowledged.items() if place[0] == "long"}
        passed(f"the disk is full, with {metric(cluster, 0, 'kauri_wal_kept_bytes') / 2**20:.0f} MiB in kept files")

        began = time.monotonic()
        cluster.kauri("topic configure short --set retention.ms=1")
        until("there is room", lambda: not metric(cluster, 0, "kauri_disk_full") and os.statvfs(directory).f_bavail * 4096 > 500 << 20, 300)
        passed(f"it has room after {time.monotonic() - began:.0f} s")
        more = write(cluster, ["long"], lambda number: number > 15_000)
        assert len(more) > 15_000 and metric(cluster, 0, "kauri_wal_copied_bytes_total") > 0
        cluster.crash()
        # A record that has timed out may have been stored.
        assert read(cluster, "long").items() >= (kept | more).items()
