"""What the database connectors hold back, in the worker's memory and in PostgreSQL's log."""

import json

import pytest

from harness import until
from harness.servers import Minio, MySql, Postgres
from workers import Topics, Worker, documented, send

pytestmark = pytest.mark.full

MEMORY_MAX = 256
ROWS, ROW_BYTES = 50_000, 10_000


def test_idle_tables_hold_no_log(cluster):
    with Postgres() as database, Worker(cluster, "distributed", "--group", "idle") as worker:
        database.sql("CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1); CREATE TABLE other (body text)")
        worker.create("shop", documented("shop", url=database.url, topic_prefix="idle"))
        Topics(cluster, "idle.public.orders").take(1)
        ((start,),) = database.sql("SELECT pg_current_wal_lsn()")
        written = lambda: database.sql("SELECT pg_current_wal_lsn() - %s", [start])[0][0]
        while written() < 200e6:
            database.sql("INSERT INTO other SELECT repeat('x', 1000) FROM generate_series(1, 5000)")
        # The server moves restart_lsn only at its records of running transactions, which it writes every 15 s.
        held = lambda: database.sql("SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots")[0][0]
        until("the slot holds less than 32 MiB", lambda: held() < 32 << 20, 60)
        print(f"after {written() / 10**6:.0f} MB of writes to another table, the slot holds {held() / 2**20:.1f} MiB")


def large_transaction(cluster, database, config, topic, insert):
    """500 MB in one transaction, with a restart in its middle. Then the same records go to a sink that is down."""
    for table in "orders", "orders_copy":
        database.sql(f"CREATE TABLE {table} (id int PRIMARY KEY, body text)")
    database.sql("INSERT INTO orders VALUES (0, '')")
    with Worker(cluster, "distributed", "--group", config["topic.prefix"]) as worker:
        worker.create("source", config)
        records = Topics(cluster, topic)
        records.take(1)
        database.sql(insert)
        peaks = []
        for start in range(1, ROWS, 1000):
            assert [key["payload"]["id"] for key, _ in records.take(1000, 300)] == list(range(start, start + 1000))
            if start == 1:
                assert is_within_a_transaction(worker), "the restart would test nothing"
                peaks.append(worker.peak_mebibytes())
                worker.kill()
                worker.start()
        peaks.append(worker.peak_mebibytes())
        print(f"{type(database).__name__}: a transaction of {ROWS * ROW_BYTES / 1e6:.0f} MB arrived once; the worker's peak is {max(peaks):.0f} MiB")

        worker.rest("DELETE", "/connectors/source")
        worker.create("copy", documented("copy", url=database.url, topics=topic))
        copied = lambda: database.sql("SELECT count(*) FROM orders_copy")[0][0]
        until("the first rows", copied)
        down_for_some_retries(worker, "copy", database)
        until("all rows", lambda: copied() == ROWS + 1, 300)
        peaks.append(worker.peak_mebibytes())
        print(f"  with the sink's database down, and then catching up: {peaks[-1]:.0f} MiB")
        assert max(peaks) < MEMORY_MAX


def down_for_some_retries(worker, name, server):
    server.kill()
    known = len(worker.log())
    until("several retries", lambda: worker.log()[known:].count(f"will retry task={name}/") >= 6)
    server.start()


def is_within_a_transaction(worker):
    position = json.dumps(worker.rest("GET", "/connectors/source/offsets")[1])
    return '"row": 0' not in position and '"rows": {}' not in position


def test_a_large_transaction_of_postgres(cluster):
    with Postgres() as database:
        insert = f"INSERT INTO orders SELECT n, repeat(md5(n::text) || '12345678', {ROW_BYTES // 40}) FROM generate_series(1, {ROWS}) n"
        large_transaction(cluster, database, documented("shop", url=database.url), "shop.public.orders", insert)


def test_a_large_transaction_of_mysql(cluster):
    with MySql() as database:
        database.sql(f"SET GLOBAL cte_max_recursion_depth = {ROWS}")
        numbers = f"WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {ROWS})"
        insert = f"INSERT INTO orders {numbers} SELECT n, repeat(lpad(n, 10, '.'), {ROW_BYTES // 10}) FROM s"
        large_transaction(cluster, database, documented("store", url=database.url), "store.shop.orders", insert)


def test_a_bucket_that_is_down(cluster):
    send(cluster, "backlog", ["x" * ROW_BYTES] * ROWS)
    with Minio() as store, Worker(cluster, "distributed", "--group", "bucket") as worker:
        worker.create("archive", documented("archive", endpoint=store.url, topics="backlog"))
        count = lambda: len(store.objects("archive/backlog"))
        until("the first object", count)
        down_for_some_retries(worker, "archive", store)
        before = count()
        until("more objects", lambda: count() > before + 2)
        print(f"with {ROWS * ROW_BYTES / 1e6:.0f} MB waiting for a bucket that is down, the worker's peak is {worker.peak_mebibytes():.0f} MiB")
        assert worker.peak_mebibytes() < MEMORY_MAX
