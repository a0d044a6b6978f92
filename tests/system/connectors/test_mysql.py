"""`mysql-source` and `sql-sink` with a real MySQL, by the configurations of the guide."""

import itertools
import re
import uuid

import pymysql
import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.servers import MySql
from tables import PLAIN, Orders, advised_delete, assert_refused, certificate, duration, follow_through_kills, request_snapshot, restart_without_offsets, stop, summary, until_copied, until_failed, until_healthy, until_noted, until_warned
from workers import Topics, Worker, documented, guide

pytestmark = pytest.mark.full


@pytest.fixture(scope="module", params=["8.4", None], ids=["8.4", "9.6"])
def database(request):
    with MySql(request.param) as database:
        yield database


@pytest.fixture(scope="module")
def cluster(database):
    with Kauri(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def worker(cluster, database):
    with Worker(cluster, "distributed", "--group", "test", "--allow-path", database.directory) as worker:
        yield worker


def capture(worker, database, name, **changes):
    """Captures the table `name` into `<name>.shop.<name>`, and waits for the end of the snapshot."""
    worker.create(name, documented("store", url=database.url, tables=f"shop.{name}", topic_prefix=name, **changes))
    until("the end of the snapshot", lambda: worker.has_read_snapshots(name))


def copy(worker, database, name, **changes):
    config = documented("copy", url=database.url, topics=f"{name}.shop.{name}", table=f"{name}_copy", **changes)
    worker.create(f"{name}-copy", config)


def script(database, *statements):
    with database.connect() as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def test_a_table_follows_another(cluster, database, worker):
    """Every type, an added column, and a kill of the worker and of the database."""
    orders = Orders(database)
    orders.create("orders_copy")
    expected = orders.change(1000, "i")
    worker.create("store", documented("store", url=database.url))
    worker.create("copy", documented("copy", url=database.url, topics="store.shop.orders"))
    until_copied(database, "orders", "orders_copy")
    follow_through_kills(cluster, database, worker, orders, "store.shop.orders", expected)


def test_rare_values_are_the_same_in_the_snapshot_and_in_the_log(cluster, database, worker):
    columns = [(f"clock{digits}", f"time({digits})", duration) for digits in range(7)] + [
        ("huge", "bigint unsigned", lambda r: r.randrange(2**64)),
        ("born", "year", lambda r: r.choice([0, 1901])),
        ("filled", "decimal(8, 2) zerofill", lambda r: r.randrange(1000) / 4),
        ("embedding", "vector(2)" if database.sql("SELECT version() > '9'")[0][0] else "blob", lambda r: b"\0\0\x80\x3f" * 2),
        ("place", "geometry", lambda r: b"\0\0\0\0\1\1\0\0\0" + b"\0" * 16),
        ("western", "enum('é', '€') CHARACTER SET latin1", lambda r: r.choice("é€")),
        ("note", "varchar(9) CHARACTER SET latin1", lambda r: "é€"),
        ("emoji", "tinytext", lambda r: "😀"),
        ("bits", "bit(64)", lambda r: r.randrange(2**64)),
    ]
    rare = Orders(database, "rare", columns)
    rare.create("rare_copy")
    rare.change(200, "i")
    capture(worker, database, "rare")
    copy(worker, database, "rare")
    database.sql("UPDATE rare SET id = -id ORDER BY id")
    records = [value["payload"] | {"schema": value["schema"]} for _, value in Topics(cluster, "rare.shop.rare").take(800) if value]
    for read, deleted in zip(records[:200], records[200::2], strict=True):
        assert (read["after"], read["schema"]) == (deleted["before"], deleted["schema"]), (read["after"], deleted["before"])
    until_copied(database, "rare", "rare_copy")


def test_keys_are_compared_exactly(cluster, database, worker):
    """As floats the numbers would be equal, and as UTF-8 the bytes."""
    for table in "exact", "exact_copy":
        database.sql(f"CREATE TABLE {table} (id bigint unsigned, d decimal(30, 9), b varbinary(2), PRIMARY KEY (d, b, id))")
    keys = list(itertools.product([2**64 - 1, 2**64 - 2], [f"{10**20}.000000001", f"{10**20}.000000002"], [b"\xfe", b"\xff"]))
    for key in keys:
        database.sql("INSERT INTO exact VALUES (%s, %s, %s)", key)
    capture(worker, database, "exact")
    copy(worker, database, "exact")
    database.sql("DELETE FROM exact LIMIT 1")
    database.sql("INSERT INTO exact VALUES (0, 0, '')")
    until_copied(database, "exact", "exact_copy")


def test_every_kind_of_transaction_is_read_once(cluster, database, worker):
    script(database, "CREATE TABLE kinds (id int PRIMARY KEY, day date)", "INSERT INTO kinds (id) VALUES (0)")
    capture(worker, database, "kinds", **PLAIN)
    topic = Topics(cluster, "kinds.shop.kinds")
    insert = "INSERT INTO kinds (id) VALUES ({})".format
    script(database, "BEGIN", insert(1), "SAVEPOINT kinds", insert(9), "ROLLBACK TO kinds", insert(2), "COMMIT")
    script(database, "SET gtid_next = 'AUTOMATIC:night'", insert(3))
    script(database, "SET binlog_transaction_compression = ON", "BEGIN", insert(4), insert(5), "COMMIT")
    script(database, "CREATE TABLE other SELECT * FROM kinds", "XA START 'x'", "DELETE FROM other", "XA END 'x'", "XA PREPARE 'x'", "XA COMMIT 'x'")
    script(database, "SET sql_mode = ''", "INSERT INTO kinds VALUES (6, '0000-00-00')")
    records = topic.take(7)
    assert summary(records) == [(0, "r"), *[(id, "c") for id in range(1, 7)]]
    assert records[-1][1]["after"] == {"id": 6, "day": None}
    stop(worker, "kinds")
    script(database, "FLUSH BINARY LOGS", insert(7))
    worker.rest("PUT", "/connectors/kinds/resume")
    assert summary(topic.take(1)) == [(7, "c")]

    count = 8
    for statements, words in [
        (["XA START 'y'", insert(10), "XA END 'y'", "XA PREPARE 'y'", "XA ROLLBACK 'y'"], "an XA transaction"),
        (["SET binlog_row_image = MINIMAL", "UPDATE kinds SET day = '2020-01-01'"], "binlog_row_image"),
        (["SET binlog_format = STATEMENT", "UPDATE kinds SET day = NULL"], "binlog_format=STATEMENT"),
        (["SET sql_mode = ALLOW_INVALID_DATES", "UPDATE kinds SET day = '2021-02-31'", "UPDATE kinds SET day = NULL"], "malformed value of day"),
    ]:
        script(database, *statements)
        until_failed(worker, "kinds", words)
        restart_without_offsets(worker, "kinds")
        assert summary(topic.take(count)) == [(id, "r") for id in range(count)]

    stop(worker, "kinds")
    script(database, insert(8), "FLUSH BINARY LOGS")

    def is_purged():
        database.sql(f"PURGE BINARY LOGS TO '{database.sql('SHOW BINARY LOG STATUS')[0][0]}'")
        return len(database.sql("SHOW BINARY LOGS")) == 1

    until("the log is purged", is_purged)
    worker.rest("PUT", "/connectors/kinds/resume")
    until_failed(worker, "kinds", "has purged")


def test_rejected_records_change_no_row(cluster, database, worker):
    """MySQL's upsert would overwrite the row that has the same `mail`, and by default cuts what is too long."""
    script(
        database,
        "CREATE TABLE picky (id int PRIMARY KEY, mail text)",
        "CREATE TABLE picky_copy (id int AUTO_INCREMENT PRIMARY KEY, mail varchar(3) UNIQUE)",
        "INSERT INTO picky VALUES (0, 'ann'), (1, 'ann'), (2, 'barbara'), (3, 'cy')",
        "SET GLOBAL sql_mode = ''",
    )
    capture(worker, database, "picky")
    copy(worker, database, "picky", conflict_timeout_ms=500, auto_evolve="false", errors_tolerance="all", errors_deadletterqueue_topic_name="dead")
    assert [key["payload"]["id"] for key, _ in Topics(cluster, "dead").take(2)] == [1, 2]
    until("the other rows", lambda: database.sql("SELECT * FROM picky_copy ORDER BY id") == [(0, "ann"), (3, "cy")])


def test_a_key_may_change_only_in_its_case(cluster, database, worker):
    script(database, "CREATE TABLE users (id varchar(20) PRIMARY KEY)", "CREATE TABLE users_copy LIKE users")
    database.sql("INSERT INTO users VALUES " + ", ".join(f"('User{n}')" for n in range(60)))
    capture(worker, database, "users", topic_creation_default_partitions=4)
    database.sql("UPDATE users SET id = lower(id)")
    copy(worker, database, "users")
    until_copied(database, "users", "users_copy")


def test_only_another_primary_key_sends_a_table_again(cluster, database, worker):
    script(database, "CREATE TABLE seats (id int PRIMARY KEY, n int NOT NULL)", "INSERT INTO seats VALUES (1, 7)")
    capture(worker, database, "seats", topic_creation_default_partitions=1, **PLAIN)
    topic = Topics(cluster, "seats.shop.seats")
    script(database, "ALTER TABLE seats DROP PRIMARY KEY, ADD PRIMARY KEY (id)", "UPDATE seats SET n = 8")
    assert summary(topic.take(2)) == [(1, "r"), (1, "u")]
    until("no snapshot is left", lambda: worker.has_read_snapshots("seats"))
    database.sql("UPDATE seats SET n = 9")
    assert summary(topic.take(1)) == [(1, "u")]
    for key in {"n": 9}, {"id": 1}:
        database.sql(f"ALTER TABLE seats DROP PRIMARY KEY, ADD PRIMARY KEY ({', '.join(key)})")
        records = topic.take(2)
        assert [value["op"] for _, value in records] == ["t", "r"]
        assert records[1][0] == key


def test_a_table_without_a_key_is_created_and_follows(cluster, database, worker):
    log = Orders(database, "log")
    log.change(100, "i")
    script(database, "ALTER TABLE log DROP PRIMARY KEY", "INSERT INTO log SELECT * FROM log")
    capture(worker, database, "log", topic_creation_default_partitions=3)
    copy(worker, database, "log")
    log.change(200)
    database.sql("DELETE FROM log LIMIT 7")
    until("the copy exists", lambda: database.sql("SHOW TABLES LIKE 'log_copy'"))
    status, reports = worker.verify("log", "log-copy", wait=30)
    assert (status, reports["shop.log"]["rows"]) == (0, database.sql("SELECT count(*) FROM log")[0][0]), reports
    script(database, "TRUNCATE log", "INSERT INTO log (id) VALUES (1)")
    until_copied(database, "log", "log_copy")


def test_what_the_log_lacks_is_reported(cluster, database, worker):
    script(database, "CREATE TABLE owners (id int PRIMARY KEY)", "INSERT INTO owners VALUES (1), (2)")
    script(database, "CREATE TABLE swapped (id int PRIMARY KEY, FOREIGN KEY (id) REFERENCES owners (id) ON DELETE CASCADE)", "INSERT INTO swapped TABLE owners")
    capture(worker, database, "swapped")
    copy(worker, database, "swapped")
    script(database, "DELETE FROM owners WHERE id = 1")
    if database.sql("SELECT version() < '9'")[0][0]:
        until_warned(worker, "swapped", "changed by a cascade")
    script(database, "CREATE TABLE fresh (id int PRIMARY KEY)", "RENAME TABLE swapped TO stale, fresh TO swapped")
    until_warned(worker, "swapped", "replaced, and a copy was found to differ")


def test_a_migration_that_changes_values_reaches_the_copy(cluster, database, worker):
    script(database, "CREATE TABLE cut (id int PRIMARY KEY, price decimal(8, 2))", "CREATE TABLE cut_copy LIKE cut", "INSERT INTO cut VALUES (1, 1.25)")
    capture(worker, database, "cut")
    copy(worker, database, "cut")
    until_copied(database, "cut", "cut_copy")
    script(database, "SET sql_mode = ''", "ALTER TABLE cut MODIFY price decimal(8, 1)")
    until("the rounded value", lambda: database.sql("SELECT 1 FROM cut_copy WHERE price = 1.3"))
    for name in "cut", "cut-copy":
        until_healthy(worker, name)


def test_a_loaded_dump_is_reported(cluster, database, worker):
    script(database, "CREATE TABLE loaded (id int PRIMARY KEY)", "CREATE TABLE loaded_copy LIKE loaded")
    capture(worker, database, "loaded")
    copy(worker, database, "loaded")
    # As the output of mysqldump begins.
    script(database, "SET sql_log_bin = 0", f"SET GLOBAL gtid_purged = '+{uuid.uuid4()}:1-9'", "INSERT INTO loaded VALUES (1)")
    until_failed(worker, "loaded", "changes are missing")
    request_snapshot(worker, "loaded")
    until_copied(database, "loaded", "loaded_copy")


def test_a_copy_that_something_else_empties_stops(cluster, database, worker):
    script(database, "CREATE TABLE wiped (id int PRIMARY KEY)", "CREATE TABLE wiped_copy LIKE wiped", "INSERT INTO wiped VALUES (1)")
    capture(worker, database, "wiped")
    copy(worker, database, "wiped")
    until_copied(database, "wiped", "wiped_copy")
    script(database, "TRUNCATE wiped_copy", "INSERT INTO wiped VALUES (2)")
    database.sql(advised_delete(worker, "wiped-copy"))
    until_copied(database, "wiped", "wiped_copy")


def test_changes_without_logged_rows_are_reported_or_found(cluster, database, worker):
    script(database, "CREATE TABLE behind (id int PRIMARY KEY)", "CREATE TABLE behind_copy LIKE behind", "CREATE TABLE front LIKE behind")
    script(database, "CREATE VIEW shown AS SELECT * FROM behind", "CREATE TRIGGER pass AFTER INSERT ON front FOR EACH ROW INSERT INTO behind VALUES (NEW.id)")
    database.sql("SET GLOBAL local_infile = ON")
    capture(worker, database, "behind")
    copy(worker, database, "behind")
    (file := database.directory / "rows").write_text("3\n")
    for statement in "INSERT INTO front VALUES (1)", "INSERT INTO shown VALUES (2)", f"LOAD DATA LOCAL INFILE '{file}' INTO TABLE behind":
        with pymysql.connect(unix_socket=f"{database.directory}/socket", user="root", database="shop", autocommit=True, local_infile=True) as connection:
            connection.query("SET binlog_format = STATEMENT")
            connection.query(statement)
        until("the report", lambda: "binlog_format=STATEMENT" in str(worker.tasks("behind")))
        request_snapshot(worker, "behind")
        until_copied(database, "behind", "behind_copy")
        assert "STATEMENT" not in str(worker.tasks("behind"))

    script(database, "SET sql_log_bin = 0", "INSERT INTO behind VALUES (4)")
    assert worker.verify("behind", "behind-copy", wait=1)[1]["shop.behind"]["differences"] == ["the row id=4 is missing in the copy"]
    until_warned(worker, "behind", "a session that has set sql_log_bin")
    copy(worker, database, "behind", verify_wait_ms=1000, verify_load_percent=50)
    until_warned(worker, "behind-copy", "the copy of shop.behind differs")
    request_snapshot(worker, "behind")
    until("the copy is equal", lambda: "1 tables were equal" in str(worker.tasks("behind-copy")))
    assert "warnings" not in str(worker.tasks("behind") + worker.tasks("behind-copy"))
    with database.connect() as connection:
        connection.query("SET sql_log_bin = 0")
        until_noted(worker, "behind", "a session that has set sql_log_bin")
        worker.rest("PATCH", "/connectors/behind/config", {"warnings.clear": "while it is open"})
        until("the task has cleared them", lambda: "while it is open" in str(worker.rest("GET", "/connectors/behind/offsets")))
        until_noted(worker, "behind", "a session that has set sql_log_bin")
    digests = "SELECT ON performance_schema.events_statements_summary_by_digest"
    database.sql(f"REVOKE {digests} FROM cdc")
    until_noted(worker, "behind", "would not be noticed")
    database.sql(f"GRANT {digests} TO cdc")


def test_a_change_that_a_procedure_hides_is_found(cluster, database, worker):
    script(database, "CREATE TABLE hidden (id int PRIMARY KEY)", "INSERT INTO hidden VALUES (0)")
    script(database, "CREATE PROCEDURE hide() BEGIN SET sql_log_bin = 0; INSERT INTO hidden VALUES (1); SET sql_log_bin = 1; END")
    capture(worker, database, "hidden")
    copy(worker, database, "hidden", verify_wait_ms=1000, verify_load_percent=50)
    script(database, "CALL hide()")
    until_warned(worker, "hidden-copy", "the copy of shop.hidden differs")


def test_a_takeover_without_the_right_gtids_has_a_note(cluster, database, worker):
    script(database, "CREATE TABLE gap (id int PRIMARY KEY)", "INSERT INTO gap VALUES (1)")
    capture(worker, database, "gap")
    worker.rest("DELETE", "/connectors/gap")
    worker.create("heir", documented("store", url=database.url, tables="shop.gap", topic_prefix="gap", snapshot_mode="no_data"))
    until_noted(worker, "heir", "had records before")
    worker.rest("DELETE", "/connectors/heir")
    script(database, "DELETE FROM gap")
    ((gtids,),) = database.sql("SELECT @@global.gtid_executed")
    worker.create("ahead", documented("store", url=database.url, tables="shop.gap", topic_prefix="gap", snapshot_mode="no_data", start_gtids=gtids))
    until_noted(worker, "ahead", "had records before")


def test_the_guides_user_can_capture(cluster, database, worker):
    script(database, *re.findall(r"^(?!SET)(.*);", guide("sql")[1].replace("change-me", PASSWORD), re.M))
    script(database, "CREATE TABLE granted (n int)", "INSERT INTO granted VALUES (1)")
    assert_refused(worker, documented("copy", url=database.url.replace("cdc@", "reader@"), table="absent"), "cannot create")
    worker.create("granted", documented("store", url=database.url.replace("cdc@", "reader@"), tables="shop.granted", **PLAIN))
    assert Topics(cluster, "store.shop.granted").take(1)[0][1]["after"] == {"n": 1}
    database.sql("REVOKE LOCK TABLES ON shop.* FROM reader")
    assert_refused(worker, documented("store", url=database.url.replace("cdc@", "reader@"), tables="shop.granted"), "grant LOCK TABLES")


def test_mistakes_are_named_before_anything_starts(cluster, database, worker):
    script(database, "CREATE TABLE fine (id int PRIMARY KEY)", "CREATE TABLE old (id int PRIMARY KEY) ENGINE = MyISAM")
    database.sql("CREATE TABLE greek (id int PRIMARY KEY, name text CHARACTER SET greek)")
    source = documented("store", url=database.url, tables="shop.fine")
    sink = documented("copy", url=database.url, table="fine")
    for config in source, sink:
        assert_refused(worker, config | {"password": "${env:CONNECT_WRONG}"}, "Access denied")
    assert_refused(worker, source | {"tables": "shop.absent"}, "shop.absent")
    assert_refused(worker, source | {"tables": "shop.greek"}, "utf8mb4")
    assert_refused(worker, sink | {"table": "old"}, "InnoDB")
    database.sql("SET GLOBAL binlog_row_metadata = MINIMAL")
    assert_refused(worker, source, "SET PERSIST binlog_row_metadata = FULL")
    database.sql("SET GLOBAL binlog_row_metadata = FULL")


def test_tls_verifies_the_server(cluster, database, worker):
    authority, chain, key = certificate(database.directory)
    script(database, f"SET GLOBAL ssl_ca = '{authority}', ssl_cert = '{chain}', ssl_key = '{key}'", "ALTER INSTANCE RELOAD TLS")
    script(database, "ALTER USER cdc REQUIRE SSL", "CREATE TABLE private (id int PRIMARY KEY)")
    assert_refused(worker, documented("store", url=database.url, tables="shop.private", sslmode="verify-ca"), "certificate")
    capture(worker, database, "private", tls_ca=f"${{file:{authority}}}", **PLAIN)
    database.sql("INSERT INTO private VALUES (1)")
    assert summary(Topics(cluster, "private.shop.private").take(1)) == [(1, "c")]
    by_name = database.url.replace("127.0.0.1", "localhost")
    assert_refused(worker, documented("copy", url=by_name, tls_ca=f"${{file:{authority}}}"), "certificate")
    worker.create("unnamed", documented("copy", url=by_name, sslmode="verify-ca", tls_ca=f"${{file:{authority}}}"))
    worker.create("unverified", documented("copy", url=by_name, sslmode="require"))
