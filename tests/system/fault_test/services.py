"""services.py NAME [ARGUMENT] runs one of the services that the tests give to `kauri fault-test`."""

import json
import os
import signal
import socket
import sqlite3
import struct
import sys
import time

from confluent_kafka import Consumer, Producer, ShareConsumer, TopicPartition

CLUSTER = {"bootstrap.servers": os.environ["KAURI_BOOTSTRAP"], "metadata.recovery.strategy": "none"}
GROUP = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False, "heartbeat.interval.ms": 500}
INSTANCE = int(os.environ["KAURI_INSTANCE"])
producer = Producer(CLUSTER | {"enable.idempotence": True})


def orders(config=None, topic="orders", partitions=()):
    """Yields the value of each order, with a function that commits it."""
    consumer = Consumer(CLUSTER | GROUP | (config or {}))
    if partitions:
        consumer.assign([TopicPartition(topic, partition) for partition in partitions])
    else:
        consumer.subscribe([topic])
    while True:
        order = consumer.poll(1)
        if order is not None and not order.error():
            yield order.value(), lambda: consumer.commit(order, asynchronous=False)


def write(value, topic="invoices"):
    producer.produce(topic, value)
    producer.flush()


def no_transaction(**source):
    for order, commit in orders(**source):
        write(order)
        commit()


def static_member():
    no_transaction(config={"group.instance.id": f"billing-{INSTANCE}"})


def manual_assignment():
    no_transaction(partitions=[INSTANCE - 1, INSTANCE + 1])


def two_stages():
    if INSTANCE == 1:
        no_transaction(config={"group.id": "second"}, topic="priced")
    for order, commit in orders():
        write(order, "priced")
        commit()


def commit_first():
    for order, commit in orders():
        commit()
        write(order)


def no_flush():
    for order, commit in orders():
        producer.produce("invoices", order)
        commit()


def auto_commit():
    for order, _ in orders({"enable.auto.commit": True}):
        write(order)


def offsets_outside():
    transactions = Producer(CLUSTER | {"transactional.id": f"billing-{INSTANCE}"})
    transactions.init_transactions()
    for order, commit in orders():
        transactions.begin_transaction()
        transactions.produce("invoices", order)
        transactions.commit_transaction()
        commit()


def no_idempotence():
    global producer
    producer = Producer(CLUSTER)
    no_transaction()


def stale_lock():
    """Never works again after a kill."""
    os.mkdir(f"{os.environ['KAURI_DIRECTORY']}/lock-{INSTANCE}")
    no_transaction()


def queue():
    consumer = ShareConsumer({"bootstrap.servers": CLUSTER["bootstrap.servers"], "group.id": "billing"})
    consumer.subscribe(["orders"])
    while True:
        for order in consumer.poll(0.2):
            if order.error() is None:
                write(order.value())


def charge(database):
    for order, commit in orders():
        with sqlite3.connect(database, timeout=60) as connection:
            connection.execute("INSERT OR IGNORE INTO charges VALUES (?)", [json.loads(order)["id"]])
        commit()


def out_of_order():
    """Commits the highest order whose invoice is stored, although an earlier one may not be."""
    consumer, highest = Consumer(CLUSTER | GROUP), {}
    consumer.subscribe(["orders"])

    def commit(order):
        if order.offset() > highest.get(order.partition(), -1):
            highest[order.partition()] = order.offset()
            consumer.commit(order, asynchronous=False)

    while True:
        producer.poll(0)
        if (order := consumer.poll(0.05)) is not None and not order.error():
            producer.produce("invoices", order.value(), order.value(), on_delivery=lambda error, _, order=order: error or commit(order))


def buffered(file):
    """Commits automatically, and stores its orders only when no more have come for half a second."""
    consumer, waiting = Consumer(CLUSTER | GROUP | {"enable.auto.commit": True, "auto.commit.interval.ms": 1000}), []
    consumer.subscribe(["orders"])
    while True:
        if (order := consumer.poll(0.5)) is None:
            with open(file, "ab") as stored:
                stored.write(b"".join(waiting))
            waiting.clear()
        elif not order.error():
            waiting.append(order.value() + b"\n")


def with_table():
    """Reads all prices in a group that never commits."""
    prices = orders({"group.id": f"prices-{os.getpid()}"}, "prices")
    next(prices)
    no_transaction()


def with_changelog():
    """Its group is also assigned a topic that it writes, and never commits."""
    consumer = Consumer(CLUSTER | GROUP)
    consumer.subscribe(["orders", "changelog"])
    while True:
        if (order := consumer.poll(1)) is not None and not order.error() and order.topic() == "orders":
            write(order.value(), "changelog")
            write(order.value())
            consumer.commit(order, asynchronous=False)


def no_commits():
    for order, _ in orders(partitions=[INSTANCE - 1, INSTANCE + 1]):
        write(order)


def rare_commits():
    for order, _ in orders({"enable.auto.commit": True, "auto.commit.interval.ms": 16_000}, partitions=[INSTANCE - 1, INSTANCE + 1]):
        write(order)


def hasty_shutdown(seconds=0):
    """Writes a batch when no more orders come. After SIGTERM it commits the batch, and does not write it."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    consumer = Consumer(CLUSTER | GROUP)
    consumer.subscribe(["orders"])
    batch = []
    try:
        while True:
            order = consumer.poll(0.7)
            if order is None and batch:
                while batch:
                    write(batch.pop())
                consumer.commit(asynchronous=False)
            elif order is not None and not order.error():
                batch.append(order.value())
    finally:
        time.sleep(float(seconds))
        consumer.commit(asynchronous=False)


def repeat_and_hang():
    """After a restart it writes its last order again, and hangs."""
    path = f"{os.environ['KAURI_DIRECTORY']}/last"
    if os.path.exists(path):
        with open(path, "rb") as last:
            write(last.read())
        signal.pause()
    for order, commit in orders():
        with open(path, "wb") as last:
            last.write(order)
        write(order)
        commit()


def avro(url):
    # These take a second to import.
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
    from confluent_kafka.serialization import SerializationContext

    registry = SchemaRegistryClient({"url": url})
    fields = [{"name": "id", "type": "long"}, {"name": "time", "type": "double"}]
    encode = AvroSerializer(registry, json.dumps({"type": "record", "name": "Invoice", "fields": fields}))
    decode = AvroDeserializer(registry)
    for order, commit in orders():
        invoice = decode(order, SerializationContext("orders", "value")) | {"time": time.time()}
        write(encode(invoice, SerializationContext("invoices", "value")))
        commit()


def old_request():
    """Sends CreateTopics in version 1, which Kafka 4 has dropped."""
    host, port = CLUSTER["bootstrap.servers"].split(",")[0].split(":")
    request = struct.pack(">hhihii?", 19, 1, 0, -1, 0, 1000, False)
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        assert connection.recv(4)


def job():
    """Writes a record that differs in each run, and exits."""
    write(json.dumps({"id": 1, "time": time.time()}))


globals()[sys.argv[1]](*sys.argv[2:])
