"""groups.py [--quick]: consumer groups and share groups on Kauri and on Apache Kafka, in turns.

`tests/soak group-speed` runs it. --quick only shows that it works: it leaves out Kafka, and uses small sizes.
"""

import collections
import contextlib
import itertools
import os
import pathlib
import resource
import statistics
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, Producer, ShareConsumer

import disk
from clusters import KAFKA, KAURI, Kafka, Kauri, wait_until
from harness import TOOLS, wire

IS_QUICK = "--quick" in sys.argv
PARTITIONS, WORKERS = 6, 3
GROUPS, RUNS, RECORDS = (1, 1, 100_000) if IS_QUICK else (5, 3, 1_000_000)
names = (f"n{number}" for number in itertools.count())
# For each consumer: the time, partition and count of what it polled. The first entry is its subscription.
polls = collections.defaultdict(list)


class Java:
    def __init__(self):
        command = ["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{TOOLS}/jars/*:{TOOLS}/java", "GroupSpeed"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        for name, partition, count in map(str.split, self.process.stdout):
            polls[name].append((time.monotonic(), int(partition), int(count)))

    def start(self, *words):
        self.process.stdin.write(" ".join(words) + "\n")

    stop = start


class Librdkafka:
    def __init__(self):
        self.running = set()

    def start(self, name, *arguments):
        self.running.add(name)
        threading.Thread(target=self.read, args=(name, *arguments)).start()

    def stop(self, name):
        self.running.remove(name)

    def read(self, name, kind, bootstrap, group, topic):
        config = {"bootstrap.servers": bootstrap, "group.id": group, "log_level": 2}
        consumer = ShareConsumer(config) if kind == "share" else Consumer(config | {"group.protocol": kind})
        polls[name].append((time.monotonic(), -1, 0))
        consumer.subscribe([topic])
        while name in self.running and threading.main_thread().is_alive():
            records = consumer.poll(0.05) if kind == "share" else [consumer.poll(0.05)]
            polls[name] += [(time.monotonic(), it.partition(), 1) for it in records if it is not None and not it.error()]
        consumer.close()


def start(client, kind, cluster, group, topic):
    client.start(name := next(names), kind, cluster.bootstrap, group, topic)
    return name


def times(name, partition):
    return [at for at, polled, _ in polls[name] if polled == partition]


def first_record(name):
    wait_until("a consumer gets a record", lambda: len(polls[name]) > 1)
    return polls[name][1][0] - polls[name][0][0]


def rebalances(client, cluster, topic, number):
    """The seconds of one group. Over all numbers, joins and leaves fall evenly into Kafka's heartbeat interval of 5 s."""
    time.sleep(0.4 * number + 0.2 * isinstance(client, Java))
    group, queue = next(names), next(names)
    worker = start(client, "share", cluster, queue, topic)
    first = start(client, "consumer", cluster, group, topic)
    seconds = {"first consumer": first_record(first)}
    time.sleep(3 + number)
    second = start(client, "consumer", cluster, group, topic)
    seconds["second consumer"] = first_record(second)
    moved = polls[second][1][1]
    seconds["pause of a moved partition"] = polls[second][1][0] - times(first, moved)[-1]
    time.sleep(3 + number)
    left = time.monotonic()
    client.stop(second)
    wait_until("the partition comes back", lambda: times(first, moved)[-1] > left)
    seconds["pause after a leave"] = min(at for at in times(first, moved) if at > left) - times(second, moved)[-1]
    seconds["first share consumer"] = first_record(worker)
    for name in [first, worker]:
        client.stop(name)
    return seconds


def measure_rebalances(cluster, clients, groups):
    wire.Cluster(cluster.bootstrap).create(topic := next(names), PARTITIONS)
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "linger.ms": 0})
    with ThreadPoolExecutor(2 * groups) as pool:
        runs = {it: [pool.submit(rebalances, it, cluster, topic, number) for number in range(groups)] for it in clients}
        while not all(run.done() for run in itertools.chain(*runs.values())):
            for partition in range(PARTITIONS):
                producer.produce(topic, b"tick", partition=partition)
            producer.flush()
            time.sleep(0.05)
    return {client: [run.result() for run in runs] for client, runs in runs.items()}


def fill(cluster):
    wire.Cluster(cluster.bootstrap).create(topic := next(names), PARTITIONS)
    # The batches of a Java producer.
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "batch.size": 16384, "enable.idempotence": True})
    for number in range(RECORDS):
        producer.produce(topic, bytes(100), partition=number % PARTITIONS)
        if number % 50_000 == 0:
            producer.flush()
    producer.flush()
    return topic


def drain(java, cluster, topic):
    """Records per second, from the first record to the last: the start of a group is measured above."""
    assert wire.Cluster(cluster.bootstrap).configure(group := next(names), {"share.auto.offset.reset": "earliest"}) == 0
    workers = [start(java, "share", cluster, group, topic) for _ in range(WORKERS)]
    wait_until("the queue is empty", lambda: sum(count for name in workers for *_, count in polls[name]) >= RECORDS)
    for name in workers:
        java.stop(name)
    busy = [polls[name][1:] for name in workers if polls[name][1:]]
    first, last = min(it[0][0] for it in busy), max(it[-1][0] for it in busy)
    return RECORDS / (last - first)


def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(f"three nodes and the clients on one machine; an fsync takes {statistics.median(disk.sync_latencies(1, 200, 4096)):.2f} ms")
    java = Java()
    clients = [java, Librdkafka()]
    with Kauri(KAURI, "kauri") as ours:
        with contextlib.nullcontext() if IS_QUICK else Kafka(KAFKA, TOOLS / "apache-kafka") as theirs:
            clusters = [it for it in [ours, theirs] if it]
            for cluster in clusters:
                # The first group warms the brokers and clients up, and creates the internal topics.
                measure_rebalances(cluster, clients, 1)
                runs = measure_rebalances(cluster, clients, GROUPS)
                print(f"{cluster.name}: {cluster.version()}\n  {f'seconds, medians of {GROUPS}':28}  Java  librdkafka")
                for what in runs[java][0]:
                    print(f"  {what:28}", *(f"{statistics.median(run[what] for run in runs[it]):5.2f}" for it in clients), flush=True)
            topics = {cluster: fill(cluster) for cluster in clusters}
            rates = [[drain(java, *it) for it in topics.items()] for _ in range(1 + RUNS)][1:]
            print(f"{WORKERS} Java share consumers accept {RECORDS} records of 100 bytes from {PARTITIONS} partitions")
            for cluster, rates in zip(clusters, zip(*rates)):
                all_rates = ", ".join(f"{rate:.0f}" for rate in rates)
                print(f"  {cluster.name}: median {statistics.median(rates):.0f} records/s of {all_rates};", end=" ")
                print(f"the largest broker had {cluster.peak_megabytes():.0f} MB", flush=True)
        print(f"a large consumer group on {KAURI}", flush=True)
        crowd = [sys.executable, pathlib.Path(__file__).with_name("large_group.py"), *["100", "10"] * IS_QUICK]
        subprocess.run(crowd, env=os.environ | {"KAURI_BOOTSTRAP": ours.bootstrap}, check=True)


main()
