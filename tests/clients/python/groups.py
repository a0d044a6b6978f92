"""Groups of confluent-kafka (librdkafka) consumers: members share the partitions, and resume at the committed offsets.

Needs KAURI_BOOTSTRAP. Ends with an error if anything is not as its users expect it.
"""

import os
import threading
import time
import uuid

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness import until

BOOTSTRAP = os.environ["KAURI_BOOTSTRAP"]
PARTITIONS = 6
RECORDS = 600


class Member(threading.Thread):
    """A consumer that counts its records until it is stopped; it commits whenever it gives a partition up."""

    def __init__(self, topic, group, **config):
        super().__init__()
        self.topic, self.seen, self.assigned, self.stopping = topic, [], [], threading.Event()
        self.consumer = Consumer(
            {
                "bootstrap.servers": BOOTSTRAP,
                "group.id": group,
                "auto.offset.reset": "earliest",
                "session.timeout.ms": 10000,
                **config,
            }
        )

    def run(self):
        def assigned(_, partitions):
            self.assigned = sorted(partition.partition for partition in partitions)

        self.consumer.subscribe([self.topic], on_assign=assigned)
        while not self.stopping.is_set():
            for message in self.consumer.consume(100, timeout=0.1):
                assert message.error() is None, message.error()
                self.seen.append(message.value())
        self.consumer.close()

    def stop(self):
        self.stopping.set()
        self.join()


def produce(topic, numbers):
    producer = Producer({"bootstrap.servers": BOOTSTRAP})
    for number in numbers:
        producer.produce(topic, str(number).encode(), partition=number % PARTITIONS)
    assert producer.flush(30) == 0


def main():
    admin = AdminClient({"bootstrap.servers": BOOTSTRAP})
    topic, group = f"shared-{uuid.uuid4().hex}", f"readers-{uuid.uuid4().hex}"
    admin.create_topics([NewTopic(topic, PARTITIONS, 3)])[topic].result()
    produce(topic, range(RECORDS))

    began = time.monotonic()
    members = [Member(topic, group) for _ in range(3)]
    for member in members:
        member.start()
    seen = lambda: sorted(int(value) for member in members for value in member.seen)
    until("all records are read", lambda: len(set(seen())) == RECORDS, 60)
    until("each has its own", lambda: sorted(p for m in members for p in m.assigned) == list(range(PARTITIONS)), 60)
    assert [len(member.assigned) for member in members] == [2, 2, 2], [member.assigned for member in members]
    print(f"3 members shared {RECORDS} records after {time.monotonic() - began:.1f} s")

    members[0].stop()
    until("the others take over", lambda: sorted(len(member.assigned) for member in members[1:]) == [3, 3], 60)
    described = admin.describe_consumer_groups([group])[group].result()
    assert (described.state.name, len(described.members)) == ("STABLE", 2), described
    for member in members[1:]:
        member.stop()

    produce(topic, range(RECORDS, 2 * RECORDS))
    late = Member(topic, group)
    late.start()
    until("the next member reads the rest", lambda: len(set(late.seen)) == RECORDS, 60)
    assert sorted(int(value) for value in late.seen) == list(range(RECORDS, 2 * RECORDS)), "and nothing twice"
    late.stop()

    request = ConsumerGroupTopicPartitions(group, [TopicPartition(topic, partition) for partition in range(PARTITIONS)])
    committed = admin.list_consumer_group_offsets([request])[group].result().topic_partitions
    assert {partition.offset for partition in committed} == {2 * RECORDS // PARTITIONS}, committed
    assert group in [listed.group_id for listed in admin.list_consumer_groups().result().valid]
    admin.delete_consumer_groups([group])[group].result()
    print("work goes on where it was left; the group is deleted")
    print("did: groups, list groups, describe groups, offsets of groups, delete groups")
    print("ok confluent-kafka")


if __name__ == "__main__":
    main()
