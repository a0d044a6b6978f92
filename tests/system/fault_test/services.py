"""services.py NAME [ARGUMENT] runs one of the services that the tests give to `kauri fault-test`."""

import json
import os
import sqlite3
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


def job():
    """Writes a record that differs in each run, and exits."""
    write(json.dumps({"id": 1, "time": time.time()}))


globals()[sys.argv[1]](*sys.argv[2:])
