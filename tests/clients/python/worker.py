"""A member of a share group with confluent-kafka; see ../README.md."""

import os
import signal
import sys
import threading

from confluent_kafka import AcknowledgeType, ShareConsumer

BOOTSTRAP, TOPIC, GROUP = (os.environ[name] for name in ("KAURI_BOOTSTRAP", "KAURI_TOPIC", "KAURI_GROUP"))
stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())


def report(word, records):
    sys.stdout.write("".join(f"{word} {it.partition()} {it.offset()}\n" for it in records))
    sys.stdout.flush()


# At a higher log level the client logs every connection that a killed node closes.
config = {"bootstrap.servers": BOOTSTRAP, "group.id": GROUP, "share.acknowledgement.mode": "explicit", "log_level": 2}
with ShareConsumer(config) as consumer:
    consumer.subscribe([TOPIC])
    while not stopping.is_set():
        records = [it for it in consumer.poll(0.2) if it.error() is None]
        report("got", records)
        for record in records:
            consumer.acknowledge(record, AcknowledgeType.ACCEPT if record.offset() % 100 else AcknowledgeType.REJECT)
        confirmed = {assigned.partition for assigned, error in consumer.commit_sync().items() if error is None}
        report("accepted", (it for it in records if it.partition() in confirmed and it.offset() % 100))
