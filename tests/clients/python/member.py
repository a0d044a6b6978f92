"""A member of a group with confluent-kafka or kafka-python, whichever the command line names; see ../README.md."""

import os
import signal
import sys

BOOTSTRAP, TOPIC, GROUP = (os.environ[name] for name in ("KAURI_BOOTSTRAP", "KAURI_TOPIC", "KAURI_GROUP"))
stopping = False


def stop(*_):
    global stopping
    stopping = True


def processed(records):
    # Print the records before the next poll, which may commit them.
    sys.stdout.write("".join(f"{partition} {offset}\n" for partition, offset in records))
    sys.stdout.flush()


def confluent():
    from confluent_kafka import Consumer

    config = {
        "bootstrap.servers": BOOTSTRAP,
        "group.id": GROUP,
        "auto.offset.reset": "earliest",
        "client.rack": os.environ.get("KAURI_CLIENT_RACK", ""),
        # A partition that was added is found at the next refresh, after 5 minutes by default.
        "topic.metadata.refresh.interval.ms": 30000,
        # Otherwise the client logs every connection that a killed node closes.
        "log_level": 2,
    }
    protocol = os.environ.get("KAURI_PROTOCOL")
    consumer = Consumer(config | ({"group.protocol": protocol} if protocol else {"session.timeout.ms": 6000}))
    consumer.subscribe([TOPIC], on_lost=lambda _, partitions: partitions and print("lost", flush=True))
    while not stopping:
        messages = consumer.consume(100, timeout=0.2)
        processed((message.partition(), message.offset()) for message in messages if message.error() is None)
    consumer.close()


def kafka_python():
    from kafka import KafkaConsumer

    consumer = KafkaConsumer(
        TOPIC,
        bootstrap_servers=BOOTSTRAP.split(","),
        group_id=GROUP,
        auto_offset_reset="earliest",
        session_timeout_ms=6000,
        heartbeat_interval_ms=2000,
    )
    while not stopping:
        batches = consumer.poll(timeout_ms=200)
        processed((message.partition, message.offset) for messages in batches.values() for message in messages)
    consumer.close()


signal.signal(signal.SIGTERM, stop)
{"confluent": confluent, "kafka-python": kafka_python}[sys.argv[1]]()
