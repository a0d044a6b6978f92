"""Kafka 3.5 with the protocol of 2.7: old message formats, no topic ids, and certificates as old guides make them."""

import contextlib
import os

import confluent_kafka
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

import logs
from harness import PASSWORD, free_port, until
from harness.clusters import Commands
from harness.mirror import Mirror, MirrorKauri
from harness.programs import WORK, Program, java, passed, run, secret

CODECS = "none", "gzip", "snappy", "lz4"
FORMAT_0, FORMAT_1, FORMAT_2 = "0.9.0", "0.10.2", "2.7"
TOPICS = {"created": {}, "appended": {"message.timestamp.type": "LogAppendTime"}, "compacted": {}}
STORES = f"""
openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -subj /CN=authority
openssl req -newkey rsa:2048 -nodes -keyout own.key -subj /CN=localhost | openssl x509 -req -CA ca.pem -CAkey ca.key -out own.pem
openssl pkcs12 -export -in own.pem -inkey own.key -certfile ca.pem -out key.p12 -passout pass:{PASSWORD}
keytool -importkeystore -srckeystore key.p12 -destkeystore key.jks -deststoretype JKS -srcstorepass {PASSWORD} -deststorepass {PASSWORD}
keytool -importcert -noprompt -file ca.pem -keystore trust.jks -storetype JKS -storepass {PASSWORD}
keytool -importcert -noprompt -file ca.pem -keystore trust.p12 -storepass {PASSWORD}
"""


def properties(name, values):
    return secret(f"{name}.properties", "".join(f"{key}={value}\n" for key, value in values.items()))


def stores(extension):
    locations = {f"ssl.{kind}store.location": WORK / f"{kind}.{extension}" for kind in ("key", "trust")}
    return locations | {"ssl.keystore.password": PASSWORD, "ssl.truststore.password": PASSWORD}


class OldKafka(Commands):
    def __init__(self):
        self.bootstrap, self.tls_port, keeper = f"127.0.0.1:{free_port()}", free_port(), free_port()
        run("bash", "-ec", STORES)
        settings = {"dataDir": WORK / "keeper", "clientPort": keeper, "clientPortAddress": "127.0.0.1", "admin.enableServer": "false"}
        Program(*java("old-kafka", "org.apache.zookeeper.server.ZooKeeperServerMain", properties("keeper", settings)))
        settings = stores("jks") | {
            "zookeeper.connect": f"127.0.0.1:{keeper}",
            "zookeeper.session.timeout.ms": 60_000,
            "listeners": f"PLAINTEXT://{self.bootstrap},SSL://localhost:{self.tls_port}",
            "ssl.client.auth": "required",
            "inter.broker.protocol.version": "2.7",
            "log.dirs": WORK / "kafka",
            "log.cleaner.backoff.ms": 200,
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "group.initial.rebalance.delay.ms": 0,
        }
        self.client = AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})
        Program(*java("old-kafka", "kafka.Kafka", properties("kafka", settings))).until("Kafka responds", self.brokers, 180)

    def brokers(self):
        with contextlib.suppress(confluent_kafka.KafkaException):
            return self.client.list_topics(timeout=2).brokers

    def configure(self, topic, values):
        for result in self.client.alter_configs([ConfigResource("topic", topic, values)]).values():
            result.result()

    def write(self, topic, codec, keys):
        """Without headers, which the old formats lack."""
        client = logs.producer(self, compression_type=codec)
        client.list_topics(topic, 30)
        for key in keys:
            client.produce(topic, None if key == "deleted" else f"{key}-" * 20, key, 0)
        assert client.flush(60) == 0

    def last_magic(self, topic):
        request = {"Topics": [logs.fetch_topic(topic, 0, logs.offset(self, topic, 0, logs.LATEST) - 1)]}
        return logs.at_leader(self, topic, 0, lambda it: it.call("Fetch", 12, **request).Responses[0].Partitions[0]).Records[16]


def fill(source, topic):
    source.client.create_topics([NewTopic(topic, 1, config={"message.format.version": FORMAT_0})])[topic].result()
    for magic, version in enumerate([FORMAT_0, FORMAT_1, FORMAT_2]):
        source.configure(topic, TOPICS[topic] | {"message.format.version": version})
        until(f"{topic} has format {magic}", lambda: source.write(topic, "none", ["probe"]) or source.last_magic(topic) == magic)
        for codec in CODECS:
            source.write(topic, codec, ["first", f"{magic}{codec}", "deleted", f"{codec}{magic}", "last"])


def records(cluster, topic):
    """librdkafka has several forms of "no timestamp"."""
    return [(offset, key, value, time[1] > 0 and time) for _, offset, key, value, time, _ in logs.records(cluster, topic, 1)]


def test_an_old_cluster_is_read_and_copied():
    source = OldKafka()
    for topic in TOPICS:
        fill(source, topic)
    with MirrorKauri(1) as destination:
        mirror = Mirror(source, destination)
        running = mirror.start()
        mirror.catch_up()
        running.until_output("no ids")
        for topic in TOPICS:
            assert records(destination, topic) == records(source, topic), topic
        running.kill()
        source.configure("compacted", {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"})
        is_compacted = lambda: [it[1] for it in records(source, "compacted")].count(b"first") == 1  # noqa: E731
        until("Kafka thins its wrappers", lambda: source.write("compacted", "none", ["probe"]) or is_compacted())
        source.configure("compacted", {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "1"})
        mirror.do("verify", prints="equal: 3 partitions")
        passed("a mirror has the records of all formats and codecs, and verify allows for compaction")

        for host, extension, algorithm, code in ("localhost", "jks", "https", 0), ("127.0.0.1", "p12", "https", 1), ("127.0.0.1", "p12", "", 0):
            file = properties("client", stores(extension) | {"security.protocol": "SSL", "ssl.endpoint.identification.algorithm": algorithm})
            words = f"mirror status --from {host}:{source.tls_port} --from-config {file}"
            destination.kauri(words, code=code, prints="does not name the host" if code else "created")
        listing = f"kauri topic list --bootstrap localhost:{source.tls_port} --ca ca.pem --certificate own.pem --certificate-key own.key".split()
        run(*listing, code=1, prints="--tls-verify")
        run(*listing, "--tls-verify", "compatible", prints="created")
        passed("Java's stores and certificates work")

    source.kauri("backup create", WORK / "copies")
    source.kauri("backup create", WORK / "copies", prints="no ids.*--full")
    with MirrorKauri(1) as restored:
        restored.kauri("restore", WORK / "copies")
        for topic in TOPICS:
            # Either side may still compact the probes.
            copied, expected = ([it for it in records(cluster, topic) if it[1] != b"probe"] for cluster in (restored, source))
            assert copied == expected, topic
    for flags, first in ("--offset 9", 9), ("--offset earliest --group readers", 0):
        values = [value.decode() for offset, _, value, _ in records(source, "created") if value and offset >= first]
        assert source.kauri(f"consume created --exit {flags} --format '%s '").split() == values
    passed("a restore and the SDK's consumer have the same records")

    worker = Program("kauri-connect", "distributed", "--group", "connect", "--listen", "127.0.0.1:0", KAURI_SDK_BOOTSTRAP=source.bootstrap)
    worker.wait(1, "Kauri Connect need.*Kafka 4.0")
    assert "connect" not in source.kauri("topic list")
    run(os.environ["STREAMS"], source.bootstrap, code=1, prints="Kauri Streams need.*Kafka 4.0")
