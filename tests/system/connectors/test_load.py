"""A loaded database is copied into an empty one by two workers, through kills, migrations and a restore of the target.

PostgreSQL has pgbench at scale 10, and MySQL a load of transfers. `verify` and a comparison of the databases' own
checksums must both find the copy equal.
"""

import contextlib
import os
import random
import subprocess
import threading
import time

import psycopg
import pymysql
import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.servers import MySql, Postgres
from workers import Worker, documented

pytestmark = pytest.mark.full

SECONDS = int(os.environ.get("LOAD_SECONDS", 600))
PER_SECOND = 200
MEMORY_MAX = 128


class Pgbench:
    source, schema, accounts, key = "shop", "public", "pgbench_accounts", "aid"

    def __init__(self, database):
        self.database = database
        self.run("--initialize", "--scale=10", "--quiet")
        database.sql("ALTER TABLE pgbench_history REPLICA IDENTITY FULL")

    def run(self, *words):
        command = [f"{self.database.programs}/pgbench", *words, self.database.url]
        subprocess.run(command, check=True, cwd=self.database.directory, env={"PGPASSWORD": PASSWORD})

    def load(self, seconds):
        """Returns the end and the seconds of each transaction."""
        self.run("--no-vacuum", "--client=4", f"--rate={PER_SECOND}", f"--time={seconds}", "--log")
        [log] = self.database.directory.glob("pgbench_log*")
        lines = [line.split() for line in log.read_text().splitlines()]
        log.unlink()
        # The second number includes the time by which a transaction began late.
        return [(int(line[4]), (int(line[2]) - int(line[6])) / 1e6) for line in lines]


class Transfers:
    source, schema, accounts, key = "store", "shop", "accounts", "id"

    def __init__(self, database):
        self.database = database
        digits = ", ".join(f"(SELECT 0 n {' '.join(f'UNION SELECT {n}' for n in range(1, 10))}) d{at}" for at in range(6))
        number = " + ".join(f"d{at}.n * {10**at}" for at in range(6))
        database.sql("CREATE TABLE accounts (id int PRIMARY KEY, balance decimal(12, 2), note varchar(80), changed datetime(6))")
        database.sql(f"INSERT INTO accounts SELECT {number} id, 0, repeat('x', 60), NULL FROM {digits} ORDER BY id")
        database.sql("CREATE TABLE history (account int, amount decimal(12, 2))")

    def load(self, seconds):
        rng, began, times = random.Random(1), time.time(), []
        with self.database.connect() as connection, connection.cursor() as cursor:
            while (start := time.time()) < began + seconds:
                one, other, amount = rng.randrange(10**6), rng.randrange(20), rng.randrange(9999) / 100
                cursor.execute("BEGIN")
                cursor.execute("UPDATE accounts SET balance = balance + IF(id = %s, %s, -%s), changed = now(6) WHERE id IN (%s, %s)", [one, amount, amount, one, other])
                cursor.execute("INSERT INTO history VALUES (%s, %s)", [other, amount])
                if rng.random() < 0.02:
                    cursor.execute("DELETE FROM accounts WHERE id = %s", [one])
                cursor.execute("COMMIT")
                times.append((time.time(), time.time() - start))
                time.sleep(max(0, began + len(times) / PER_SECOND - time.time()))
        return times


def lag(worker):
    return sum(it["lag"] for it in worker.rest("GET", "/connectors/copy/lag")[1])


def checksum(database, table):
    """The count of rows and the sum of their hashes, as the server computes them."""
    with contextlib.suppress(psycopg.ProgrammingError, pymysql.ProgrammingError):
        if isinstance(database, Postgres):
            return database.sql(f"SELECT count(*), sum(hashtextextended(t::text, 0)) FROM {table} t")[0]
        columns = ", ".join(f"quote({column[0]})" for column in database.sql(f"SHOW COLUMNS FROM {table}"))
        return database.sql(f"SELECT count(*), sum(crc32(concat_ws(',', {columns}))) FROM {table}")[0]


@pytest.mark.parametrize("kind, server", [(Pgbench, Postgres), (Transfers, lambda: MySql("8.4"))], ids=["postgres", "mysql"])
def test_a_loaded_database_is_copied(kind, server):
    with contextlib.ExitStack() as stack:
        cluster, source, target = (stack.enter_context(it) for it in (Kauri(), server(), server()))
        workers = [stack.enter_context(Worker(cluster, "distributed", "--group", "load")) for _ in range(2)]
        load, times, peaks, began = kind(source), [], [], time.time()
        is_verified = threading.Event()

        def keep_loading():
            times.extend(load.load(SECONDS))
            while not is_verified.is_set():
                times.extend(load.load(10))

        (loader := threading.Thread(target=keep_loading, daemon=True)).start()
        workers[0].create("source", documented(load.source, url=source.url, tables=f"{load.schema}.*", topic_prefix="db", topic_creation_default_partitions=3))
        workers[0].create("copy", documented("copy", url=target.url, topics="", topics_regex=r"db\..*", table="", tasks_max=2))

        def at(share, what):
            time.sleep(max(0, began + share * SECONDS - time.time()))
            print(f"{time.time() - began:.0f} s: {what}; {[task.get('progress') for task in workers[0].tasks('source')]}", flush=True)

        def kill(name):
            port = int(until(f"{name} runs", lambda: [it for it in workers[0].tasks(name) if it["state"] == "RUNNING"])[0]["worker_id"].rpartition(":")[2])
            (victim,) = [worker for worker in workers if worker.port == port]
            peaks.append(victim.peak_mebibytes())
            victim.kill()
            victim.start()

        until("the snapshot has begun", lambda: any(task.get("progress") for task in workers[0].tasks("source")))
        at(0.02, "kill the source's worker")
        kill("source")
        at(0.2, "add a table, and back the target up")
        source.sql("CREATE TABLE added (id int PRIMARY KEY, note text)")
        source.sql("INSERT INTO added VALUES " + ", ".join(f"({id}, 'row {id}')" for id in range(20000)))
        restore = target.back_up()
        at(0.35, "add a column, and kill a worker of the sink")
        source.sql(f"ALTER TABLE {load.accounts} ADD COLUMN extra int")
        source.sql(f"UPDATE {load.accounts} SET extra = 1 WHERE {load.key} BETWEEN 100 AND 199")
        kill("copy")
        at(0.5, "restore the target")
        restore()
        at(0.6, "kill the source's worker")
        kill("source")
        at(0.8, "verify under load")
        # The sink writes most rows again after the restore, and `verify` rightly reports a copy that is far behind.
        until("the sink has caught up under load", lambda: lag(workers[0]) < 50 * PER_SECOND, 300, 1)
        status, reports = workers[0].verify("source", "copy", wait=30)
        print(f"{time.time() - began:.0f} s:", {table: (report["rows"], report["changing"]) for table, report in reports.items()})
        is_verified.set()
        assert status == 0 and f"{load.schema}.added" in reports, str(reports)[:3000]
        loader.join()

        for table in reports:
            expected = checksum(source, table)
            until(f"{table} is equal", lambda: checksum(target, table) == expected, 300)
        assert workers[0].verify("source", "copy")[0] == 0
        target.sql(f"UPDATE {load.accounts} SET extra = 7 WHERE {load.key} = (SELECT min({load.key}) FROM (SELECT * FROM {load.accounts} WHERE extra = 1) t)")
        differences = [line for report in workers[0].verify("source", "copy")[1].values() for line in report["differences"]]
        assert len(differences) == 1 and "has extra=1, and its copy extra=7" in differences[0], differences
        peak, (longest, when) = max(peaks + [worker.peak_mebibytes() for worker in workers]), max((seconds, end - began) for end, seconds in times)
        print(f"{len(times)} transactions, of which the longest took {longest:.2f} s at {when:.0f} s; a worker's peak is {peak:.0f} MiB; found: {differences[0]}")
        assert peak < MEMORY_MAX and longest < 1
