"""`postgres-source` and `sql-sink` with a real PostgreSQL, by the configurations of the guide."""

import shutil

import confluent_kafka.admin
import pytest

from harness import until
from harness.servers import Postgres
from tables import PLAIN, Orders, assert_refused, certificate, follow_through_kills, request_snapshot, restart_without_offsets, stop, summary, until_copied, until_failed, until_warned
from workers import Topics, Worker, documented

UNAVAILABLE = "__debezium_unavailable_value"


@pytest.fixture(scope="module")
def database():
    # The defaults of this server would give other texts for dates, floats and bytes than the source parses.
    with Postgres(datestyle="German", timezone="Asia/Kolkata", bytea_output="escape", extra_float_digits=0) as database:
        yield database


@pytest.fixture(scope="module")
def worker(cluster, database):
    with Worker(cluster, "distributed", "--group", "test", "--allow-path", database.directory) as worker:
        yield worker


def capture(worker, database, name, **changes):
    """Captures the table `name` into `<name>.public.<name>`, and waits for the end of the snapshot."""
    worker.create(name, documented("shop", url=database.url, tables=f"public.{name}", topic_prefix=name, **changes))
    until("the end of the snapshot", lambda: worker.has_read_snapshots(name))


def copy(worker, database, name, **changes):
    config = documented("copy", url=database.url, topics=f"{name}.public.{name}", table=f"{name}_copy", **changes)
    worker.create(f"{name}-copy", config)


def test_a_table_follows_another(cluster, database, worker):
    """Every type, an added column, and a kill of the worker and of the database."""
    orders = Orders(database)
    orders.create("orders_copy")
    expected = orders.change(1000, "i")
    edges = "INSERT INTO orders (id, single, wide, free, day, clock6, at6, zoned6) VALUES (%s, %s, %s, %s, %s, '24:00', %s, %s)"
    for id, (number, day) in enumerate([("NaN", "0044-03-15 BC"), ("Infinity", "infinity"), ("-Infinity", "-infinity"), ("0", "12345-01-01")]):
        database.sql(edges, [-id, *[number] * 3, *[day] * 3])
        expected += 1
    worker.create("shop", documented("shop", url=database.url))
    worker.create("copy", documented("copy", url=database.url))
    until_copied(database, "orders", "orders_copy")
    follow_through_kills(cluster, database, worker, orders, "shop.public.orders", expected)


def test_changes_come_in_the_order_of_commits(cluster, database, worker):
    database.sql("CREATE TABLE race (id int PRIMARY KEY); INSERT INTO race VALUES (0)")
    capture(worker, database, "race", **PLAIN)
    topic = Topics(cluster, "race.public.race")
    with database.connect() as slow:
        slow.execute("BEGIN; INSERT INTO race VALUES (1)")
        database.sql("INSERT INTO race VALUES (2)")
        assert summary(topic.take(2)) == [(0, "r"), (2, "c")]
        # The row of the open transaction has a smaller LSN than the position from which the task starts again.
        stop(worker, "race")
        slow.execute("COMMIT")
    worker.rest("PUT", "/connectors/race/resume")
    database.sql("BEGIN; INSERT INTO race VALUES (9); ROLLBACK")
    database.sql("UPDATE race SET id = 3 WHERE id = 2; DELETE FROM race WHERE id = 0")
    assert summary(topic.take(6)) == [(1, "c"), (2, "d"), (2, None), (3, "c"), (0, "d"), (0, None)]

    stop(worker, "race")
    until("the slot is free", lambda: database.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = 'kauri_race' AND NOT active"))
    database.sql("INSERT INTO race VALUES (4)")
    database.sql("SELECT pg_replication_slot_advance('kauri_race', pg_current_wal_lsn())")
    worker.rest("PUT", "/connectors/race/resume")
    until_failed(worker, "race", "changes are missing")
    restart_without_offsets(worker, "race")
    assert sorted(summary(topic.take(3))) == [(1, "r"), (3, "r"), (4, "r")]


@pytest.mark.parametrize("mode", ["reread", "placeholder"])
def test_large_values_survive_updates(cluster, database, worker, mode):
    for table in mode, f"{mode}_copy":
        database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, n int, body text NOT NULL, bytes bytea)")
    large = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 1000) n)"
    database.sql(f"INSERT INTO {mode} VALUES (1, 0, {large}, {large}::bytea)")
    capture(worker, database, mode, unchanged_values=mode)
    copy(worker, database, mode)
    database.sql(f"UPDATE {mode} SET n = 1")
    body = Topics(cluster, f"{mode}.public.{mode}").take(2)[1][1]["payload"]["after"]["body"]
    assert body == (UNAVAILABLE if mode == "placeholder" else database.sql(f"SELECT {large}")[0][0])
    # The second change of the key has happened when the value for the first is read.
    for statement in "UPDATE {0} SET id = 2; UPDATE {0} SET id = 3", "ALTER TABLE {0} REPLICA IDENTITY FULL; UPDATE {0} SET id = 4":
        until_copied(database, mode, f"{mode}_copy")
        database.sql(statement.format(mode))
    until_copied(database, mode, f"{mode}_copy")


def test_partitions_and_odd_names(cluster, database, worker):
    columns = '(id int, "a ""b" int, price cents, list int[], twice int GENERATED ALWAYS AS (id * 2) STORED, PRIMARY KEY ("a ""b", id))'
    database.sql(f"""CREATE DOMAIN cents AS bigint; CREATE TABLE parts_copy {columns};
        CREATE TABLE parts {columns} PARTITION BY RANGE (id);
        CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10); CREATE TABLE high PARTITION OF parts DEFAULT;
        INSERT INTO parts VALUES (1, 1, 5, '{{1,2}}'), (2, 1, 6, NULL), (11, 1, 7, '{{}}')""")
    capture(worker, database, "parts")
    copy(worker, database, "parts")
    database.sql("UPDATE parts SET id = 12 WHERE id = 1; DELETE FROM parts WHERE id = 11; UPDATE parts SET price = price + 1")
    until_copied(database, "parts", "parts_copy")


def test_rejected_records_fail_the_task_or_become_dead_letters(cluster, database, worker):
    database.sql("""CREATE TABLE picky (id int PRIMARY KEY, n bigint); CREATE TABLE picky_copy (id int, n smallint CHECK (n <> 77));
        INSERT INTO picky SELECT n, CASE n WHEN 150 THEN 100000 ELSE n END FROM generate_series(1, 300) n""")
    capture(worker, database, "picky")
    copy(worker, database, "picky", insert_mode="insert")
    until_failed(worker, "picky-copy", "check constraint")
    copy(worker, database, "picky", insert_mode="insert", auto_evolve="false", errors_tolerance="all", errors_deadletterqueue_topic_name="dead")
    assert [key["payload"]["id"] for key, _ in Topics(cluster, "dead").take(2)] == [77, 150]
    stored = lambda: [id for (id,) in database.sql("SELECT id FROM picky_copy ORDER BY id")]
    until("the last row", lambda: stored()[-1:] == [300])
    assert stored() == [id for id in range(1, 301) if id not in (77, 150)]

    # As after a crash between the database's commit and that of the offsets: the table is ahead of the consumer group.
    stop(worker, "picky-copy")
    database.sql("INSERT INTO picky VALUES (301, 0), (302, 0), (303, 0)")
    database.sql("UPDATE kauri_connect_positions SET next_offset = %s WHERE connector = 'picky-copy'", [offset_of(cluster, 303)])
    worker.rest("PUT", "/connectors/picky-copy/resume")
    until("the last row", lambda: stored()[-1] == 303)
    assert stored()[-2:] == [300, 303]


def offset_of(cluster, id):
    topic = Topics(cluster, "picky.public.picky")
    return until("the record", lambda: [one.offset() for one in topic.poll() if f'"id":{id}'.encode() in one.key()])[0]


def test_a_replaced_or_unpublished_table_stops(cluster, database, worker):
    database.sql("CREATE TABLE swap (id int PRIMARY KEY); INSERT INTO swap VALUES (1)")
    capture(worker, database, "swap", **PLAIN)
    topic = Topics(cluster, "swap.public.swap")
    assert summary(topic.take(1)) == [(1, "r")]
    database.sql("CREATE TABLE next (id int PRIMARY KEY); INSERT INTO next VALUES (2); DROP TABLE swap; ALTER TABLE next RENAME TO swap")
    until_failed(worker, "swap", "was replaced")
    request_snapshot(worker, "swap")
    assert [(value["op"], value["after"]) for _, value in topic.take(2)] == [("t", None), ("r", {"id": 2})]

    # A task that starts must not take it for a table that is new in `tables`, and publish it again.
    stop(worker, "swap")
    database.sql("ALTER PUBLICATION kauri_swap DROP TABLE swap; INSERT INTO swap VALUES (3)")
    worker.rest("PUT", "/connectors/swap/resume")
    until_failed(worker, "swap", "has left the publication")
    stop(worker, "swap")


def test_a_topic_that_is_created_again_is_applied_from_its_start(cluster, database, worker):
    database.sql("CREATE TABLE again (id int PRIMARY KEY); CREATE TABLE again_copy (id int); INSERT INTO again VALUES (1), (2)")
    capture(worker, database, "again")
    copy(worker, database, "again", insert_mode="insert")
    until_copied(database, "again", "again_copy")
    stop(worker, "again")
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.delete_topics(["again.public.again"])["again.public.again"].result()
    database.sql("INSERT INTO again SELECT generate_series(3, 9)")
    worker.rest("PUT", "/connectors/again/resume")
    until_copied(database, "again", "again_copy")


def test_a_deferrable_key_gives_no_tombstone_for_a_row_that_exists(cluster, database, worker):
    database.sql("CREATE TABLE shift (id int PRIMARY KEY DEFERRABLE); ALTER TABLE shift REPLICA IDENTITY FULL; INSERT INTO shift VALUES (1), (2)")
    capture(worker, database, "shift", **PLAIN)
    database.sql("UPDATE shift SET id = id + 1")
    assert summary(Topics(cluster, "shift.public.shift").take(4)) == [(None, "r"), (None, "r"), (None, "u"), (None, "u")]
    stop(worker, "shift")


def test_mistakes_are_named_before_anything_starts(cluster, database, worker):
    database.sql("CREATE TABLE fine (id int PRIMARY KEY); CREATE TABLE keyless (n int)")
    source = documented("shop", url=database.url, tables="public.fine")
    database.sql('CREATE TABLE "订单" (id int PRIMARY KEY); CREATE TABLE "客户" (id int PRIMARY KEY)')
    database.sql("CREATE TABLE derived (n int, id int GENERATED ALWAYS AS (n + 1) STORED PRIMARY KEY)")
    database.sql("CREATE TABLE foreign_ (id int PRIMARY KEY)", user="postgres")
    sink = documented("copy", url=database.url, table="fine", auto_create="false")
    for config in source, sink:
        assert_refused(worker, config | {"password": "${env:CONNECT_WRONG}"}, "password authentication failed")
        assert_refused(worker, config | {"sslmode": "require"}, "has no TLS")
    assert_refused(worker, source | {"tables": "public.absent"}, "public.absent")
    assert_refused(worker, source | {"tables": "public.keyless"}, "REPLICA IDENTITY FULL")
    assert_refused(worker, source | {"tables": "public.订单,public.客户"}, "would share a topic")
    assert_refused(worker, sink | {"table": "absent"}, "no table absent")
    assert_refused(worker, sink | {"table": "é" * 32, "auto.create": "true"}, "63 bytes")
    assert_refused(worker, sink | {"table": "foreign_"}, "cannot write")
    assert_refused(worker, sink | {"foreign.keys": "ignore"}, "GRANT SET ON PARAMETER")
    assert_refused(worker, source | {"tables": "public.foreign_"}, "grant SELECT")
    assert_refused(worker, source | {"tables": "public.derived"}, "generated column id")
    database.sql("CREATE TABLE rooted (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE PUBLICATION leaves FOR TABLE rooted")
    assert_refused(worker, source | {"tables": "public.rooted", "publication.name": "leaves"}, "SET (publish_via_partition_root)")
    assert_refused(worker, source | {"column.mask.list": "public.fine.typo"}, "no captured column")
    capture(worker, database, "fine")
    assert_refused(worker, source | {"slot.name": "kauri_fine"}, "the connector fine uses the replication slot")
    with Postgres(wal_level="replica") as other:
        assert_refused(worker, source | {"url": other.url}, "ALTER SYSTEM SET wal_level = logical")
    assert not database.sql("SELECT 1 FROM pg_publication WHERE pubname = 'kauri_refused'")


def test_tls_verifies_the_server(cluster, database, worker):
    authority, chain, key = certificate(database.directory)
    shutil.chown(key, (database.directory / "data").owner())
    for statement in f"ssl_cert_file = '{chain}'", f"ssl_key_file = '{key}'", "ssl = on":
        database.sql(f"ALTER SYSTEM SET {statement}", user="postgres")
    database.sql("SELECT pg_reload_conf()", user="postgres")
    until("the server has TLS", lambda: database.sql("SHOW ssl") == [("on",)])
    database.sql("CREATE TABLE private (id int PRIMARY KEY)")
    assert_refused(worker, documented("shop", url=database.url, tables="public.private", sslmode="verify-ca"), "certificate")
    capture(worker, database, "private", tls_ca=f"${{file:{authority}}}", **PLAIN)
    database.sql("INSERT INTO private VALUES (1)")
    assert summary(Topics(cluster, "private.public.private").take(1)) == [(1, "c")]
    assert database.sql("SELECT count(*) FROM pg_stat_ssl WHERE ssl") == [(2,)]
    for mode in "prefer", "require":
        config = documented("copy", url=f"{database.url}?sslmode={mode}", topics="absent")
        worker.create(mode, config)
        until_warned(worker, mode, "the topic absent does not exist")
