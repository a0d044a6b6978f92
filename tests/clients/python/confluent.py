"""The scenario with confluent-kafka."""

import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition, libversion, version
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from harness import until
from scenario import BOOTSTRAP, MODES, PARTITIONS, RECORDS, START_MS, STEP_MS, Record, check, compare, expected, records, topic_name


def produce(topic, number, mode, compression, acks, idempotent):
    failures = []
    producer = Producer({
        "bootstrap.servers": BOOTSTRAP,
        "compression.type": compression,
        "acks": acks,
        "enable.idempotence": idempotent,
        "linger.ms": 20,
        "batch.num.messages": 25,
    })
    offsets = {}

    def delivered(error, message):
        if error is not None:
            failures.append(f"{mode}: {error}")
        else:
            offsets.setdefault(message.partition(), []).append(message.offset())

    for partition in range(PARTITIONS):
        for record in records(number, mode, partition):
            producer.produce(
                topic, key=record.key, value=record.value, headers=record.headers, partition=partition,
                timestamp=record.timestamp, on_delivery=delivered,
            )
    check(producer.flush(60) == 0, f"{mode}: not everything was delivered")
    check(not failures, failures)
    if acks != "0":
        for partition, found in offsets.items():
            check(found == list(range(found[0], found[0] + len(found))), f"{mode}: acknowledged offsets {found}")


def consumer():
    # The library requires a group id; nothing is committed.
    return Consumer({"bootstrap.servers": BOOTSTRAP, "group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True})


def read(topic, partition, offset):
    reader = consumer()
    reader.assign([TopicPartition(topic, partition, offset)])
    found = []
    while True:
        message = reader.poll(30)
        check(message is not None, f"nothing arrives from partition {partition}")
        error = message.error()
        if error is None:
            found.append((message.offset(), Record(message.key(), message.value(), message.headers() or [], message.timestamp()[1])))
        elif error.name() == "_PARTITION_EOF":
            break
        else:
            check(False, error)
    reader.close()
    return found


def main():
    topic = topic_name("confluent")
    admin = AdminClient({"bootstrap.servers": BOOTSTRAP})
    for future in admin.create_topics([NewTopic(topic, num_partitions=PARTITIONS, replication_factor=3)]).values():
        future.result(30)
    again = admin.create_topics([NewTopic(topic, num_partitions=PARTITIONS, replication_factor=3)])[topic].exception(30)
    check(again is not None and again.args[0].name() == "TOPIC_ALREADY_EXISTS", again)

    reader = consumer()

    def ends():
        return {reader.get_watermark_offsets(TopicPartition(topic, it), timeout=30)[1] for it in range(PARTITIONS)}

    for number, (mode, compression, acks, idempotent) in enumerate(MODES):
        produce(topic, number, mode, compression, acks, idempotent)
        # With acks=0, the next producer could overtake the last records.
        until(f"the records of {mode}", lambda: ends() == {(number + 1) * RECORDS}, 30)
    reader.close()

    for partition in range(PARTITIONS):
        found = read(topic, partition, OFFSET_BEGINNING)
        compare(partition, found)
        middle = len(found) // 2 + 3
        check([offset for offset, _ in read(topic, partition, middle)] == list(range(middle, len(found))), "reading from an offset")

    reader = consumer()
    total = len(expected(0))
    for wanted in (0, 1, total // 2, total - 1):
        times = [TopicPartition(topic, partition, START_MS + wanted * STEP_MS - STEP_MS // 2) for partition in range(PARTITIONS)]
        offsets = [found.offset for found in reader.offsets_for_times(times, timeout=30)]
        check(offsets == [wanted] * PARTITIONS, f"offsets for the time of {wanted}: {offsets}")
    low, high = reader.get_watermark_offsets(TopicPartition(topic, 1), timeout=30)
    check((low, high) == (0, total), f"watermarks {low}, {high}")
    reader.close()

    described = admin.list_topics(topic, timeout=30).topics[topic]
    check(sorted(described.partitions) == list(range(PARTITIONS)), described.partitions)
    for partition in described.partitions.values():
        check(sorted(partition.replicas) == [1, 2, 3], partition.replicas)
    for future in admin.describe_configs([ConfigResource(ConfigResource.Type.TOPIC, topic)]).values():
        check("max.message.bytes" in future.result(30), "a topic has configs")
    change = ConfigEntry("max.message.bytes", "2000000", incremental_operation=AlterConfigOpType.SET)
    changed = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=[change])
    for future in admin.incremental_alter_configs([changed]).values():
        future.result(30)
    for future in admin.describe_configs([ConfigResource(ConfigResource.Type.TOPIC, topic)]).values():
        check(future.result(30)["max.message.bytes"].value == "2000000", "a changed config is shown")
    check(len(admin.describe_cluster(request_timeout=30).result(30).nodes) == 3, "three nodes")
    for future in admin.delete_records([TopicPartition(topic, 1, middle)]).values():
        check(future.result(30).low_watermark == middle, "records are deleted")
    reader = consumer()
    check(reader.get_watermark_offsets(TopicPartition(topic, 1), timeout=30)[0] == middle, "a log starts later")
    reader.close()
    for future in admin.delete_topics([topic]).values():
        future.result(30)
    until("the deletion", lambda: topic not in admin.list_topics(timeout=30).topics, 30)
    print("did: create topics, describe topics, list topics, delete topics, describe configs, change configs, describe cluster, delete records")
    print("did: produce, compression, acks 0 and 1, idempotence, read by partition, read from an offset, offsets by time, ends")
    print(f"ok confluent-kafka {version()} librdkafka {libversion()[0]}")


if __name__ == "__main__":
    sys.exit(main())
