"""Every kind of change reaches every sink and the outbox router, and each ends with the right result.

Each kind has a table of its own in PostgreSQL. A copy must equal the table. So must an archive, when its records are
replayed. The outbox must publish exactly the inserts.
"""

import contextlib
import hashlib
import json
import types

import confluent_kafka
import pytest

from harness import until
from harness.servers import Minio, MySql, OpenSearch, Postgres, http
from tables import restart_without_offsets, stop, until_equal, until_failed, until_healthy, until_warned
from workers import Receiver, Worker, documented, messages, stored

pytestmark = pytest.mark.full

# PostgreSQL cannot compress it, so it is stored outside of its row.
LARGE = "".join(hashlib.md5(bytes([n])).hexdigest() for n in range(256))
UNAVAILABLE = "__debezium_unavailable_value"
SNAPSHOT = list(range(1, 10))
# The statements of each kind, and the ids that they insert. Each table has the rows of SNAPSHOT before.
KINDS = {
    "snapshot": ("SELECT", []),
    "inserted": ("INSERT INTO {0} VALUES (10), (11)", [10, 11]),
    "updated": ("UPDATE {0} SET n = 1, body = 'a'; UPDATE {0} SET n = 2, body = NULL WHERE id > 4", []),
    "deleted": ("DELETE FROM {0} WHERE id > 1", []),
    "rekeyed": ("UPDATE {0} SET id = 20 WHERE id = 1", [20]),
    "truncated": ("TRUNCATE {0}; INSERT INTO {0} VALUES (2), (30); TRUNCATE {0}; INSERT INTO {0} VALUES (3), (31)", [2, 30, 3, 31]),
    "unavailable": ("UPDATE {0} SET n = 1 WHERE id = 1", []),
    "superseded": ("UPDATE {0} SET id = 40 WHERE id = 1; DELETE FROM {0} WHERE id = 40", []),
    "literal": (f"INSERT INTO {{0}} VALUES (50, 0, '{UNAVAILABLE}')", [50]),
}
SCHEMAS = {"key.converter.schemas.enable": "true", "value.converter.schemas.enable": "true"}
UNWRAP = {"transforms": "row", "transforms.row.type": "ExtractNewRecordState"}
SINKS = ["postgres", "mysql", "search", "parquet", "json", "http"]


@pytest.fixture(scope="module")
def site(cluster):
    with contextlib.ExitStack() as stack:
        servers = {"postgres": Postgres(), "mysql": MySql("8.4"), "search": OpenSearch(), "bucket": Minio(), "worker": Worker(cluster, "distributed", "--group", "changes")}
        site = types.SimpleNamespace(**{name: stack.enter_context(it) for name, it in servers.items()}, hooks={})
        database, worker = site.postgres, site.worker
        http("PUT", f"{site.search.url}/_index_template/kinds", {"index_patterns": ["*.kinds.*"], "template": {"settings": {"gc_deletes": "1s"}}})
        database.sql("CREATE SCHEMA kinds")
        for kind in KINDS:
            database.sql(f"CREATE TABLE kinds.{kind} (id int PRIMARY KEY, n int DEFAULT 0, body text, kind text DEFAULT '{kind}')")
            database.sql(f"INSERT INTO kinds.{kind} SELECT unnest(%s), 0, %s", [SNAPSHOT, LARGE])
        source = documented("shop", url=database.url, tables="kinds.*", unchanged_values="placeholder", topic_creation_default_partitions=3)
        router = {"type": "EventRouter", "route.by.field": "kind", "table.field.event.key": "kind", "table.field.event.payload": "id", "snapshot.rows": "publish"}
        sources = {"events": {}, "rows": UNWRAP, "outbox": {"transforms": "out"} | {f"transforms.out.{name}": it for name, it in router.items()}}
        for name, transforms in sources.items():
            worker.create(name, source | {"topic.prefix": name} | transforms)
            until("the end of the snapshots", lambda: worker.has_read_snapshots(name))
        for form in "events", "rows":
            site.hooks[form] = Receiver()
            bucket = documented("lake", endpoint=site.bucket.url, linger_ms=100)
            sinks = {
                "postgres": documented("copy", url=database.url, table=form + "_${table}"),
                "mysql": documented("copy", url=site.mysql.url, table=form + "_${table}"),
                "search": {"connector.class": "elasticsearch-sink", "url": site.search.url, "truncate.enabled": "true"},
                # Each record is an object, so some have only a tombstone or a truncation.
                "parquet": bucket | {"url": "s3://lake/parquet", "batch.size": 1},
                "json": bucket | {"url": "s3://lake/json", "format": "json"},
                "http": documented("hook", url=site.hooks[form].url, body="record", value_converter="json"),
            }
            for name, config in sinks.items():
                worker.create(f"{form}-{name}", config | SCHEMAS | {"topics": "", "topics.regex": rf"{form}\..*", "tasks.max": 2})
        for kind, (statements, _) in KINDS.items():
            database.sql(statements.format(f"kinds.{kind}"))
        yield site


def cells(row):
    return row["id"], row["n"], row["body"]


def replay(records, kind):
    """The table that an archive's records describe. Each partition has its own keys, and its own truncations."""
    partitions = {}
    for record in records:
        rows, value = partitions.setdefault(record["partition"], {}), record["value"]
        row = value.get("after", value) if value else None
        if record["key"] in (None, "__truncate"):
            rows.clear()
        elif row is None:
            rows.pop(record["key"]["id"], None)
        elif row["body"] == UNAVAILABLE and kind == "unavailable":
            rows[row["id"]] |= {"n": row["n"]}
        else:
            rows[row["id"]] = row
    return [cells(row) for rows in partitions.values() for row in rows.values()]


def result(cluster, site, form, sink, kind):
    topic = f"{form}.kinds.{kind}"
    if sink in ("postgres", "mysql"):
        database = getattr(site, sink)
        exists = database.sql("SELECT 1 FROM information_schema.tables WHERE table_name = %s", [f"{form}_{kind}"])
        return exists and database.sql(f"SELECT id, n, body FROM {form}_{kind}")
    if sink == "search":
        rows = [document.get("after", document) for document in site.search.documents(topic).values()]
        return [cells(row) for row in rows if row]
    if sink == "http":
        # A request has no key, so that comes from the topic.
        bodies, records = dict(site.hooks[form].requests), []
        for it in messages(cluster, topic, len(SNAPSHOT)):
            if (body := bodies.get(f"{topic}-{it.partition()}-{it.offset()}")) is not None:
                records.append({"partition": it.partition(), "key": json.loads(it.key())["payload"], "value": json.loads(body or "null")})
        return replay(records, kind)
    return replay(stored(site.bucket, f"{sink}/{topic}"), kind)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("sink", SINKS)
@pytest.mark.parametrize("form", ["events", "rows"])
def test_a_sink_ends_with_the_table(cluster, site, form, sink, kind):
    expected = site.postgres.sql(f"SELECT id, n, body FROM kinds.{kind} ORDER BY id")
    if (sink, kind) == ("search", "unavailable"):
        # A document is replaced whole, so the sink stops and keeps the old one.
        until_failed(site.worker, f"{form}-search", "unchanged.values=reread")
        expected = [(id, 0, LARGE) for id in SNAPSHOT]
    until_equal("the sink has the table", lambda: expected, lambda: sorted(result(cluster, site, form, sink, kind)))
    if sink != "search":
        until_healthy(site.worker, f"{form}-{sink}")


@pytest.mark.parametrize("kind", KINDS)
def test_the_outbox_publishes_the_inserts(cluster, site, kind):
    expected = SNAPSHOT + KINDS[kind][1]
    assert [json.loads(it.value())["payload"] for it in messages(cluster, f"outbox.event.{kind}", len(expected))] == expected


@pytest.mark.parametrize("form", ["events", "rows"])
def test_parquet_objects_are_one_table_also_after_a_restart(site, form):
    import pyarrow.dataset

    for kind, statement in ("deleted", "DELETE FROM"), ("truncated", "TRUNCATE"):
        prefix = f"parquet/{form}.kinds.{kind}"
        site.postgres.sql(f"INSERT INTO kinds.{kind} VALUES (60)")
        until("the row", lambda: (60, 0, None) in replay(stored(site.bucket, prefix), kind))
        stop(site.worker, f"{form}-parquet")
        site.worker.rest("PUT", f"/connectors/{form}-parquet/resume")
        site.postgres.sql(f"{statement} kinds.{kind}")
        until("no row", lambda: not replay(stored(site.bucket, prefix), kind))
        assert pyarrow.dataset.dataset(f"lake/{prefix}", filesystem=site.bucket.files()).to_table().num_rows > len(SNAPSHOT)


def test_an_index_is_verified_and_survives_a_replay(site):
    worker, index = site.worker, f"{site.search.url}/rows.kinds.truncated"
    site.postgres.sql("INSERT INTO kinds.truncated SELECT generate_series(70, 700); UPDATE kinds.truncated SET n = 1")
    worker.rest("PATCH", "/connectors/rows-search/config", {"topics.regex": "rows.kinds.truncated", "verify.wait.ms": 1000, "verify.load.percent": 50})
    assert worker.verify("rows", "rows-search", wait=60)[0] == 0
    restart_without_offsets(worker, "rows-search")
    until("the replay has ended", lambda: worker.rest("GET", "/connectors/rows-search/lag")[1][0]["lag"] == 0)
    assert worker.verify("rows", "rows-search")[0] == 0
    assert "warnings" not in str(worker.tasks("rows-search"))

    http("DELETE", f"{index}/_doc/70")
    http("POST", f"{index}/_update/71", {"doc": {"n": 5}})
    http("PUT", f"{index}/_doc/999", {"id": 999})
    expected = ["the row id=70 is missing in the copy", "the row id=71 has n=1, and its copy n=5", "the row id=999 is only in the copy"]
    assert worker.verify("rows", "rows-search", wait=1)[1]["kinds.truncated"]["differences"] == expected
    until_warned(worker, "rows-search", "the copy of kinds.truncated differs")


def test_updates_from_another_partition_are_not_dropped_in_silence(cluster, site):
    cluster.kauri("topic create orders --partitions 3")
    config = {"connector.class": "ElasticsearchSinkConnector", "topics": "orders", "connection.url": site.search.url, "topic.index.map": "orders:sales"}
    config |= {"value.converter.schemas.enable": "false", "transforms": "id", "transforms.id.type": "ValueToKey", "transforms.id.fields": "order"}
    site.worker.create("orders", config)
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap})
    for partition, state, orders in (0, "open", range(50)), (1, "paid", range(30, 50)):
        for order in orders:
            producer.produce("orders", json.dumps({"order": order, "state": state}), partition=partition)
        assert producer.flush(60) == 0
        until("all orders", lambda: len(site.search.documents("sales")) == 50)
    until_warned(site.worker, "orders", "the index sales has refused records of orders")


def test_keys_come_back_in_new_partitions_after_a_truncation(cluster, site):
    fill = "INSERT INTO moved SELECT generate_series(1, 40), {}"
    site.postgres.sql(f"CREATE TABLE moved (id int PRIMARY KEY, n int); {fill.format(0)}")
    site.worker.create("moved", documented("shop", url=site.postgres.url, tables="public.moved", topic_creation_default_partitions=1) | UNWRAP)
    sink = {"connector.class": "elasticsearch-sink", "url": site.search.url, "truncate.enabled": "true", "topics": "shop.public.moved"}
    site.worker.create("moved-search", sink | SCHEMAS)
    until("the rows", lambda: len(site.search.documents("shop.public.moved")) == 40)
    cluster.kauri("topic add-partitions shop.public.moved --to 4")
    site.postgres.sql(f"TRUNCATE moved; {fill.format(1)}")
    assert site.worker.verify("moved", "moved-search", wait=120)[0] == 0


def test_a_long_time_equals_its_interval(site):
    site.mysql.sql("CREATE TABLE jobs (id int PRIMARY KEY, took time(1))")
    site.mysql.sql("INSERT INTO jobs VALUES (1, '01:00:00'), (2, '100:00:00.5'), (3, '-00:01:00'), (4, '00:00:00')")
    site.worker.create("jobs", documented("store", url=site.mysql.url, tables="shop.jobs"))
    site.worker.create("jobs-copy", documented("copy", url=site.postgres.url, topics="store.shop.jobs", table="jobs"))
    until("the rows", lambda: site.postgres.sql("SELECT to_regclass('jobs')")[0][0] and len(site.postgres.sql("SELECT id FROM jobs")) == 4)
    assert site.worker.verify("jobs", "jobs-copy")[0] == 0
