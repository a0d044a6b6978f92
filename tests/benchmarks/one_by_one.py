"""one_by_one.py BOOTSTRAP TOPIC COUNT PAUSE: sends records of 1 KiB with librdkafka, each PAUSE seconds after the last was acknowledged.

Prints their sorted latencies in milliseconds as JSON.
"""

import json
import sys
import time

from confluent_kafka import Producer

bootstrap, topic, count, pause = sys.argv[1:]
producer = Producer({"bootstrap.servers": bootstrap, "linger.ms": 0, "socket.nagle.disable": True, "enable.idempotence": True})
latencies, results = [], []
for _ in range(1 + int(count)):
    time.sleep(float(pause))
    began = time.perf_counter()
    producer.produce(topic, bytes(1024), partition=0, on_delivery=lambda error, _: results.append(error))
    while not results:
        producer.poll(1)
    latencies.append((time.perf_counter() - began) * 1e3)
    if error := results.pop():
        sys.exit(str(error))
# The first record also connects.
print(json.dumps(sorted(latencies[1:])))
