"""Three workers copy tables while they, the brokers and the databases are killed with `kill -9`.

PostgreSQL goes to MySQL, MySQL to PostgreSQL, and both to S3 and OpenSearch. The first kill interrupts both snapshots.
At the end tables and documents are equal, each offset is in the bucket once, and no change is in a topic twice.
"""

import contextlib
import json
import random
import threading
import time

import psycopg
import pymysql
import pytest

from harness import until
from harness.clusters import Kauri
from harness.servers import Minio, MySql, OpenSearch, Postgres
from tables import Orders, integer, moment, number, text, until_equal
from workers import Topics, Worker, documented, stored

pytestmark = pytest.mark.full

SNAPSHOT_ROWS = 10_000
# Of a second table that no sink reads. They make the snapshot last long enough for a kill.
FILLER_ROWS = 100_000
FAILOVER_SECONDS = 15
ROUNDS = 3


def columns(timestamp):
    """Types that both databases have."""
    return [("n", "bigint", integer(-(2**63), 2**63 - 1)), ("note", "text", text), ("exact", "decimal(30, 9)", number), ("at", timestamp, moment(1900, 2200))]


class Writer(threading.Thread):
    """Changes a table until it is told to stop, also while the database comes and goes."""

    def __init__(self, orders):
        super().__init__(daemon=True)
        self.orders, self.stops = orders, threading.Event()

    def run(self):
        while not self.stops.wait(0.2):
            with contextlib.suppress(psycopg.OperationalError, pymysql.OperationalError, pymysql.InterfaceError):
                self.orders.change(30)


class Pipeline:
    """From the table `orders` of one database into `orders_copy` of the other, a bucket and an index."""

    def __init__(self, name, source, target, topic, format):
        self.name, self.source, self.target, self.topic, self.format = name, source, target, topic, format

    def configs(self, store, search):
        unwrap = {name: value for name, value in documented("copy").items() if "converter" in name}
        by_id = {"key.converter": "json", "transforms": "row,id", "transforms.row.type": "ExtractNewRecordState", "transforms.id.type": "ExtractField$Key", "transforms.id.field": "id"}
        tables = "{0}.orders,{0}.filler".format(self.topic.split(".")[1])
        index = {"connector.class": "elasticsearch-sink", "url": search.url, "topics": self.topic}
        return {
            f"{self.name}-table": documented("copy", url=self.target.url, topics=self.topic, tasks_max=2),
            f"{self.name}-bucket": documented("lake", endpoint=store.url, topics=self.topic, format=self.format, linger_ms=2000, tasks_max=2),
            f"{self.name}-index": index | unwrap | by_id,
            self.name: documented(self.name, url=self.source.url, tables=tables, topic_creation_default_partitions=3),
        }

    def check(self, cluster, store, search):
        table = lambda database, name: database.sql(f"SELECT * FROM {name} ORDER BY id")
        rows = table(self.source, "orders")
        until_equal("the tables are equal", lambda: rows, lambda: table(self.target, "orders_copy"), 300)

        micros = lambda at: at and (at - at.__class__(1970, 1, 1)) // at.resolution
        expected = [{"id": id, "n": n, "note": note, "exact": None if exact is None else f"{exact:f}", "at": micros(at)} for id, n, note, exact, at in rows]
        until_equal("the documents are equal", lambda: expected, lambda: sorted(search.documents(self.topic).values(), key=lambda row: row["id"]), 300)

        # The sinks have all records by now, so the topic is complete once it gives the same rows.
        topic, offsets, changes, state, reads = Topics(cluster, self.topic), [], [], {}, []

        def replayed():
            while messages := topic.poll():
                for message in messages:
                    offsets.append((message.partition(), message.offset()))
                    id, value = json.loads(message.key())["payload"]["id"], message.value() and json.loads(message.value())["payload"]
                    state[id] = value and value["after"]
                    if value and value["op"] == "r":
                        reads.append(id)
                    elif value:
                        changes.append((value["op"], *list(value["source"].values())[-2:]))
            return [state[id] for id in sorted(state) if state[id]]

        until_equal("the topic has all rows", lambda: expected, replayed)
        assert len(reads) == len(set(reads)), "a row of the snapshot is in the topic twice"
        assert len(set(changes)) == len(changes), "a change is in the topic twice"
        in_bucket = lambda: [(row["partition"], row["offset"]) for row in stored(store, f"changes/{self.topic}")]
        until_equal("the bucket has each offset once", lambda: replayed() and sorted(offsets), in_bucket, 300)
        print(f"{self.topic}: {len(rows)} equal rows and documents; {len(offsets)} offsets once in {self.format}; {len(reads)} rows of snapshots and {len(changes)} changes")


def runs_on(task, worker):
    return int(task["worker_id"].rpartition(":")[2]) == worker.port


def kill_worker(victim, survivor, names):
    """Returns the seconds until all tasks run on other workers."""
    began = time.monotonic()
    victim.kill()

    def has_moved():
        tasks = [task for name in names for task in survivor.tasks(name) or [{"state": None}]]
        return all(task["state"] == "RUNNING" and not runs_on(task, victim) for task in tasks)

    until("the tasks run elsewhere", has_moved)
    seconds = time.monotonic() - began
    victim.start()
    return seconds


def run_pipelines(stack):
    rng = random.Random(ROUNDS)
    cluster, postgres, mysql, store, search = (stack.enter_context(server) for server in (Kauri(), Postgres(), MySql(), Minio(), OpenSearch()))
    workers = [stack.enter_context(Worker(cluster, "distributed", "--group", "pipelines")) for _ in range(3)]
    pipelines = [Pipeline("shop", postgres, mysql, "shop.public.orders", "parquet"), Pipeline("store", mysql, postgres, "store.shop.orders", "json")]
    writers = [Writer(Orders(postgres, columns=columns("timestamp"))), Writer(Orders(mysql, columns=columns("datetime(6)")))]
    for writer in writers:
        writer.orders.create("orders_copy")
        writer.orders.change(SNAPSHOT_ROWS, "i")
        database = writer.orders.database
        database.sql("CREATE TABLE filler (id int PRIMARY KEY)")
        database.sql("INSERT INTO filler VALUES " + ", ".join(f"({id})" for id in range(FILLER_ROWS)))
        writer.start()

    position = lambda name: json.dumps(workers[0].rest("GET", f"/connectors/{name}/offsets")[1])

    def owner(name):
        task = until(f"{name} runs", lambda: [task for task in workers[0].tasks(name) if task["state"] == "RUNNING"])[0]
        return next(worker for worker in workers if runs_on(task, worker))

    names, failovers = [], []
    for pipeline in pipelines:
        for name, config in pipeline.configs(store, search).items():
            workers[0].create(name, config)
            names.append(name)
        victim = owner(pipeline.name)
        until("the snapshot has begun", lambda: '"after": ["' in position(pipeline.name))
        assert '"snapshot": true' in position(pipeline.name), "the snapshot has ended before the kill"
        failovers.append(kill_worker(victim, workers[workers.index(victim) - 1], names))

    def until_all_move():
        copied = lambda pipeline: pipeline.target.sql("SELECT coalesce(max(id), 0) FROM orders_copy")[0][0]
        newest = [pipeline.source.sql("SELECT max(id) FROM orders")[0][0] for pipeline in pipelines]
        until("new rows arrive", lambda: all(copied(pipeline) > id for pipeline, id in zip(pipelines, newest)), 300)

    for round in range(ROUNDS):
        until_all_move()
        victim = owner(rng.choice(names) if round % 2 else rng.choice(pipelines).name)
        failovers.append(kill_worker(victim, workers[workers.index(victim) - 1], names))
        cluster.kill(round % 3)
        until_all_move()
        cluster.start(round % 3)
        for database in postgres, mysql:
            database.kill()
            database.start()
            until_all_move()
        print(f"round {round + 1}: killed a worker, a broker and both databases", flush=True)

    for writer in writers:
        writer.stops.set()
        writer.join()
    for pipeline in pipelines:
        pipeline.check(cluster, store, search)
    print(f"a dead worker's tasks ran elsewhere after {', '.join(f'{seconds:.1f}' for seconds in failovers)} s")
    assert max(failovers) < FAILOVER_SECONDS


def test_pipelines_survive_kills():
    with contextlib.ExitStack() as stack:
        run_pipelines(stack)
