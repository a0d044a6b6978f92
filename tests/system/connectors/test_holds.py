"""A table whose records cannot be sent waits alone, and loses nothing. Validation finds what would make it wait."""

import json
import re
import signal
import threading

import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.servers import MySql, Postgres, Registry
from tables import PLAIN, assert_refused, request_snapshot, until_equal, until_failed, until_healthy, until_noted
from workers import Topics, Worker, documented, guide, messages


@pytest.fixture(scope="module")
def database():
    with Postgres() as database:
        yield database


@pytest.fixture(scope="module")
def worker(cluster):
    with Worker(cluster, "distributed", "--group", "holds") as worker:
        yield worker


def ids(cluster, topic, count):
    return [json.loads(it.value())["after"]["id"] for it in messages(cluster, topic, count)]


@pytest.mark.parametrize("server", [Postgres, pytest.param(MySql, marks=pytest.mark.full)])
def test_held_tables_catch_up_exactly_once(server):
    """Transactions span all tables and many reads, so the tables stop and go on in the middle of them."""
    example, schema = ("shop", "public") if server is Postgres else ("store", "shop")
    tables, count, stops = ["early", "free", "late"], 0, threading.Event()
    lock = threading.Lock()

    def insert(rows, large=None):
        nonlocal count
        with lock, database.connect() as connection, connection.cursor() as cursor:
            cursor.execute("BEGIN")
            for half in range(2):
                for table in tables:
                    values = (f"({count + n}, repeat('x', {200_000 if (table, half, n) == (large, 1, 0) else 1}))" for n in range(rows))
                    cursor.execute(f"INSERT INTO {table} VALUES {', '.join(values)}")
                count += rows
            cursor.execute("COMMIT")

    def write():
        while not stops.wait(0.2):
            insert(5)

    def limit(table, size):
        cluster.kauri(f"topic configure db.{schema}.{table} --set max.message.bytes={size}")

    with Kauri(1) as cluster, server() as database, Worker(cluster, "distributed", "--group", "holds") as worker:
        for table in tables:
            database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, body {'text' if server is Postgres else 'longtext'})")
        limits = {"topic_creation_default_partitions": 1, "topic_creation_default_max_message_bytes": 150_000, "linger_ms": 0}
        worker.create("db", documented(example, url=database.url, tables=f"{schema}.*", topic_prefix="db", **limits, **PLAIN))
        until("the end of the snapshots", lambda: worker.has_read_snapshots("db"))
        for table in "early", "late":
            insert(700, large=table)
            until_failed(worker, "db", f"{table} waits")
        assert ids(cluster, f"db.{schema}.free", count) == list(range(count))
        if server is Postgres:
            # The server waits for its readers before it shuts down.
            database.process.send_signal(signal.SIGINT)
            database.process.wait(60)
            database.start()
        (writer := threading.Thread(target=write, daemon=True)).start()
        worker.kill()
        worker.start()
        for table in "late", "early":
            messages(cluster, f"db.{schema}.free", count + 10)
            until_failed(worker, "db", f"{table} waits")
            limit(table, 1_000_000)
            messages(cluster, f"db.{schema}.{table}", count)
        stops.set()
        writer.join()
        for table in tables:
            assert ids(cluster, f"db.{schema}.{table}", count) == list(range(count)), table
        until_healthy(worker, "db")


@pytest.mark.full
def test_a_held_table_whose_log_is_purged_stops_alone(cluster, worker):
    with MySql() as database:
        for table in "big", "small":
            database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, body text)")
        worker.create("purged", documented("store", url=database.url, tables="shop.*", topic_creation_default_max_message_bytes=9000, **PLAIN))
        until("the end of the snapshots", lambda: worker.has_read_snapshots("purged"))
        for statement in "INSERT INTO big VALUES (1, repeat('x', 10000))", "FLUSH BINARY LOGS", "INSERT INTO small VALUES (1, '')":
            database.sql(statement)
        messages(cluster, "store.shop.small", 1)
        newest = database.sql("SHOW BINARY LOG STATUS")[0][0]
        until("the log is purged", lambda: database.sql(f"PURGE BINARY LOGS TO '{newest}'") or len(database.sql("SHOW BINARY LOGS")) == 1)
        cluster.kauri("topic configure store.shop.big --set max.message.bytes=99000")
        until_failed(worker, "purged", "shop.big has stopped, because it was held for longer")
        database.sql("INSERT INTO small VALUES (2, '')")
        assert sorted(ids(cluster, "store.shop.small", 2)) == [1, 2]
        request_snapshot(worker, "purged", **{"snapshot.request.tables": "shop.big", "snapshot.request.truncate": "false"})
        assert ids(cluster, "store.shop.big", 1) == [1]
        worker.rest("DELETE", "/connectors/purged")


def test_an_acl_holds_only_the_table_of_its_topic(database):
    """The rows are read through a copy whose sink only inserts, so it shows gaps, repeats and their order."""
    tables = ["free", "hidden", "unwritable", "revoked", "vanished"]
    rules = {"hidden": "all", "unwritable": "write", "revoked": "write", "vanished": "all"}

    def acl(verb, table):
        cluster.kauri(f"acl {verb} connect --operation {rules[table]} --topic shop.acl.{table}")

    def insert(id):
        database.sql("; ".join(f"INSERT INTO acl.{table} VALUES ({id})" for table in tables))

    def until_copied(table, expected):
        until_equal(f"{table} is copied", lambda: expected, lambda: [id for (id,) in database.sql(f"SELECT id FROM acl_copy.{table} ORDER BY n")])

    database.sql("CREATE SCHEMA acl; CREATE SCHEMA acl_copy")
    for table in tables:
        database.sql(f"CREATE TABLE acl.{table} (id int PRIMARY KEY); CREATE TABLE acl_copy.{table} (id int, n serial)")
    with Kauri(1, is_secure=True) as cluster:

        def logged_in(user):
            cluster.add_user(user)
            for resource in "topic", "group", "transactional-id":
                cluster.kauri(f"acl allow {user} --operation all --{resource} *")
            worker = Worker(cluster, "distributed", "--group", user)
            worker.environment |= {"KAURI_SDK_CA": str(cluster.ca), "KAURI_SDK_USER": user, "KAURI_SDK_PASSWORD": PASSWORD}
            return worker

        with logged_in("connect") as worker, logged_in("reader") as reader:
            reader.create("copy", documented("copy", url=database.url, topics="", topics_regex=r"shop\..*", table="acl_copy.${table}", insert_mode="insert"))
            acl("deny", "hidden")
            acl("deny", "unwritable")
            worker.create("acl", documented("shop", url=database.url, tables=r"acl\..*", snapshot_mode="no_data", topic_creation_default_partitions=1))
            until("the stream", lambda: worker.has_read_snapshots("acl"))
            insert(1)
            until_copied("vanished", [1])
            acl("deny", "revoked")
            acl("deny", "vanished")
            insert(2)
            for table in rules:
                until_failed(worker, "acl", f"acl.{table} waits, because the worker's user may not write shop.acl.{table}")
            # This restarts the task, and rewrites the history of each table.
            worker.rest("PATCH", "/connectors/acl/config", {"warnings.clear": "once"})
            until("the new task commits", lambda: "once" in str(worker.rest("GET", "/connectors/acl/offsets")))
            insert(3)
            until_copied("free", [1, 2, 3])
            for table in rules:
                acl("remove --deny", table)
            until_healthy(worker, "acl")
            insert(4)
            for table in tables:
                until_copied(table, [1, 2, 3, 4])
            assert not re.findall("(?:WARN|ERROR) .*transaction was aborted.*", worker.log()), "the whole task has failed"


def test_a_renamed_table_goes_on_after_another_has_caught_up(cluster, database, worker):
    database.sql("CREATE SCHEMA r; CREATE TABLE r.t_held (id int PRIMARY KEY, body text); CREATE TABLE r.t_old (id int PRIMARY KEY)")
    limits = {"topic_creation_default_partitions": 1, "topic_creation_default_max_message_bytes": 9000}
    worker.create("renamed", documented("shop", url=database.url, tables=r"r\.t_.*", **limits, **PLAIN))
    until("the end of the snapshots", lambda: worker.has_read_snapshots("renamed"))
    database.sql("ALTER TABLE r.t_old RENAME TO other; INSERT INTO r.other VALUES (1)")
    database.sql("INSERT INTO r.t_held VALUES (1, repeat('x', 10000))")
    until_failed(worker, "renamed", "r.t_held waits")
    database.sql("INSERT INTO r.other VALUES (2)")
    messages(cluster, "shop.r.t_old", 2)
    cluster.kauri("topic configure shop.r.t_held --set max.message.bytes=99000")
    messages(cluster, "shop.r.t_held", 1)
    database.sql("INSERT INTO r.other VALUES (3)")
    assert ids(cluster, "shop.r.t_old", 3) == [1, 2, 3]
    worker.rest("DELETE", "/connectors/renamed")


def test_a_transform_and_the_registry_stop_only_their_tables(cluster, database, worker):
    with Registry(cluster) as registry:
        database.sql("CREATE SCHEMA s; CREATE TABLE s.visits (id int PRIMARY KEY, at timestamp); CREATE TABLE s.orders (id int PRIMARY KEY); INSERT INTO s.visits VALUES (1)")
        avro = {"value.converter": "avro", "value.converter.schema.registry.url": registry.url}
        config = documented("shop", url=database.url, tables=r"s\..*", transforms="id", transforms_id_type="ExtractField$Key", transforms_id_field="id") | avro
        worker.create("avro", config)
        messages(cluster, "shop.s.visits", 1)
        database.sql("ALTER TABLE s.visits ALTER at TYPE timestamptz; INSERT INTO s.visits VALUES (2)")
        assert_refused(worker, config, "shop.s.visits", "the registry would refuse")
        database.sql("CREATE TABLE s.later (number int PRIMARY KEY); INSERT INTO s.later VALUES (1)")
        for table in "visits", "later":
            until_failed(worker, "avro", f"s.{table} waits")
        database.sql("INSERT INTO s.orders SELECT generate_series(1, 20)")
        assert len(messages(cluster, "shop.s.orders", 20)) == 20
        registry.kauri("schema level shop.s.visits-value none")
        messages(cluster, "shop.s.visits", 2)
        worker.create("avro", config | {"table.exclude.list": "s.later"})
        database.sql("INSERT INTO s.orders VALUES (21)")
        assert len(messages(cluster, "shop.s.orders", 21)) == 21
        until_healthy(worker, "avro")
        worker.rest("DELETE", "/connectors/avro")


def test_the_backlog_of_an_outbox_keeps_its_order(cluster, database, worker):
    database.sql("""CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), created_at serial, aggregatetype text, aggregateid text, payload jsonb);
        INSERT INTO outbox (aggregatetype, aggregateid, payload) SELECT 'order', '7', to_jsonb(n) FROM generate_series(0, 59) n""")
    config = documented("outbox", url=database.url)
    assert_refused(worker, config | {"snapshot.mode": "initial"}, "would not keep their order")
    assert_refused(worker, config | {"transforms.route.route.by.field": "kind"}, "there is no field `kind`")
    assert_refused(worker, config | {"value.converter": "bytes"}, "value.converter")
    worker.create("outbox", config)
    until("the stream", lambda: worker.has_read_snapshots("outbox"))
    database.sql(guide("sql")[2])
    assert Topics(cluster, "outbox.event.order").take(60) == [("7", n) for n in range(60)]


def test_an_invented_key_does_not_refuse_an_empty_table(database, worker):
    database.sql("CREATE TABLE days (day text PRIMARY KEY, n int)")
    parse = {"type": "TimestampConverter$Value", "field": "day", "format": "yyyy-MM-dd", "target.type": "Date"}
    config = documented("shop", url=database.url, tables="public.days", transforms="row,day", transforms_row_type="ExtractNewRecordState")
    config |= {f"transforms.day.{name}": value for name, value in parse.items()}
    assert worker.check(days=config) == ""
    database.sql("INSERT INTO days VALUES ('soon')")
    assert "day cannot be converted" in worker.check(days=config)


def test_a_sink_is_checked_against_a_real_row_and_its_table(database, worker):
    def check(source={}, **sink):
        return worker.check(
            words=documented("shop", url=database.url, tables="public.words", **source),
            copy=documented("copy", url=database.url, topics="shop.public.words", **sink),
        )

    database.sql("CREATE TABLE words (id int PRIMARY KEY, word text); INSERT INTO words VALUES (1, '7')")
    cast = {"transforms": "row,n", "transforms_row_type": "ExtractNewRecordState", "transforms_n_type": "Cast$Value", "transforms_n_spec": "word:int32"}
    assert check(**cast) == ""
    database.sql("UPDATE words SET word = 'seven'")
    assert "word cannot be converted" in check(**cast)
    assert check(**cast, errors_tolerance="all", errors_deadletterqueue_topic_name="dead") == ""

    database.sql("CREATE TABLE narrow (id int PRIMARY KEY); CREATE TABLE wide (LIKE words INCLUDING ALL)")
    assert "absent cannot be created: the value has no schema" in check(PLAIN, table="absent", **PLAIN)
    assert check(PLAIN, table="wide", **PLAIN) == ""
    assert check(table="narrow") == ""
    assert "there is no column word: run" in check(table="narrow", auto_evolve="false")
    assert "there is no column word: add it" in check(PLAIN, table="narrow", **PLAIN)


def test_a_part_of_a_key_is_not_taken_for_the_key(cluster, database, worker):
    database.sql("CREATE TABLE pairs (site int, mail text, PRIMARY KEY (site, mail)); CREATE PUBLICATION half FOR TABLE pairs (site)")
    config = documented("shop", url=database.url, tables="public.pairs", publication_name="half")
    assert_refused(worker, config, "the column mail in its key")
    database.sql("ALTER PUBLICATION half SET TABLE pairs; INSERT INTO pairs VALUES (1, 'a')")
    worker.create("pairs", config)
    until("the end of the snapshot", lambda: worker.has_read_snapshots("pairs"))
    database.sql("ALTER PUBLICATION half SET TABLE pairs (site); INSERT INTO pairs VALUES (1, 'b')")
    until_failed(worker, "pairs", "the column mail in its key")
    assert len(messages(cluster, "shop.public.pairs", 1)) == 1


def test_a_snapshot_is_older_than_the_changes_that_it_lacks(cluster, database, worker):
    database.sql("CREATE TABLE busy (id int PRIMARY KEY, n int); INSERT INTO busy SELECT generate_series(0, 9999), 0")
    worker.create("busy", documented("shop", url=database.url, tables="public.busy", **PLAIN))
    updates = 0
    with database.connect() as connection:
        while not worker.has_read_snapshots("busy"):
            updates += connection.execute("UPDATE busy SET n = n + 1 WHERE id = %s", [updates * 37 % 10000]).rowcount
    events = [json.loads(it.value()) for it in messages(cluster, "shop.public.busy", 10000)]
    for field in "ts_ms", "lsn":
        (origin,) = {it["source"][field] for it in events if it["op"] == "r"}
        read = {it["after"]["id"] for it in events if it["op"] == "r"}
        assert all(it["source"][field] >= origin for it in events if it["after"]["id"] in read)


def test_older_configurations_run_and_idle_settings_are_named(database, worker):
    database.sql("CREATE TABLE items (id int PRIMARY KEY); INSERT INTO items VALUES (1)")
    worker.create("items", documented("shop", url=database.url, tables="public.items", tasks_max=2))
    until_noted(worker, "items", "tasks.max has no effect")
    until("the end of the snapshot", lambda: worker.has_read_snapshots("items"))
    database.sql("CREATE DATABASE cdc OWNER cdc", user="postgres")
    sink = {"connector.class": "JdbcSinkConnector", "topics": "shop.public.items", "auto.create": "true", "table.name.format": "items"}
    sink |= {"connection.url": f"jdbc:postgresql://127.0.0.1:{database.port}/", "connection.user": "cdc", "connection.password": "${env:CONNECT_PASSWORD}"}
    sink |= {"transforms": "row", "transforms.row.type": "io.debezium.transforms.UnwrapFromEnvelope"}
    assert_refused(worker, sink | {"transforms.row.add.fields": "source.sequence"}, "there is no field `source.sequence`")
    worker.create("jdbc", sink)
    until("the row", lambda: database.sql("SELECT to_regclass('items')", database="cdc")[0][0] and database.sql("TABLE items", database="cdc") == [(1,)])
    route = {"transforms_to_type": "RegexRouter", "transforms_to_regex": ".*", "transforms_to_replacement": "other"}
    worker.create("hook", documented("hook", url="http://127.0.0.1:1", transforms="to", **route))
    until_noted(worker, "hook", "the transform `to` has no effect")


def test_the_note_of_a_dropped_table_can_be_cleared(database, worker):
    database.sql("CREATE SCHEMA d; CREATE TABLE d.kept (id int PRIMARY KEY); CREATE TABLE d.scratch (id int PRIMARY KEY)")
    worker.create("dropped", documented("shop", url=database.url, tables=r"d\..*"))
    until("the end of the snapshots", lambda: worker.has_read_snapshots("dropped"))
    database.sql("DROP TABLE d.scratch")
    until_noted(worker, "dropped", "d.scratch was dropped")
    until("that is committed", lambda: "is_gone" in str(worker.rest("GET", "/connectors/dropped/offsets")))
    worker.rest("PATCH", "/connectors/dropped/config", {"warnings.clear": "once"})
    until("the task has cleared it", lambda: "once" in str(worker.rest("GET", "/connectors/dropped/offsets")))
    database.sql("CREATE TABLE d.marker ()")
    until_noted(worker, "dropped", "d.marker")
    assert "d.scratch" not in str(worker.tasks("dropped"))
