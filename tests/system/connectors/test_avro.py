"""Sources and sinks with a schema registry, beside Confluent's Python client and a streams application."""

import contextlib
import json
import random
import statistics

import confluent_kafka
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import SerializationContext

from harness import cpu_seconds, until
from harness.clusters import Kauri
from harness.programs import Program, passed
from harness.servers import Postgres, Registry
from tables import Orders, stop, until_equal, until_failed, until_same
from workers import Topics, Worker, documented, messages, metric


@pytest.fixture(scope="module")
def servers():
    with Kauri() as cluster, Registry(cluster) as registry, Postgres(fsync="off") as source, Postgres(fsync="off") as target:
        yield cluster, registry, source, target


@pytest.fixture
def worker(servers, request):
    with Worker(servers[0], "distributed", "--group", request.node.originalname) as worker:
        yield worker


def avro(registry, converter="io.confluent.connect.avro.AvroConverter"):
    return {f"{part}.converter{name}": value for part in ("key", "value") for name, value in [("", converter), (".schema.registry.url", registry.url)]}


def record(name, /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}


@pytest.mark.full
def test_sums_are_exact_through_a_migration_and_outages(servers, worker, directory):
    cluster, registry, source, target = servers
    rows, rng = 200_000, random.Random(1)

    def change(column="cents"):
        source.sql(f"INSERT INTO orders (customer, cents) SELECT n % 97, n FROM generate_series(1, {rows // 4}) n")
        source.sql(f"UPDATE orders SET customer = (customer + 1) % 97, {column} = id WHERE id % 9 = {rng.randrange(9)}")
        source.sql(f"DELETE FROM orders WHERE id % 31 = {rng.randrange(31)}")

    def until_exact(cents):
        sums = source.sql(f"SELECT customer, sum({cents}) FROM orders GROUP BY 1 ORDER BY 1")
        until_equal("the sums are exact", lambda: sums, lambda: target.sql("SELECT * FROM totals WHERE cents != 0 ORDER BY 1"), 300)

    source.sql("CREATE TABLE orders (id serial PRIMARY KEY, customer int, cents bigint)")
    target.sql("CREATE TABLE totals (id int PRIMARY KEY, cents bigint)")
    change()
    for topic in "shop.public.orders", "totals":
        cluster.kauri("topic create --partitions 6", topic)
    worker.create("orders", documented("shop", url=source.url, tables="public.orders", topic_prefix="shop") | avro(registry))
    tolerant = {"errors.tolerance": "all", "errors.deadletterqueue.topic.name": "dead"}
    sink = {name: value for name, value in documented("copy", url=target.url, topics="totals", table="totals").items() if "transforms" not in name}
    worker.create("totals", sink | avro(registry) | tolerant)
    application = Program("kauri-streams-tests", "totals", cluster.bootstrap, registry.url)
    until_exact("cents")

    # The source needs a new schema, and the application and the sink lose theirs.
    application.kill()
    registry.kill()
    change()
    source.sql("ALTER TABLE orders ADD fee int, ALTER id TYPE bigint")
    change("fee")
    until("the source says why it waits", lambda: "cannot reach the registry" in str(worker.tasks("orders")), 120)
    registry.start()
    until("the source has a new schema", lambda: registry.rest("GET", "/subjects/shop.public.orders-value/versions")[1] == [1, 2])
    cluster.kill(0)
    change("fee")
    cluster.start(0)
    stop(worker, "totals")
    newest = lambda: cluster.kauri("consume totals --last 1 --exit --read-committed --json")
    before = newest()
    until("the new records are written", lambda: '"fee"' in registry.kauri("consume shop.public.orders --last 500 --exit --read-committed"), 120)
    registry.kill()
    application = Program("kauri-streams-tests", "totals", cluster.bootstrap, registry.url)
    application.until_output("cannot reach the registry")
    registry.start()
    application.until("new sums", lambda: newest() != before, 120)
    registry.kill()
    worker.rest("PUT", "/connectors/totals/resume")
    until("the sink says why it waits", lambda: "cannot reach the registry" in str(worker.tasks("totals")))
    registry.start()
    until_exact("cents + coalesce(fee, 0)")
    assert cluster.kauri("consume dead --exit") == "" and not application.matches(r'"skipped":[1-9]')

    # Compaction would compare the bytes of keys.
    read, table, reader = AvroDeserializer(SchemaRegistryClient({"url": registry.url})), {}, Topics(cluster, "shop.public.orders")

    def replayed():
        while batch := reader.poll():
            table.update({(it.partition(), it.key()): it.value() for it in batch})
        changes = (read(value, SerializationContext("shop.public.orders", "value"))["after"] for value in table.values() if value)
        return sorted((row["id"], row["customer"], row["cents"], row.get("fee")) for row in changes if row)

    until_equal("Python reads the table", lambda: source.sql("SELECT * FROM orders ORDER BY id"), replayed, 300)


def test_every_type_is_copied_and_a_refused_schema_stops_the_source(servers, worker):
    _, registry, source, target = servers
    source.sql("CREATE SCHEMA typed")
    orders = Orders(source, "typed.orders")
    orders.change(100, "i")
    source.sql("""CREATE TABLE typed.names (id numeric(5, 2) PRIMARY KEY, "größe-1" numeric(3, 1), gr__e_1 date[], rough numeric(3, -2));
        INSERT INTO typed.names VALUES (1.25, 0.5, '{2020-02-29,NULL}', 12300)""")
    modes = {"array_handling_mode": "array", "decimal_handling_mode": "precise"}
    worker.create("typed", documented("shop", url=source.url, tables="typed.*", topic_prefix="my-db", **modes) | avro(registry))
    worker.create("copy", documented("copy", url=target.url, topics="", topics_regex=r"my-db\..*", table="${schema}.${table}") | avro(registry))
    orders.change(200)
    until_same(source, target, "SELECT * FROM typed.names")
    source.sql('ALTER TABLE typed.names ALTER "größe-1" TYPE numeric(9, 4); UPDATE typed.names SET "größe-1" = 1.2345')
    until_failed(worker, "typed", "a decimal of scale 1 would be read with the scale 4")
    registry.kauri("schema level my-db.typed.names-value none")
    until_same(source, target, "SELECT * FROM typed.names")
    assert worker.verify("typed", "copy", wait=30)[0] == 0
    source.sql("TRUNCATE typed.orders")
    until_same(source, target, "SELECT id FROM typed.orders")
    assert "gr_u00f6_u00dfe_u002d1" in registry.kauri("schema get my-db.typed.names-value")


def test_a_takeover_keeps_the_keys_and_subjects_of_debezium(servers, worker):
    cluster, registry, source, _ = servers
    topic, client, text, number = "old.public.items", SchemaRegistryClient({"url": registry.url}), ["null", "string"], ["null", "long"]
    origin = record("io.debezium.connector.postgresql.Source", **dict.fromkeys("version connector name db schema table".split(), "string"), ts_ms="long", snapshot=text, txId=number, lsn=number)
    envelope = record(f"{topic}.Envelope", before=["null", record("Value", a="int", b="string")], after=["null", "Value"], source=origin, op="string", ts_ms=number)
    assert registry.rest("POST", f"/subjects/{topic}-value/versions", {"schema": json.dumps(envelope)})[0] == 200
    write = AvroSerializer(client, json.dumps(record(f"{topic}.Key", b="string", a="int")))
    cluster.kauri("topic create --partitions 6", topic)
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "partitioner": "murmur2"})
    for a in range(50):
        producer.produce(topic, None, write({"a": a, "b": "x"}, SerializationContext(topic, "key")))
    assert producer.flush(60) == 0
    source.sql("CREATE TABLE items (a bigint, b text, PRIMARY KEY (b, a)); INSERT INTO items SELECT generate_series(0, 49), 'x'")
    worker.create("items", documented("shop", url=source.url, tables="public.items", topic_prefix="old") | avro(registry))
    assert len({(it.partition(), it.key()) for it in messages(cluster, topic, 100)}) == 50
    assert worker.rest("PATCH", "/connectors/items/config", {"key.converter": "string"})[0] == 200
    until("the source warns", lambda: source.sql("UPDATE items SET a = a WHERE a = 0") or "another format" in str(worker.tasks("items")))


def test_a_sink_reads_all_formats(servers, worker, directory):
    cluster, registry, _, target = servers
    micros, price = {"type": "long", "logicalType": "timestamp-micros"}, {"type": "bytes", "logicalType": "decimal", "precision": 30}
    properties = {"at": {"type": "integer", "title": "org.apache.kafka.connect.data.Timestamp"}, "large": {"type": "number", "title": "org.apache.kafka.connect.data.Decimal", "connect.parameters": {"scale": "0"}}}
    formats = {
        "avsc": (json.dumps(record("R", at=micros, large=price)), 1_500_000),
        "proto": ('syntax = "proto3"; import "google/protobuf/timestamp.proto"; message M { google.protobuf.Timestamp at = 1; uint64 large = 2; }', "1970-01-01T00:00:01.5Z"),
        "json": (json.dumps({"type": "object", "properties": properties}), 1500),
    }
    for ending, (schema, at) in formats.items():
        (file := directory / f"schema.{ending}").write_text(schema)
        registry.kauri(f"schema register as_{ending}-value", file)
        cluster.kauri(f"produce as_{ending}", stdin="malformed\n")
        registry.kauri(f"produce as_{ending} --schema", stdin=json.dumps({"at": at, "large": 2**64 - 1}))
    sink = {"connector.class": "sql-sink", "url": target.url, "password": "${env:CONNECT_PASSWORD}", "topics.regex": "as_.*", "auto.create": "true", "insert.mode": "insert"}
    tolerant = {"errors.tolerance": "all", "errors.deadletterqueue.topic.name": "malformed"}
    worker.create("formats", sink | tolerant | avro(registry, "io.confluent.connect.protobuf.ProtobufConverter"))
    until("the rows are written", lambda: metric(worker, "records_total", "formats") == 3)
    assert [it.value() for it in messages(cluster, "malformed", 3)] == [b"malformed"] * 3
    for ending in formats:
        assert target.sql(f"SELECT extract(epoch FROM at), large FROM as_{ending}") == [(1.5, 2**64 - 1)]


@pytest.mark.full
def test_avro_is_smaller_than_json_with_a_schema_and_costs_no_more(servers):
    cluster, registry, source, _ = servers
    rows, costs = 200_000, {"json": [], "avro": []}
    with contextlib.ExitStack() as stack:
        workers = {name: stack.enter_context(Worker(cluster, "distributed", "--group", f"cost-{name}")) for name in costs}
        for name, worker in workers.items():
            source.sql(f"CREATE TABLE cost_{name} (id bigserial PRIMARY KEY, customer int, price numeric(9, 2), note text, at timestamp)")
            worker.create(name, documented("shop", url=source.url, tables=f"public.cost_{name}", topic_prefix="db") | (avro(registry) if name == "avro" else {}))
            until("the end of the snapshot", lambda: worker.has_read_snapshots(name))
        for round in range(1, 6):
            for name, worker in workers.items():
                used = lambda: (worker.cpu_seconds(), sum(cpu_seconds(node["pid"]) for node in cluster.nodes))
                before = used()
                source.sql(f"INSERT INTO cost_{name} (customer, price, note, at) SELECT n, n / 100.0, md5(n::text), now() FROM generate_series(1, {rows}) n")
                until("the changes are written", lambda: metric(worker, "records_total", name) == round * rows, 300)
                costs[name].append([(after - earlier) / rows * 1e6 for after, earlier in zip(used(), before)])
    sizes = {name: len((it := messages(cluster, f"db.public.cost_{name}", 1)[0]).key() + it.value()) for name in costs}
    medians = {name: [statistics.median(column) for column in zip(*all)] for name, all in costs.items()}
    passed(f"bytes of a record: {sizes}; its microseconds in the worker and in the nodes: {medians}")
    assert sizes["avro"] <= sizes["json"] / 5 and medians["avro"][0] <= medians["json"][0]
