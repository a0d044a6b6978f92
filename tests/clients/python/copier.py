"""copier.py CLIENT BOOTSTRAP INPUT OUTPUT ID: copies a topic exactly once, and aborts some transactions. See ../README.md."""

import asyncio
import os
import random
import signal
import sys

client, bootstrap, source, target, name = sys.argv[1:]
GROUP = "copiers"


def aborts():
    return random.random() < 0.2


def confluent():
    from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": name})
    producer.init_transactions()
    settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    if os.environ.get("KAURI_PROTOCOL") == "consumer":
        settings |= {"group.protocol": "consumer"}
    else:
        settings |= {"session.timeout.ms": 6000, "heartbeat.interval.ms": 1000}
    consumer = Consumer({"bootstrap.servers": bootstrap} | settings)
    consumer.subscribe([source])
    while True:
        # The membership is that of the first record: after a rebalance among the others, the group refuses the offsets.
        first = consumer.poll(1)
        if first is None or first.error():
            continue
        records, member = [first], consumer.consumer_group_metadata()
        while len(records) < 500 and (record := consumer.poll(0)) is not None:
            records += [] if record.error() else [record]
        producer.begin_transaction()
        try:
            for record in records:
                producer.produce(target, record.value(), record.key())
            offsets = {record.partition(): record.offset() + 1 for record in records}
            producer.send_offsets_to_transaction([TopicPartition(source, *topic_partition) for topic_partition in offsets.items()], member)
            if not aborts():
                producer.commit_transaction()
                continue
            producer.flush()
        except KafkaException as exception:
            if not exception.args[0].txn_requires_abort():
                raise
        producer.abort_transaction()
        for topic_partition in consumer.committed(consumer.assignment()):
            consumer.seek(TopicPartition(source, topic_partition.partition, topic_partition.offset if topic_partition.offset >= 0 else OFFSET_BEGINNING))


def own_partitions():
    """These clients name no member in TxnOffsetCommit, so each transactional id keeps its partitions."""
    return range(int(name[-1]), 6, 2)


def kafka_python():
    from kafka import KafkaConsumer, KafkaProducer, OffsetAndMetadata, TopicPartition

    producer = KafkaProducer(bootstrap_servers=bootstrap.split(","), transactional_id=name)
    producer.init_transactions()
    settings = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    consumer = KafkaConsumer(bootstrap_servers=bootstrap.split(","), group_id=GROUP, **settings)
    consumer.assign([TopicPartition(source, partition) for partition in own_partitions()])
    while True:
        # kafka-python 3.0.12 drops a transactional request if the coordinator's port refuses the connection, and then waits for
        # the response for ever (Sender._maybe_send_pending_request). The process ends, and the test starts it again.
        signal.alarm(10)
        if batches := consumer.poll(1000):
            producer.begin_transaction()
            for records in batches.values():
                for record in records:
                    producer.send(target, record.value, record.key)
            offsets = {topic_partition: OffsetAndMetadata(records[-1].offset + 1, "", -1) for topic_partition, records in batches.items()}
            producer.send_offsets_to_transaction(offsets, GROUP)
            if aborts():
                producer.flush()
                producer.abort_transaction()
                for topic_partition, records in batches.items():
                    consumer.seek(topic_partition, records[0].offset)
            else:
                producer.commit_transaction()


async def aiokafka():
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

    settings = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, transactional_id=name) as producer:
        async with AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id=GROUP, **settings) as consumer:
            consumer.assign([TopicPartition(source, partition) for partition in own_partitions()])
            while True:
                if batches := await consumer.getmany(timeout_ms=1000):
                    await producer.begin_transaction()
                    sent = [await producer.send(target, it.value, it.key) for records in batches.values() for it in records]
                    await asyncio.gather(*sent)
                    await producer.send_offsets_to_transaction({topic_partition: records[-1].offset + 1 for topic_partition, records in batches.items()}, GROUP)
                    if aborts():
                        await producer.abort_transaction()
                        for topic_partition, records in batches.items():
                            consumer.seek(topic_partition, records[0].offset)
                    else:
                        await producer.commit_transaction()


{"confluent": confluent, "kafka-python": kafka_python, "aiokafka": lambda: asyncio.run(aiokafka())}[client]()
