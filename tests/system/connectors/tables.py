"""Tables with every type that change capture knows, random changes to them, and what the tests of both databases share."""

import contextlib
import datetime
import decimal
import json
import random
import re
import subprocess
import uuid

import psycopg
import pymysql

from harness import PASSWORD, until
from harness.servers import Postgres
from workers import Topics

PLAIN = {"key_converter_schemas_enable": "false", "value_converter_schemas_enable": "false"}


def integer(low, high):
    return lambda r: r.choice([low, high, 0, r.randint(low, high), r.randint(low, high)])


def moment(first, last):
    start, span = datetime.datetime(first, 1, 2), datetime.datetime(last, 1, 1) - datetime.datetime(first, 1, 2)
    return lambda r: (start + span * r.random()).replace(microsecond=r.choice([0, 120000, r.randrange(1000000)]))


def clock(r):
    return moment(2000, 2001)(r).time().isoformat()


def duration(r):
    return f"{r.choice(['', '-'])}{r.choice([0, r.randrange(838)])}{clock(r)[2:]}"


def text(r):
    return "".join(r.choices("abc xyz'\"\\\n\t%é€😀", k=r.randrange(20)))


def document(r):
    return json.dumps({"name": text(r), "n": [r.randrange(-70000, 70000), None, True, 0.5], "a": {}})


def number(r):
    return decimal.Decimal(r.choice([0, r.randint(-(10**29), 10**29), r.randint(-999, 999)])).scaleb(-9)


# Columns as name, type and a function of a random generator.
POSTGRES_COLUMNS = [
    ("flag", "boolean", lambda r: r.random() < 0.5),
    ("small", "smallint", integer(-(2**15), 2**15 - 1)),
    ("medium", "integer", integer(-(2**31), 2**31 - 1)),
    ("large", "bigint", integer(-(2**63), 2**63 - 1)),
    ("single", "real", lambda r: r.uniform(-1000, 1000)),
    ("wide", "double precision", lambda r: r.uniform(-1, 1) * 10 ** r.randint(-30, 30)),
    ("exact", "numeric(30, 9)", number),
    ("free", "numeric", number),
    ("note", "text", text),
    ("padded", "char(24)", text),
    ("bytes", "bytea", lambda r: r.randbytes(r.randrange(12))),
    ("day", "date", lambda r: moment(1600, 9999)(r).date()),
    ("clock3", "time(3)", clock),
    ("clock6", "time", clock),
    ("zoned_clock", "timetz", lambda r: clock(r) + r.choice(["+00", "+05:30", "-08"])),
    ("at3", "timestamp(3)", moment(1900, 2200)),
    ("at6", "timestamp", moment(1900, 2200)),
    ("zoned3", "timestamptz(3)", moment(1900, 2200)),
    ("zoned6", "timestamptz", moment(1900, 2200)),
    ("token", "uuid", lambda r: uuid.UUID(int=r.getrandbits(128))),
    ("document", "jsonb", document),
    ("mood", "mood", lambda r: r.choice(["sad", "so so", "glad"])),
]
MYSQL_COLUMNS = [
    ("flag", "boolean", integer(0, 1)),
    ("tiny", "tinyint unsigned", integer(0, 255)),
    ("small", "smallint", integer(-(2**15), 2**15 - 1)),
    ("born", "year", lambda r: r.randint(1901, 2155)),
    ("medium", "mediumint", integer(-(2**23), 2**23 - 1)),
    ("natural_", "int unsigned", integer(0, 2**32 - 1)),
    ("large", "bigint", integer(-(2**63), 2**63 - 1)),
    ("huge", "bigint unsigned", integer(0, 2**63 - 1)),
    ("single", "float", lambda r: r.randint(-8000, 8000) / 8),
    ("wide", "double", lambda r: r.uniform(-1, 1) * 10 ** r.randint(-30, 30)),
    ("exact", "decimal(30, 9)", number),
    ("note", "text", text),
    ("western", "varchar(24) CHARACTER SET latin1", lambda r: text(r).replace("😀", "œ")),
    ("padded", "char(100)", text),
    ("bytes", "blob", lambda r: r.randbytes(r.randrange(12))),
    ("fixed", "binary(8)", lambda r: r.randbytes(r.randrange(8))),
    ("bit1", "bit(1)", integer(0, 1)),
    ("bit11", "bit(11)", integer(0, 2047)),
    ("day", "date", lambda r: moment(1600, 9999)(r).date()),
    ("clock6", "time(6)", clock),
    ("at3", "datetime(3)", moment(1900, 2200)),
    ("at6", "datetime(6)", moment(1900, 2200)),
    ("zoned0", "timestamp NULL", moment(1971, 2037)),
    ("zoned6", "timestamp(6) NULL", moment(1971, 2037)),
    ("document", "json", document),
    ("mood", "enum('sad', 'so so', 'glad')", lambda r: r.choice(["sad", "so so", "glad"])),
    ("tags", "set('a', 'b', 'c')", lambda r: ",".join(r.sample("abc", r.randrange(4)))),
]


class Orders:
    """A table whose key is `id`, and seeded changes to it."""

    def __init__(self, database, name="orders", columns=None, seed=1):
        is_postgres = isinstance(database, Postgres)
        self.database, self.name, self.random = database, name, random.Random(seed)
        self.columns = list(columns or (POSTGRES_COLUMNS if is_postgres else MYSQL_COLUMNS))
        self.ids, self.next_id = [], 1
        if is_postgres and not database.sql("SELECT to_regtype('mood')")[0][0]:
            database.sql("CREATE TYPE mood AS ENUM ('sad', 'so so', 'glad')")
        self.create(name)

    def create(self, name):
        """Creates an empty table like this one."""
        self.database.sql(f"CREATE TABLE {name} (id bigint PRIMARY KEY, {', '.join(f'{c[0]} {c[1]}' for c in self.columns)})")

    def add_column(self, *copies):
        self.columns.append(("added", "integer", integer(0, 9)))
        for table in *copies, self.name:
            self.database.sql(f"ALTER TABLE {table} ADD COLUMN added integer")

    def change(self, count, operations="iiiiiuuudk"):
        """Inserts, updates, deletes and changes keys, in transactions of up to 50 changes. Returns the records to expect."""
        records = 0
        with self.database.connect() as connection, connection.cursor() as cursor:
            while count > 0:
                cursor.execute("BEGIN")
                for _ in range(size := min(count, self.random.randint(1, 50))):
                    records += self.change_one(cursor, self.random.choice(operations) if self.ids else "i")
                cursor.execute("COMMIT")
                count -= size
        return records

    def change_one(self, cursor, operation):
        names = [column[0] for column in self.columns]
        values = [None if self.random.random() < 0.1 else column[2](self.random) for column in self.columns]
        new = self.next_id = self.next_id + 1
        if operation == "i":
            cursor.execute(f"INSERT INTO {self.name} (id, {', '.join(names)}) VALUES (%s{', %s' * len(names)})", [new, *values])
            self.ids.append(new)
            return 1
        index = self.random.randrange(len(self.ids))
        old = self.ids[index]
        if operation == "u":
            cursor.execute(f"UPDATE {self.name} SET {', '.join(f'{name} = %s' for name in names)} WHERE id = %s", [*values, old])
            return cursor.rowcount
        if operation == "d":
            cursor.execute(f"DELETE FROM {self.name} WHERE id = %s", [self.ids.pop(index)])
            return 2 * cursor.rowcount
        cursor.execute(f"UPDATE {self.name} SET id = %s WHERE id = %s", [new, old])
        self.ids[index] = new
        return 3 * cursor.rowcount


def rows(database, table):
    """As text, because Python has no value for some types. A time with a zone is captured in UTC."""
    if not isinstance(database, Postgres):
        columns = [f"cast({column[0]} AS binary)" for column in database.sql(f"SHOW COLUMNS FROM {table}")]
        return database.sql(f"SELECT {', '.join(columns)} FROM {table} ORDER BY id, {', '.join(columns)}")
    names = database.sql("SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = %s::regclass AND attnum > 0 ORDER BY attnum", [table])
    columns = [f"({name} AT TIME ZONE 'UTC')::text" if name == "zoned_clock" else f"{name}::text" for (name,) in names]
    return database.sql(f"SELECT {', '.join(columns)} FROM {table} ORDER BY 1", options="-c extra_float_digits=3")


def until_equal(what, expected, found, seconds=120):
    """Waits until two functions give the same list, and shows a difference if they never do."""
    try:
        until(what, lambda: expected() == found(), seconds)
    except AssertionError as error:
        left, right = expected(), found()
        difference = next((pair for pair in zip(left, right) if pair[0] != pair[1]), None)
        raise AssertionError(f"{error}: {len(left)} expected, {len(right)} found, first difference {difference}") from None


def until_copied(database, table, copy):
    until_equal(f"{copy} equals {table}", lambda: rows(database, table), lambda: rows(database, copy))


def assert_refused(worker, config, *words):
    """The worker refuses the configuration, and says so."""
    status, response = worker.rest("PUT", "/connectors/refused/config", config)
    assert status == 400 and all(word in response["message"] for word in words), (words, status, response)
    assert PASSWORD not in str(response)


def until_failed(worker, name, words):
    def has_failed():
        return any(task["state"] == "FAILED" and words in task["trace"] for task in worker.tasks(name))

    until(f"{name} fails with '{words}'", has_failed)


def advised_delete(worker, name):
    """The statement that a sink's failure advises."""
    return until("the advice", lambda: re.search("`(DELETE .*?)`", "".join(task.get("trace", "") for task in worker.tasks(name))))[1]


def stop(worker, name):
    worker.rest("PUT", f"/connectors/{name}/stop")
    until(f"{name} has stopped", lambda: worker.rest("GET", f"/connectors/{name}/status")[1]["connector"]["state"] == "STOPPED")


def restart_without_offsets(worker, name):
    stop(worker, name)
    until("the offsets are deleted", lambda: worker.rest("DELETE", f"/connectors/{name}/offsets")[0] == 200)
    worker.rest("PUT", f"/connectors/{name}/resume")


def request_snapshot(worker, name, **changes):
    """What the errors about missing changes advise."""
    request = {"snapshot.request": str(uuid.uuid4()), "snapshot.request.truncate": "true"} | changes
    assert worker.rest("PATCH", f"/connectors/{name}/config", request)[0] == 200


def until_warned(worker, name, words):
    until(f"{name} warns of '{words}'", lambda: any(words in str(task.get("warnings")) for task in worker.tasks(name)))


def until_noted(worker, name, words):
    until(f"{name} has a note about '{words}'", lambda: any(words in str(task.get("notes")) for task in worker.tasks(name)))


def until_healthy(worker, name):
    until(f"{name} has no warning", lambda: {(task["state"], *(task.get("warnings") or [])) for task in worker.tasks(name)} == {("RUNNING",)})


def until_same(source, target, query):
    """The target need not have the table yet."""

    def found():
        with contextlib.suppress(psycopg.ProgrammingError, pymysql.ProgrammingError, pymysql.OperationalError):
            return sorted(target.sql(query), key=repr)
        return []

    until_equal(f"`{query}` gives the same", lambda: sorted(source.sql(query), key=repr), found)


def summary(records):
    """Key and operation of records without schemas. A tombstone has the operation None."""
    return [(key and key["id"], value and value["op"]) for key, value in records]


def certificate(directory):
    """Makes an authority and a certificate for 127.0.0.1. Returns the paths of the authority, the certificate and its key."""

    def request(name, *more):
        files = ["-keyout", directory / f"{name}.key", "-out", directory / f"{name}.pem", "-subj", f"/CN={name}"]
        subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *files, *more], check=True, capture_output=True)

    request("authority")
    signed = ["-CA", directory / "authority.pem", "-CAkey", directory / "authority.key"]
    request("server", *signed, "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE")
    return directory / "authority.pem", directory / "server.pem", directory / "server.key"


def follow_through_kills(cluster, database, worker, orders, topic, expected):
    """Each further change reaches `orders_copy`, and comes once after the `expected` records of `topic`."""
    expected += orders.change(1000)
    orders.add_column("orders_copy")
    expected += orders.change(500)
    database.kill()
    database.start()
    expected += orders.change(1000)
    worker.kill()
    expected += orders.change(500)
    worker.start()
    database.sql("INSERT INTO orders (id) VALUES (-100)")
    until_copied(database, "orders", "orders_copy")
    last_key, _ = Topics(cluster, topic).take(expected + 1)[-1]
    assert last_key["payload"] == {"id": -100}, f"records are missing or repeated: number {expected + 1} is {last_key}"
