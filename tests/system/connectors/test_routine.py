"""Routine work on a database raises no alarm: no warning, no failed task, and no table is sent again.

A source captures a whole schema into the guide's sink, at default settings. After each step the source has surveyed
its catalog, each suspicion has had its comparison, and the copy is right.
"""

import json
import re

import pytest
from pymysql.constants import COMMAND

from harness import until
from harness.clusters import Kauri
from harness.servers import MySql, Postgres
from tables import until_same
from workers import Topics, Worker, documented

pytestmark = pytest.mark.full

ROWS = 200


def restart(database):
    database.kill()
    database.start()


def prepared_set(database):
    with database.connect() as connection:
        connection._execute_command(COMMAND.COM_STMT_PREPARE, "SET NAMES utf8mb4")
        statement = connection._read_packet().get_all_data()[1:5]
        connection._execute_command(COMMAND.COM_STMT_EXECUTE, statement + b"\0\1\0\0\0")
        connection._read_packet()


MYSQL_TABLES = [
    "CREATE TABLE users (id int PRIMARY KEY, name varchar(40), role enum('a', 'b'))",
    "CREATE TABLE events (id int PRIMARY KEY, name varchar(40))",
]
MYSQL_STEPS = {
    "a restart": [restart],
    "a prepared SET": [prepared_set],
    "SET in a procedure": ["CREATE PROCEDURE work() BEGIN SET @x = 1; END", "CALL work()"],
    "an online schema change": [
        "CREATE TABLE _users_new LIKE users",
        "ALTER TABLE _users_new ADD INDEX (role)",
        "INSERT INTO _users_new TABLE users",
        "RENAME TABLE users TO _users_old, _users_new TO users",
        "DROP TABLE _users_old",
    ],
    "a cascade that does not fire": ["ALTER TABLE events ADD FOREIGN KEY (id) REFERENCES users (id) ON DELETE CASCADE"],
    "the same primary key": ["ALTER TABLE users DROP PRIMARY KEY, ADD PRIMARY KEY (id)"],
    "a longer varchar": ["ALTER TABLE users MODIFY name varchar(600)"],
    "a value of an enum": ["ALTER TABLE users MODIFY role enum('a', 'b', 'c')"],
    "a comment": ["ALTER TABLE users CHANGE name name varchar(600) COMMENT 'in full'"],
    "a check": ["ALTER TABLE users ADD CHECK (name IS NOT NULL)"],
    "an index": ["ALTER TABLE users ADD INDEX (name)"],
    "a column": ["ALTER TABLE users ADD note text, ALTER role SET DEFAULT 'a'"],
    "maintenance": ["OPTIMIZE TABLE users", "ANALYZE TABLE events", "FLUSH BINARY LOGS"],
    "a parent without children is deleted": ["INSERT INTO users (id, name) VALUES (-1, '')", "DELETE FROM users WHERE id = -1"],
}
POSTGRES_TABLES = [
    "CREATE TYPE role AS ENUM ('a'); CREATE TABLE users (id int PRIMARY KEY, name varchar(40), role role)",
    "CREATE TABLE events (id int PRIMARY KEY, name text) PARTITION BY RANGE (id)",
    "CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (5000)",
    "CREATE TABLE _obsolete (id int PRIMARY KEY); INSERT INTO _obsolete VALUES (1)",
]
POSTGRES_STEPS = {
    "a restart": [restart],
    "a wider key": ["ALTER TABLE users ALTER id TYPE bigint"],
    "a dropped table": ["DROP TABLE _obsolete"],
    "VACUUM FULL of a partitioned table": ["VACUUM FULL events"],
    "CREATE TABLE AS": ["CREATE TABLE _scratch AS TABLE users"],
    "VACUUM FULL and a harmless ALTER": ["VACUUM FULL users", "ALTER TABLE users ALTER name SET NOT NULL, ADD note text"],
    "a longer varchar": ["ALTER TABLE users ALTER name TYPE varchar(60)"],
    "a value of an enum": ["ALTER TYPE role ADD VALUE 'b'"],
    "an index": ["CREATE INDEX CONCURRENTLY ON users (name)", "REINDEX TABLE CONCURRENTLY users"],
    "a partition": ["CREATE TABLE events_2 PARTITION OF events DEFAULT", "INSERT INTO events VALUES (5000)"],
    "a dropped column": ["ALTER TABLE users DROP note"],
    "a dropped column of an enum": ["ALTER TABLE users DROP role"],
    "a truncation": ["TRUNCATE events"],
}
CASES = {
    "mysql": (lambda: MySql("8.4"), "shop", "store", MYSQL_TABLES, MYSQL_STEPS),
    "postgres": (Postgres, "public", "shop", POSTGRES_TABLES, POSTGRES_STEPS),
}


@pytest.mark.parametrize("server, schema, example, tables, steps", CASES.values(), ids=CASES)
def test_routine_work_raises_no_alarm(server, schema, example, tables, steps):
    def tasks():
        found = worker.tasks("source") + worker.tasks("copy")
        assert all(task["state"] != "FAILED" and not task.get("warnings") for task in found), f"after {step}: {found}"
        return found

    def has_no_suspicion():
        position = worker.rest("GET", "/connectors/source/offsets")[1]["offsets"][0]["offset"]
        return tasks() and not any(position["tables"][f"{schema}.{table}"].get("suspicions") for table in ("users", "events"))

    def insert(ids):
        for table in "users", "events":
            source.sql(f"INSERT INTO {table} (id, name) VALUES " + ", ".join(f"({id}, 'n')" for id in ids))

    with Kauri(1) as cluster, server() as source, Postgres() as target, Worker(cluster, "distributed", "--group", "routine") as worker:
        for statement in tables:
            source.sql(statement)
        insert(range(ROWS))
        worker.create("source", documented(example, url=source.url, tables=rf"{schema}\..*", topic_prefix="db"))
        until("the end of the snapshots", lambda: worker.has_read_snapshots("source"))
        worker.create("copy", documented("copy", url=target.url, topics="", topics_regex=r"db\..*", table="${table}"))
        topics = Topics(cluster, f"db.{schema}.users", f"db.{schema}.events")
        topics.take(2 * ROWS)
        for number, (step, actions) in enumerate(steps.items(), 1000):
            for action in actions:
                action(source) if callable(action) else source.sql(action)
            insert([number])
            # Only a survey finds this table.
            source.sql(f"CREATE TABLE marker{number} (id int PRIMARY KEY)")
            until("a survey", lambda: tasks() and f"marker{number}" in str(worker.rest("GET", "/connectors/source/offsets")))
            for table in "users", "events":
                until_same(source, target, f"SELECT id, name FROM {table}")
            until(f"the comparisons after {step}", has_no_suspicion)
            until("no snapshot is left", lambda: worker.has_read_snapshots("source"))
            operations = [json.loads(it.value())["payload"]["op"] for it in topics.poll() if it.value()]
            assert "r" not in operations, f"a table was sent again after {step}"
        until("the sink shows no lag", lambda: not any(it["lag"] for it in worker.rest("GET", "/connectors/copy/lag")[1]))
        # The log also has the warnings that came and went between two looks.
        assert [line for line in re.findall(".* (?:WARN|ERROR) .*", worker.log()) if "will retry" not in line] == []
