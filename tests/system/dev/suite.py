"""A user's test suite, which test_packages.py runs with the `kauri` of the wheel."""

import os
import subprocess

from confluent_kafka import Consumer, Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient


def test_a_group_reads_on_after_its_leader_is_killed():
    cluster = {"bootstrap.servers": os.environ["KAURI_BOOTSTRAP"]}
    producer = Producer(cluster | {"enable.idempotence": True})
    producer.produce("orders", "one", partition=0)
    assert producer.flush(60) == 0
    consumer = Consumer(cluster | {"group.id": "billing", "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    assert consumer.poll(60).value() == b"one"
    consumer.commit(asynchronous=False)
    subprocess.run("kauri fault kill-node --topic orders".split(), check=True)
    producer.produce("orders", "two", partition=0)
    assert consumer.poll(60).value() == b"two"


def test_a_schema_is_registered():
    registry = SchemaRegistryClient({"url": os.environ["KAURI_REGISTRY"]})
    assert registry.register_schema("orders-value", Schema('"string"', "AVRO")) == 1
