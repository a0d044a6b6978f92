"""A migration from three brokers of Kafka 3.9, one of which is killed under load. librdkafka compares both clusters."""

import itertools
import threading

import confluent_kafka

import logs
from harness import until
from harness.clusters import Kafka, Kauri
from harness.mirror import Mirror, MirrorKafka
from harness.programs import passed

PARTITIONS = 6


class Load(threading.Thread):
    """Writes numbers to all partitions of a topic. With transactions, it aborts every fourth."""

    def __init__(self, cluster, topic, is_transactional):
        super().__init__(daemon=True)
        self.producer = logs.producer(cluster, topic if is_transactional else None, enable_idempotence=True, compression_type="lz4")
        self.topic, self.is_transactional, self.committed, self.stopping = topic, is_transactional, [], threading.Event()
        self.start()

    def run(self):
        for step in itertools.takewhile(lambda _: not self.stopping.wait(0.02), itertools.count()):
            numbers = range(60 * step, 60 * step + 60)
            if self.is_transactional:
                self.producer.begin_transaction()
            for number in numbers:
                self.producer.produce(self.topic, str(number), str(step), number % PARTITIONS, headers={"of": self.topic})
            self.producer.flush()
            if not self.is_transactional or self.end_transaction(step % 4 != 3):
                self.committed += numbers

    def end_transaction(self, commits):
        """Returns whether it has committed."""
        while True:
            try:
                self.producer.commit_transaction() if commits else self.producer.abort_transaction()
                return commits
            except confluent_kafka.KafkaException as failure:
                if failure.args[0].txn_requires_abort():
                    commits = False
                elif not failure.args[0].retriable():
                    raise

    def stop(self):
        assert self.is_alive(), "the load has failed"
        self.stopping.set()
        self.join()


def ends(cluster, topic):
    return [logs.offset(cluster, topic, partition, logs.LATEST) for partition in range(PARTITIONS)]


def test_a_migration_survives_the_loss_of_a_broker(full):
    with Kafka(3, "kafka-3.9", **MirrorKafka.PROPERTIES) as kafka, Kauri() as kauri:
        for topic in "plain", "transactional":
            kafka.kauri(f"topic create {topic} --partitions {PARTITIONS}")
        loads = Load(kafka, "plain", False), Load(kafka, "transactional", True)
        mirror = Mirror(kafka, kauri)
        running = mirror.start()

        def advance():
            goals = [len(load.committed) + (30_000 if full else 600) for load in loads]
            until("more records are committed", lambda: all(len(it.committed) >= goal for it, goal in zip(loads, goals)), 300)
            for load in loads:
                reached = ends(kafka, load.topic)
                running.until("the mirror follows", lambda: all(here >= there for here, there in zip(ends(kauri, load.topic), reached)))

        advance()
        # The first broker is the mirror's first address, and leads a third of the partitions. It stays down.
        assert 1 in [it.leader for it in loads[0].producer.list_topics("plain").topics["plain"].partitions.values()]
        kafka.kill(0)
        kafka.bootstrap = kafka.bootstrap.partition(",")[2]
        advance()
        passed("the mirror follows the new leaders")

        for load in loads:
            load.stop()
        offsets = {partition: (end - 3, -1, "moved") for partition, end in enumerate(ends(kafka, "plain"))}
        logs.commit(kafka, "billing", "plain", offsets)
        mirror.catch_up()
        mirror.do("verify", prints="equal")
        mirror.do("promote --quiet 1s")
        assert logs.committed(kauri, "billing") == offsets
        for load in loads:
            copied = logs.records(kauri, load.topic, PARTITIONS)
            assert copied == logs.records(kafka, load.topic, PARTITIONS)
            assert sorted(int(record[3]) for record in copied) == load.committed
            logs.write(logs.producer(kauri), load.topic, 0, 1)
            passed(f"{load.topic}: each of {len(copied)} committed records is there once, at its offset")
