"""Three hosts with two nodes each: any host can fail, and the commands know hosts."""

import concurrent.futures
import json
import threading

import confluent_kafka
import pytest

from harness import until
from harness.clusters import Kauri
from harness.programs import passed


class Hosts(Kauri):
    """One node for each letter of `hosts`, which names its host. The first three are configured as voters."""

    def __init__(self, hosts):
        learners = [f"--learners={node}" for node in range(4, len(hosts) + 1)]
        super().__init__(len(hosts), flags=["--hosts", ",".join(hosts), *learners])
        self.hosts = hosts

    def set_up(self):
        for index in range(self.size):
            self.until_logged(index, "serving")

    def on(self, host):
        return [index for index, name in enumerate(self.hosts) if name == host]

    def until_logged(self, index, text, since=0):
        until(f"node {index + 1} logs `{text}`", lambda: text in self.log(index)[since:], 60)

    def start_and_wait(self, indexes, *flags):
        log_ends = {index: len(self.log(index)) for index in indexes}
        for index in indexes:
            self.start(index, *flags)
        for index in indexes:
            self.until_logged(index, "serving", log_ends[index])

    def findings(self):
        return {it["cause"] for it in json.loads(self.kauri("doctor --json", code=None))["findings"]}

    def until_healthy(self):
        until("the doctor finds nothing", lambda: not self.findings(), interval=0.5, details=self.findings)


@pytest.fixture
def cluster(hosts):
    with Hosts(hosts) as running:
        yield running


def write(bootstrap, stop):
    """Writes numbered records until `stop` is set. Returns the acknowledged ones of each partition, by offset."""
    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0})
    reports, number = [], 0
    while not stop.wait(0.005):
        for number in range(number + 1, number + 21):
            producer.produce("orders", str(number).ljust(1000), partition=number % 12, on_delivery=lambda *report: reports.append(report))
        producer.poll(0)
    assert producer.flush(60) == 0 and {error for error, _ in reports} == {None}
    return {(record.partition(), record.offset()): record.value() for _, record in reports}


def read(bootstrap):
    config = {"bootstrap.servers": bootstrap, "group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer, found, ends = confluent_kafka.Consumer(config | {"fetch.queue.backoff.ms": 10}), {}, set()
    consumer.assign([confluent_kafka.TopicPartition("orders", partition, 0) for partition in range(12)])
    while len(ends) < 12:
        record = consumer.poll(60)
        if record.error():
            assert record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, record.error()
            ends.add(record.partition())
        else:
            found[record.partition(), record.offset()] = record.value()
    consumer.close()
    return found


@pytest.mark.parametrize("hosts", ["aabbcc"])
def test_each_host_is_killed_under_load(cluster):
    stop = threading.Event()
    cluster.until_healthy()
    voters = [it["host"] for it in json.loads(cluster.kauri("node list --json")) if it["voter"]]
    assert sorted(voters) == ["a", "b", "c"]
    cluster.kauri("topic create orders --partitions 12")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(write, cluster.bootstrap, stop)
        try:
            for host in "abc":
                for index in cluster.on(host):
                    cluster.kill(index)
                cluster.kauri(f"topic create without-{host} --partitions 4 --replication-factor 3")
                cluster.kauri(f"bench produce --topic without-{host} --records 1000")
                cluster.kauri("doctor")
                cluster.start_and_wait(cluster.on(host))
                cluster.until_healthy()
                passed(f"the cluster works without host {host}")
        finally:
            stop.set()
        acknowledged = writer.result()
    assert len(acknowledged) > 1000 and read(cluster.bootstrap) == acknowledged
    passed(f"the topic holds exactly the {len(acknowledged)} acknowledged records")

    cluster.kauri("node maintenance --host a", prints="ready to be stopped")
    assert [it["leaders"] for it in json.loads(cluster.kauri("node list --json")) if it["host"] == "a"] == [0, 0]
    cluster.kauri("node activate --host a")
    cluster.kauri("node maintenance --host a --host b", code=3, prints="would have no majority")
    cluster.kauri("node maintenance --host d", code=1, prints="no node has the host d")
    cluster.kauri("node remove --host c", code=3, prints="each needs a host of its own")
    cluster.kauri("topic reassign orders --partition 0 --to 1,2,3", code=1, prints="on one host")


@pytest.mark.parametrize("hosts", ["aaa"])
def test_nodes_that_all_name_one_host_are_reported(cluster):
    until("the doctor reports it", lambda: cluster.findings() == {"too-few-hosts", "voters-share-a-host"}, details=cluster.findings)
    cluster.until_logged(0, "fewer than three hosts")
    cluster.kauri("topic create three --replication-factor 3", code=1, prints="a host of its own")
    cluster.kauri("topic create orders --partitions 3")
    for index, host in [(1, "b"), (2, "c")]:
        cluster.kill(index)
        cluster.start_and_wait([index], "--host", host)
    replicas = lambda: [len(it["in_sync"]) for it in json.loads(cluster.kauri("topic describe orders --json"))[0]["partitions"]]  # noqa: E731
    until("the topic has three replicas", lambda: replicas() == [3, 3, 3], details=replicas)
    cluster.until_healthy()
