"""Connectors go on in a cluster that was restored from a backup, while the other systems have not gone back with it."""

import json
import re

import confluent_kafka.admin
import pytest

from harness import until
from harness.clusters import Kauri
from harness.servers import MySql, Postgres
from tables import PLAIN, stop, until_failed, until_warned
from workers import Receiver, Worker, documented, messages, send

TABLES = ["ahead", "level", "behind"]


@pytest.mark.parametrize("server", [Postgres, pytest.param(MySql, marks=pytest.mark.full)])
def test_a_sink_repeats_no_row_after_a_restore(directory, server):
    def rows(table):
        return [id for (id,) in database.sql(f"SELECT id FROM {table} ORDER BY id")]

    def produce(cluster, ids, sinks):
        send(cluster, "rows", [{"id": id} for id in ids])
        for sink in sinks:
            until(f"{sink} has committed", lambda: f'"kafka_offset": {ids.stop}' in json.dumps(worker.rest("GET", f"/connectors/{sink}/offsets")))

    def accept(sink):
        database.sql(until("the advice", lambda: re.search("UPDATE [^`]+", worker.tasks(sink)[0].get("trace") or ""))[0])

    with server() as database:
        with Kauri(1) as old, Worker(old, "distributed", "--group", "test") as worker:
            old.kauri("topic create rows --partitions 1")
            for table in TABLES:
                database.sql(f"CREATE TABLE {table} (id int)")
                worker.create(table, documented("copy", url=database.url, topics="rows", table=table, insert_mode="insert", key_converter="string", **PLAIN))
            worker.create("hook", documented("hook", topics="rows", url=Receiver().url))
            produce(old, range(7), ["ahead"])
            # This sink lags at the moment of the backup.
            stop(worker, "ahead")
            produce(old, range(7, 10), [*TABLES[1:], "hook"])
            old.kauri("backup create", directory / "backups")
            worker.rest("PUT", "/connectors/ahead/resume")
            for table in TABLES[1:]:
                stop(worker, table)
            produce(old, range(10, 15), ["ahead"])
            old.kauri("backup create", directory / "later")
        database.sql("DELETE FROM behind WHERE id >= 4")
        database.sql("UPDATE kauri_connect_positions SET next_offset = 4 WHERE connector = 'behind'")

        with Kauri(1) as new:
            new.kauri("restore", directory / "backups")
            with Worker(new, "distributed", "--group", "test") as worker:
                worker.rest("PUT", "/connectors/ahead/resume")
                until_warned(worker, "hook", "rows was restored")
                # The producer was restored too, and repeats what the backup lacks.
                produce(new, range(10, 20), TABLES[1:])
                until_failed(worker, "ahead", "has the offsets 7 to 14 of the earlier topic")
                assert rows("ahead") == list(range(15))
                database.sql("DELETE FROM ahead WHERE id >= 7")
                accept("ahead")
                produce(new, range(20, 25), TABLES)
                for table in TABLES:
                    assert rows(table) == list(range(25)), table
                    until(f"{table} runs without a warning", lambda: [(it["state"], it.get("warnings") or []) for it in worker.tasks(table)] == [("RUNNING", [])])

        # The offsets from 10 on are now those of two different topics.
        with Kauri(1) as third:
            third.kauri("restore", directory / "later")
            with Worker(third, "distributed", "--group", "test") as worker:
                send(third, "rows", [{"id": 15}])
                until_failed(worker, "ahead", "from offset 15 on. The database has gone on from another restore")
                assert rows("ahead") == list(range(25))
                database.sql("DELETE FROM ahead WHERE id >= 15")
                accept("ahead")
                produce(third, range(16, 18), ["ahead"])
                assert rows("ahead") == list(range(18))


def test_a_row_keeps_its_partition_in_a_restored_topic_that_had_grown(directory):
    with Postgres() as database:
        database.sql("CREATE TABLE orders (id int PRIMARY KEY, n int); INSERT INTO orders SELECT generate_series(1, 60), 0")
        with Kauri(1) as old, Worker(old, "distributed", "--group", "test") as worker:
            worker.create("shop", documented("shop", url=database.url, topic_creation_default_partitions=2))
            until("the end of the snapshot", lambda: worker.has_read_snapshots("shop"))
            worker.kill()
            admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": old.bootstrap})
            admin.create_partitions([confluent_kafka.admin.NewPartitions("shop.public.orders", 3)])["shop.public.orders"].result()
            old.kauri("backup create", directory / "backups")
        database.sql("UPDATE orders SET n = 1")
        with Kauri(1) as new:
            new.kauri("restore", directory / "backups")
            with Worker(new, "distributed", "--group", "test"):
                assert len({(it.key(), it.partition()) for it in messages(new, "shop.public.orders", 120)}) == 60
