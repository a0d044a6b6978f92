"""A producer of librdkafka that prints each record and its delivery report; see ../README.md."""

import os
import sys
import threading
import time

from confluent_kafka import KafkaException, Producer

NAME = os.environ["KAURI_SENDER"]
producer = Producer({
    "bootstrap.servers": os.environ["KAURI_BOOTSTRAP"],
    "enable.idempotence": True,
    "linger.ms": 0,
    "socket.timeout.ms": 10_000,
    "message.timeout.ms": 60_000,
    "log_level": 2,
})
# How many partitions to write to, by topic.
wanted = {}
output = threading.Lock()
number = 0


def report(*words):
    with output:
        print(*words, flush=True)


def send(topic, partition):
    global number
    with output:
        number += 1
        own = number
        print("sent", own, topic, partition, flush=True)

    def on_delivery(error, message):
        report("delivered", own, message.offset()) if error is None else report("failed", own, error.name())

    try:
        producer.produce(topic, f"{NAME} {own}", partition=partition, on_delivery=on_delivery)
    except KafkaException as error:
        report("failed", own, error.args[0].name())


def is_known(topic, partition):
    try:
        return partition in producer.list_topics(topic, 5).topics[topic].partitions
    except KafkaException:
        return False


def write(topic, partition):
    # This client refuses records for partitions that are not in its metadata.
    while wanted[topic] > partition and not is_known(topic, partition):
        time.sleep(0.005)
    while wanted[topic] > partition:
        for _ in range(8):
            send(topic, partition)
            time.sleep(0.001)
        time.sleep(0.4)


def poll():
    while not ended.is_set():
        producer.poll(0.1)


ended = threading.Event()
poller = threading.Thread(target=poll)
poller.start()
threads = {}
for line in sys.stdin:
    topic, count = line.split()
    wanted[topic] = int(count)
    report("told", topic, count)
    for partition in range(int(count)):
        if (topic, partition) not in threads:
            threads[topic, partition] = threading.Thread(target=write, args=(topic, partition))
            threads[topic, partition].start()
wanted = dict.fromkeys(wanted, 0)
for thread in threads.values():
    thread.join()
ended.set()
poller.join()
producer.flush()
