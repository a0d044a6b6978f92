"""login.py confluent|kafka-python: logs in once for each line of standard input (tests/clients/README.md)."""

import contextlib
import io
import logging
import os
import sys
import time

BOOTSTRAP, CA = os.environ["KAURI_BOOTSTRAP"], os.environ["KAURI_CA"]


def confluent(mechanism, user, secret, topic, count, transactional_id=None):
    from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

    errors, values = [], []

    def on_error(error):
        # librdkafka reports a refused login, and tries again for ever.
        if error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL):
            errors.append(error)

    login = {"bootstrap.servers": BOOTSTRAP, "ssl.ca.location": CA, "error_cb": on_error, "log_level": 0}
    if mechanism == "TLS":
        login |= {"security.protocol": "SSL", "ssl.certificate.location": secret, "ssl.key.location": secret}
    elif mechanism == "OAUTHBEARER":
        login |= {"security.protocol": "SASL_SSL", "sasl.mechanism": mechanism, "oauth_cb": lambda _: (secret, time.time() + 600)}
    else:
        login |= {"security.protocol": "SASL_SSL", "sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": secret}
    producer = Producer(login | ({"transactional.id": transactional_id} if transactional_id else {}))
    with contextlib.closing(Consumer(login | {"group.id": topic, "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe([topic])
        if transactional_id:
            producer.init_transactions(30)
        sent = 0
        while len(values) < count:
            if sent < count:
                if transactional_id:
                    producer.begin_transaction()
                producer.produce(topic, str(sent), on_delivery=lambda error, _: error and errors.append(error))
                if transactional_id:
                    producer.commit_transaction(30)
                sent += 1
            time.sleep(0.1)
            producer.poll(0)
            for record in consumer.consume(100, 0.001):
                errors.append(record.error()) if record.error() else values.append(record.value().decode())
            if errors:
                raise KafkaException(errors[0])
        consumer.commit(asynchronous=False)
    return values


def kafka_python(mechanism, user, secret, topic, count):
    from kafka import KafkaConsumer, KafkaProducer

    login = {"bootstrap_servers": BOOTSTRAP.split(","), "ssl_cafile": CA, "bootstrap_timeout_ms": 5000}
    if mechanism == "TLS":
        login |= {"security_protocol": "SSL", "ssl_certfile": secret, "ssl_keyfile": secret}
    else:
        login |= {"security_protocol": "SASL_SSL", "sasl_mechanism": mechanism, "sasl_plain_username": user, "sasl_plain_password": secret}
    values, sent = [], 0
    with contextlib.closing(KafkaProducer(**login)) as producer:
        with contextlib.closing(KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **login)) as consumer:
            while len(values) < count:
                if sent < count:
                    producer.send(topic, str(sent).encode()).get(30)
                    sent += 1
                    time.sleep(0.1)
                for records in consumer.poll(10 if values else 1000).values():
                    values += [record.value.decode() for record in records]
            consumer.commit()
    return values


run = {"confluent": confluent, "kafka-python": kafka_python}[sys.argv[1]]
for line in sys.stdin:
    # kafka-python only logs a refused login, and raises a timeout at the end of its bootstrap.
    words, log = line.split(), io.StringIO()
    logging.basicConfig(stream=log, level=logging.ERROR, force=True)
    try:
        print("read", *run(*words[:4], int(words[4]), *words[5:]), flush=True)
    except Exception as error:
        print(f"error: {error!r}, log: {log.getvalue()[:300]!r}", flush=True)
