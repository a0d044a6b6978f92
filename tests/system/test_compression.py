"""`compression.type` of a topic, with librdkafka as the producer and Java as the consumer."""

import json
import struct

import confluent_kafka

from harness import wire
from harness.clusters import Kauri
from harness.programs import java, run

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


def fetched_codecs(cluster, topic):
    """The codec numbers of a topic's batches other than markers, from a Fetch of version 4."""
    leader = json.loads(cluster.kauri(f"topic describe {topic} --json"))[0]["partitions"][0]["leader"]
    partition = struct.pack(">iqi", 0, 0, 1 << 26)
    request = struct.pack(">iiiib", -1, 0, 0, 1 << 26, 0) + wire.array([wire.string(topic) + wire.array([partition])])
    with wire.Connection(cluster.address(leader - 1)) as connection:
        response = connection.request(1, 4, request)
    # The batches are the last field, and follow their length.
    at = next(at for at in range(4, 200) if int.from_bytes(response[at - 4 : at], "big") == len(response) - at)
    codecs = set()
    while at < len(response):
        length, attributes = struct.unpack_from(">8xi9xh", response, at)
        codecs |= set() if attributes & 0x20 else {attributes & 7}
        at += 12 + length
    return codecs


def test_java_reads_what_the_leader_has_converted(full):
    records = 20_000 if full else 500
    with Kauri() as cluster:
        expected = {}
        for stored in CODECS:
            cluster.kauri(f"topic create as-{stored} --config compression.type={stored.replace('none', 'uncompressed')}")
        for sent in CODECS:
            settings = {"bootstrap.servers": cluster.bootstrap, "compression.type": sent, "transactional.id": sent, "batch.size": 200_000, "log_level": 2}
            producer = confluent_kafka.Producer(settings)
            producer.init_transactions(60)
            for is_committed in [False, True]:
                producer.begin_transaction()
                for stored in CODECS:
                    values = [f"{stored} {sent} {is_committed} {number} " + "order " * (number % 50) + "." for number in range(records)]
                    for value in values:
                        producer.produce(f"as-{stored}", value)
                    assert producer.flush(60) == 0
                    expected.setdefault(stored, []).extend(values if is_committed else [])
                producer.commit_transaction(60) if is_committed else producer.abort_transaction(60)
        consumer = java("jars", "org.apache.kafka.tools.consumer.ConsoleConsumer", "--bootstrap-server", cluster.bootstrap)
        options = ["--include", "as-.*", "--from-beginning", "--isolation-level", "read_committed", "--max-messages", 25 * records]
        lines = run(*consumer, *options).splitlines()
        for code, stored in enumerate(CODECS):
            assert [line for line in lines if line.startswith(stored)] == expected[stored], stored
            assert fetched_codecs(cluster, f"as-{stored}") == {code}, stored
