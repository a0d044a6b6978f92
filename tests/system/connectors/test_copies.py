"""A copy in another PostgreSQL stays right through migrations and restores, or its connector says why it is not."""

import itertools
import json
import re
import threading

import confluent_kafka.admin
import pytest

from harness import PASSWORD, until
from harness.servers import Postgres
from tables import PLAIN, Orders, advised_delete, request_snapshot, restart_without_offsets, stop, until_failed, until_healthy, until_noted, until_same, until_warned
from workers import Receiver, Topics, Worker, documented, guide, messages, metric, standalone


@pytest.fixture(scope="module")
def source():
    with Postgres(fsync="off", max_replication_slots=100) as database:
        yield database


@pytest.fixture(scope="module")
def target():
    with Postgres(fsync="off") as database:
        yield database


@pytest.fixture(scope="module")
def worker(cluster):
    with Worker(cluster, "distributed", "--group", "copies") as worker:
        yield worker


@pytest.fixture(autouse=True)
def without_connectors(worker):
    yield
    for name in worker.rest("GET", "/connectors")[1]:
        worker.rest("DELETE", f"/connectors/{name}")


def capture(worker, source, schema, **changes):
    settings = {"tables": f"{schema}.*", "topic_prefix": "db", "topic_creation_default_partitions": 3} | changes
    worker.create(schema, documented("shop", url=source.url, **settings))
    until("the end of the snapshots", lambda: worker.has_read_snapshots(schema))


def copy(worker, target, schema, **changes):
    settings = {"topics": "", "topics_regex": rf"db\.{schema}\..*", "table": "${schema}.${table}", "tasks_max": 2} | changes
    worker.create(f"{schema}-copy", documented("copy", url=target.url, **settings))


def retire(worker, source, name):
    worker.rest("DELETE", f"/connectors/{name}")
    until("the slot is free", lambda: source.sql("SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND NOT active", [f"kauri_{name}"]))


def routed(regex, replacement):
    return {"transforms": "to", "transforms_to_type": "RegexRouter", "transforms_to_regex": regex, "transforms_to_replacement": replacement}


def test_tables_are_created_extended_and_verified(source, target, worker):
    source.sql("CREATE SCHEMA typed; CREATE DOMAIN moment AS timestamp; CREATE DOMAIN deadline AS moment")
    orders = Orders(source, "typed.orders")
    orders.change(300, "i")
    source.sql(r"""CREATE TABLE typed.lists (id int PRIMARY KEY, price numeric(5, 2), tags text[], days date[], due deadline, span interval);
        INSERT INTO typed.lists VALUES (1, 1.25, '{"a \" b\\",NULL,""}', '{2020-02-29}', '2020-01-01', '-90 hours'), (2, NULL, '{}', NULL, NULL, NULL)""")
    capture(worker, source, "typed", array_handling_mode="array", interval_handling_mode="numeric", decimal_handling_mode="precise")
    copy(worker, target, "typed")
    orders.change(300)
    until_same(source, target, "SELECT * FROM typed.lists")
    source.sql("""ALTER TABLE typed.lists ALTER id TYPE bigint, ALTER price TYPE numeric(9, 4), ADD state text DEFAULT 'new';
        INSERT INTO typed.lists (id, price) VALUES (1e12, 1.2345); CREATE TABLE typed.later AS SELECT 1 id; ALTER TABLE typed.later ADD PRIMARY KEY (id)""")
    for query in "* FROM typed.lists", "* FROM typed.later", "id, exact, free, note, bytes, day, at6, zoned6, token, document FROM typed.orders":
        until_same(source, target, f"SELECT {query}")
    assert worker.verify("typed", "typed-copy")[0] == 0

    target.sql("UPDATE typed.lists SET price = 9 WHERE id = 1; DELETE FROM typed.lists WHERE id = 2; INSERT INTO typed.lists (id) VALUES (3)")
    status, reports = worker.verify("typed", "typed-copy", wait=1)
    assert (status, reports["typed.orders"]["differences"]) == (1, [])
    expected = ["the row id=1 has price=1.25, and its copy price=9", "the row id=2 is missing in the copy", "the row id=3 is only in the copy"]
    assert reports["typed.lists"]["differences"] == expected
    request_snapshot(worker, "typed", **{"snapshot.request.tables": "typed.lists"})
    until_same(source, target, "SELECT * FROM typed.lists")

    target.sql("DROP TABLE typed.later")
    source.sql("INSERT INTO typed.later SELECT generate_series(2, 20)")
    until_failed(worker, "typed-copy", "is gone with the rows")
    target.sql(re.search("`(DELETE .*?)`", str([task.get("trace") for task in worker.tasks("typed-copy")]).replace("\\", ""))[1])
    until_same(source, target, "SELECT * FROM typed.later")


def test_a_row_that_is_changed_by_hand_is_a_warning_until_it_is_mended(source, target, worker):
    source.sql("""CREATE SCHEMA hand; CREATE TABLE hand.keyed (id int PRIMARY KEY, note text); CREATE TABLE hand.keyless (LIKE hand.keyed);
        ALTER TABLE hand.keyless REPLICA IDENTITY FULL; INSERT INTO hand.keyed VALUES (1, 'private'); INSERT INTO hand.keyless TABLE hand.keyed""")
    capture(worker, source, "hand")
    quick = {"verify_wait_ms": 1000, "verify_load_percent": 50}

    def are_equal():
        return "2 tables were equal" in (status := str(worker.tasks("hand-copy"))) and "warnings" not in status

    copy(worker, target, "hand", **quick)
    until("both are equal", are_equal)
    target.sql("UPDATE hand.keyed SET note = 'edited'; INSERT INTO hand.keyless VALUES (2)")
    until_warned(worker, "hand-copy", "the copy of hand.keyed, hand.keyless differs")
    copy(worker, target, "hand", verify_wait_ms=86_400_000)
    until_warned(worker, "hand-copy", "hand.keyless differs from the source hand")
    assert "private" not in str(worker.tasks("hand-copy"))
    request_snapshot(worker, "hand")
    copy(worker, target, "hand", **quick)
    until("both are equal again", are_equal)


@pytest.mark.full
def test_the_comparison_gets_past_a_lock_and_a_key_of_another_type(source, target, worker):
    source.sql("""CREATE SCHEMA odd; CREATE TABLE odd.held (id int PRIMARY KEY); CREATE TABLE odd.hosts (id inet PRIMARY KEY);
        CREATE TABLE odd.plain (id int PRIMARY KEY); INSERT INTO odd.held VALUES (1); INSERT INTO odd.hosts VALUES ('::1'); INSERT INTO odd.plain VALUES (1)""")
    capture(worker, source, "odd")
    copy(worker, target, "odd", verify_wait_ms=1000, verify_load_percent=100)
    until("all are equal", lambda: "3 tables were equal in the last pass'" in str(worker.tasks("odd-copy")))
    with source.connect() as connection:
        connection.execute("BEGIN; LOCK odd.held")
        target.sql("INSERT INTO odd.hosts VALUES ('private'); INSERT INTO odd.plain VALUES (2)")
        until_warned(worker, "odd-copy", "the copy of odd.hosts, odd.plain differs")
        until("the lock is named", lambda: "not compared: odd.held" in str(worker.tasks("odd-copy")))
    assert "private" not in str(worker.tasks("odd-copy"))


@pytest.mark.full
def test_a_table_with_two_sinks_is_no_difference(source, target, worker):
    for name, id in (("east", 1), ("west", 2)):
        source.sql(f"CREATE SCHEMA {name}; CREATE TABLE {name}.rows (id int PRIMARY KEY); INSERT INTO {name}.rows VALUES ({id})")
        capture(worker, source, name)
        copy(worker, target, name, table="merged", verify_wait_ms=1000, verify_load_percent=50)
        until("its row is there", lambda: target.sql("SELECT 1 FROM pg_tables WHERE tablename = 'merged'") and target.sql(f"SELECT 1 FROM merged WHERE id = {id}"))
    for name in ("east", "west"):
        until("it is compared", lambda: f"rows that only the copy of {name}.rows has" in str(worker.tasks(f"{name}-copy")))
        assert "warnings" not in str(worker.tasks(f"{name}-copy"))


MIGRATIONS = {
    "scaled": "ALTER TABLE {0} ALTER v TYPE bigint USING v * 100",
    "rekeyed": "ALTER TABLE {0} ALTER id TYPE text USING lower(id)",
    "swapped": "ALTER TABLE {0} DROP id, ADD id text DEFAULT 'Bob' PRIMARY KEY",
    "fraction": "ALTER TABLE {0} ALTER v TYPE numeric(9, 2); UPDATE {0} SET v = 0.25",
    "code": "ALTER TABLE {0} ALTER v TYPE text; UPDATE {0} SET v = '007'",
    "reused": "ALTER TABLE {0} DROP v; ALTER TABLE {0} ADD v int",
    "relabelled": "ALTER TYPE altered.size RENAME VALUE 'S' TO 'small'",
    "literal": "UPDATE {0} SET size = NULL, id = '__debezium_unavailable_value', note = '__debezium_unavailable_value'",
    "keyless": "ALTER TABLE {0} ADD added int DEFAULT 7; UPDATE {0} SET v = 2",
}


def test_migrations_that_log_no_rows_reach_the_copy(source, target, worker):
    source.sql("CREATE SCHEMA altered; CREATE TYPE altered.size AS ENUM ('S')")
    for name in *MIGRATIONS, "paused", "filtered":
        size, key = "altered.size" if name == "relabelled" else "text", "" if name == "keyless" else "PRIMARY KEY"
        source.sql(f"""CREATE TABLE altered.{name} (id text {key}, v int, size {size}, note text); ALTER TABLE altered.{name} REPLICA IDENTITY FULL;
            INSERT INTO altered.{name} VALUES ('Ann', 1, 'S')""")
    capture(worker, source, "altered")
    for name, statements in MIGRATIONS.items():
        source.sql(statements.format(f"altered.{name}"))
    copy(worker, target, "altered", tasks_max=3)
    for name in MIGRATIONS:
        until_same(source, target, f"SELECT id, v::text, size::text, note FROM altered.{name}")

    source.sql("ALTER PUBLICATION kauri_altered DROP TABLE altered.filtered; ALTER PUBLICATION kauri_altered ADD TABLE altered.filtered")
    until_noted(worker, "altered", "altered.filtered is in a publication that was altered")
    capture(worker, source, "altered", table_exclude_list="altered.paused")
    until("the table has left", lambda: '"left": ["altered.paused"]' in json.dumps(worker.rest("GET", "/connectors/altered/offsets")))
    source.sql("DELETE FROM altered.paused")
    capture(worker, source, "altered", truncate_handling_mode="skip")
    until_noted(worker, "altered", "altered.paused was not captured for a while")
    request_snapshot(worker, "altered", **{"snapshot.request.tables": "altered.paused"})
    until("the row is gone", lambda: not target.sql("SELECT * FROM altered.paused"))


def operations(cluster, topic, count):
    return "".join(json.loads(it.value())["payload"]["op"] for it in messages(cluster, topic, count))


def until_settled(worker, name):
    """Waits until a source has neither a suspicion nor a snapshot left."""

    def is_settled():
        position = json.dumps(worker.rest("GET", f"/connectors/{name}/offsets"))
        return '"suspicions"' not in position and '"snapshot": false' in position

    until(f"{name} has settled", is_settled)


def test_a_default_sends_a_rewritten_table_again_only_if_it_has_filled_rows(cluster, source, target, worker):
    changes = {
        "later": "ADD v int; ALTER TABLE {0} ALTER v SET DEFAULT 1",
        "filled": "ADD v int DEFAULT 1",
        "partly": "ADD v int DEFAULT 1; UPDATE {0} SET v = NULL WHERE id = 1",
    }
    source.sql("CREATE SCHEMA defaults")
    for name in changes:
        source.sql(f"CREATE TABLE defaults.{name} (id int PRIMARY KEY); INSERT INTO defaults.{name} VALUES (1), (2)")
    capture(worker, source, "defaults", topic_creation_default_partitions=1)
    # One survey must see all the statements.
    stop(worker, "defaults")
    for name, change in changes.items():
        source.sql(("ALTER TABLE {0} " + change).format(f"defaults.{name}"))
        source.sql(f"VACUUM FULL defaults.{name}")
    worker.rest("PUT", "/connectors/defaults/resume")
    assert operations(cluster, "db.defaults.filled", 4) == "rrrr", "that needs no copy to compare"
    copy(worker, target, "defaults")
    until_same(source, target, "SELECT id, v FROM defaults.partly")
    until_settled(worker, "defaults")
    assert operations(cluster, "db.defaults.later", 2) == "rr"


def test_a_wider_key_truncates_only_if_the_copy_has_other_keys(cluster, source, target, worker):
    """The one key that moves comes long after the first rows that differ."""
    rows = 3000
    keys = {"kept": "id", "swapped": f"{rows + 1} - id", "moved": f"id + id / {rows}"}
    source.sql("CREATE SCHEMA wider")
    for name in keys:
        source.sql(f"CREATE TABLE wider.{name} (v int, id int PRIMARY KEY); INSERT INTO wider.{name} SELECT n, n FROM generate_series(1, {rows}) n")
    capture(worker, source, "wider", topic_creation_default_partitions=1)
    copy(worker, target, "wider", verify_load_percent=10)
    for name in keys:
        until_same(source, target, f"TABLE wider.{name}")
    target.sql("UPDATE wider.kept SET v = 0; UPDATE wider.moved SET v = 0")
    source.sql("; ".join(f"ALTER TABLE wider.{name} ALTER id TYPE bigint USING {key}" for name, key in keys.items()))
    for name in keys:
        until_same(source, target, f"TABLE wider.{name}")
    until_settled(worker, "wider")
    assert [name for name in keys if "t" in operations(cluster, f"db.wider.{name}", 2 * rows)] == ["moved"]


def test_a_snapshot_goes_on_after_a_kill_beside_a_writer(cluster, source, target, worker):
    source.sql("CREATE SCHEMA big; CREATE TABLE big.counts (id int PRIMARY KEY, n int); INSERT INTO big.counts SELECT generate_series(1, 30000), 0")
    source.sql("CREATE TABLE big.log (n int); ALTER TABLE big.log REPLICA IDENTITY FULL; INSERT INTO big.log SELECT n % 9 FROM generate_series(1, 500) n")
    stops = threading.Event()

    def write():
        with source.connect() as connection:
            while not stops.wait(0.02):
                connection.execute("""UPDATE big.counts SET n = n + 1 WHERE id = (SELECT (random() * 30000)::int); INSERT INTO big.log VALUES (1), (2);
                    DELETE FROM big.counts WHERE id = (SELECT (random() * 30000)::int); DELETE FROM big.log WHERE ctid = (SELECT min(ctid) FROM big.log)""")

    (writer := threading.Thread(target=write, daemon=True)).start()
    worker.create("big", documented("shop", url=source.url, tables="big.*", topic_prefix="db", topic_creation_default_partitions=3))
    until("a chunk", lambda: '"after": ["' in json.dumps(worker.rest("GET", "/connectors/big/offsets")))
    worker.rest("POST", "/connectors/big/restart")
    until("the end of the snapshots", lambda: worker.has_read_snapshots("big"))
    stops.set()
    writer.join()
    copy(worker, target, "big")
    for table in "counts", "log":
        until_same(source, target, f"SELECT * FROM big.{table}")
    read = [message.key() for message in messages(cluster, "db.big.counts", 29000) if b'"op":"r"' in (message.value() or b"")]
    assert len(read) == len(set(read))
    target.sql("INSERT INTO big.log VALUES (77)")
    assert worker.verify("big", "big-copy", wait=1)[1]["big.log"]["differences"] == ["the row n=77 is 0 times in the source, and 1 times in the copy"]


def test_a_truncation_removes_exactly_the_earlier_rows(source, target, worker):
    source.sql("CREATE SCHEMA cut; CREATE TABLE cut.rows (id int PRIMARY KEY); INSERT INTO cut.rows SELECT generate_series(1, 50)")
    capture(worker, source, "cut")
    for first in 40, 70:
        source.sql(f"TRUNCATE cut.rows; INSERT INTO cut.rows SELECT generate_series({first}, {first + 40})")
    copy(worker, target, "cut", transforms="row", transforms_row_type="ExtractNewRecordState")
    until_same(source, target, "SELECT * FROM cut.rows")


def test_a_row_keeps_its_key_and_partition(cluster, source, worker):
    source.sql("CREATE SCHEMA keyed; CREATE TABLE keyed.rows (id int PRIMARY KEY, n int); INSERT INTO keyed.rows SELECT generate_series(1, 60), 0")
    capture(worker, source, "keyed", topic_creation_default_partitions=6)
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_partitions([confluent_kafka.admin.NewPartitions("db.keyed.rows", 7)])["db.keyed.rows"].result()
    worker.rest("POST", "/connectors/keyed/restart")
    source.sql("ALTER TABLE keyed.rows ALTER id TYPE bigint; UPDATE keyed.rows SET n = 1")
    assert len({(message.key(), message.partition()) for message in messages(cluster, "db.keyed.rows", 120)}) == 60


def test_hidden_columns_reach_no_topic(cluster, source, worker):
    source.sql("""CREATE SCHEMA hidden; CREATE TABLE hidden.users (id int PRIMARY KEY, card text, hash text);
        ALTER TABLE hidden.users REPLICA IDENTITY FULL; INSERT INTO hidden.users VALUES (1, 'private', 'private')""")
    capture(worker, source, "hidden", column_mask_list="hidden.users.card", column_exclude_list=".*hash", **PLAIN)
    source.sql("UPDATE hidden.users SET card = 'private 2'")
    source.sql("ALTER TABLE hidden.users RENAME card TO number; UPDATE hidden.users SET hash = 'private 3'")
    until_failed(worker, "hidden", "may have renamed its hidden column card")
    values = [json.loads(message.value()) for message in messages(cluster, "db.hidden.users", 2)]
    assert [value["after"] for value in values] == [{"id": 1, "card": "********"}] * 2 and "private" not in str(values)


def test_foreign_keys_are_filled_in_any_order(source, target, worker):
    for database in source, target:
        database.sql("""CREATE SCHEMA linked; CREATE TABLE linked.town (id int PRIMARY KEY);
            CREATE TABLE linked.address (id int PRIMARY KEY, town int REFERENCES linked.town ON DELETE CASCADE)""")
    fill = "INSERT INTO linked.town SELECT generate_series(1, 30); INSERT INTO linked.address SELECT n, 1 + n % 30 FROM generate_series(1, 90) n"
    source.sql(fill)
    capture(worker, source, "linked")
    source.sql("DELETE FROM linked.town WHERE id > 20")
    copy(worker, target, "linked")
    until_same(source, target, "SELECT * FROM linked.address")

    # The addresses are ahead, and a cascade would remove them for good.
    copy(worker, target, "linked", topics_regex="db.linked.address")
    source.sql(f"DELETE FROM linked.town; {fill}".replace("30", "20"))
    until_same(source, target, "SELECT * FROM linked.address")
    copy(worker, target, "linked", conflict_timeout_ms=0)
    until_failed(worker, "linked-copy", "would cascade")
    target.sql("GRANT SET ON PARAMETER session_replication_role TO cdc", user="postgres")
    copy(worker, target, "linked", foreign_keys="ignore")
    source.sql("INSERT INTO linked.town SELECT generate_series(31, 50)")
    for table in "town", "address":
        until_same(source, target, f"SELECT * FROM linked.{table}")


def test_one_table_stops_no_other(source, target, worker):
    source.sql("CREATE SCHEMA one; CREATE SCHEMA one_old; CREATE TABLE one.parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (one.parent)")
    source.sql("CREATE TABLE one.twin (id int PRIMARY KEY); CREATE TABLE one_old.twin (LIKE one.twin INCLUDING ALL); INSERT INTO one.twin VALUES (1)")
    capture(worker, source, "one")
    until_warned(worker, "one", "has the child child")
    copy(worker, target, "one", topics_regex=r"db\.one.*", table="")
    until("the first row", lambda: target.sql("SELECT to_regclass('twin')")[0][0] and target.sql("SELECT * FROM twin"))
    source.sql("INSERT INTO one_old.twin VALUES (2); CREATE TABLE one.keyless (n int)")
    until_failed(worker, "one-copy", "would share the table twin")
    until_noted(worker, "one", "one.keyless is not captured, because it has rows that the log cannot identify")
    source.sql("INSERT INTO one.twin VALUES (3)")
    until("the next row", lambda: sorted(target.sql("SELECT * FROM twin")) == [(1,), (3,)])


def test_either_database_may_go_back_in_time(source, target, worker):
    source.sql("CREATE SCHEMA past; CREATE TABLE past.rows (id int PRIMARY KEY)")
    capture(worker, source, "past")
    copy(worker, target, "past")

    def insert(first):
        source.sql(f"INSERT INTO past.rows SELECT generate_series({first}, {first + 99})")
        until_same(source, target, "SELECT * FROM past.rows")

    insert(0)
    restores = [database.back_up() for database in (target, source)]
    insert(100)
    restores[0]()
    until_same(source, target, "SELECT * FROM past.rows")

    # Its log grows past the position again before the connector sees it.
    stop(worker, "past")
    restores[1]()
    source.sql("INSERT INTO past.rows SELECT generate_series(1000, 3000)")
    worker.rest("PUT", "/connectors/past/resume")
    until_failed(worker, "past", "changes are missing")
    request_snapshot(worker, "past")
    insert(200)


def test_no_name_or_type_of_a_column_changes_its_values(source, target, worker):
    source.sql("""CREATE SCHEMA audited; CREATE TABLE audited.audit (id int PRIMARY KEY, op text, source text, after text, day text, rates numeric(3, 1)[]);
        INSERT INTO audited.audit VALUES (1, 'edit', 'web', 'new', '2020-02-29', '{0.5}'), (2, NULL, NULL, NULL, NULL, NULL)""")
    capture(worker, source, "audited", array_handling_mode="array")
    copy(worker, target, "audited")
    until_same(source, target, "SELECT * FROM audited.audit")
    source.sql("""ALTER TABLE audited.audit ALTER day TYPE date USING day::date, ALTER rates TYPE numeric(5, 3)[];
        UPDATE audited.audit SET rates = '{0.125}'; DELETE FROM audited.audit WHERE id = 2""")
    until_same(source, target, "SELECT id, op, source, after, day::text, rates FROM audited.audit")
    source.sql("ALTER TABLE audited.audit RENAME id TO number")
    until_failed(worker, "audited-copy", "give the table the record's key")
    target.sql("ALTER TABLE audited.audit RENAME id TO number")
    until_same(source, target, "SELECT number, after FROM audited.audit")


def test_migrations_between_two_surveys_are_noticed(source, target, worker):
    source.sql("""CREATE SCHEMA brief; CREATE TABLE brief.renamed (id int PRIMARY KEY); INSERT INTO brief.renamed VALUES (1);
        CREATE TABLE brief.derived (id int PRIMARY KEY, n int GENERATED ALWAYS AS (id * 2) STORED); INSERT INTO brief.derived VALUES (1)""")
    changes = {
        "harmless": """CREATE TABLE {0}_3 (LIKE {0}); ALTER TABLE {0} ATTACH PARTITION {0}_3 FOR VALUES IN (3);
            CREATE TABLE {0}_4 PARTITION OF {0} DEFAULT; INSERT INTO {0} VALUES (4)""",
        "attached": "CREATE TABLE {0}_3 (LIKE {0}); INSERT INTO {0}_3 VALUES (3); ALTER TABLE {0} ATTACH PARTITION {0}_3 DEFAULT",
        "dropped": "DROP TABLE {0}_1; ALTER TABLE {0} ADD note text",
        "unlogged": "CREATE UNLOGGED TABLE {0}_3 PARTITION OF {0} DEFAULT",
    }
    for name in changes:
        source.sql(f"""CREATE TABLE brief.{name} (id int PRIMARY KEY DEFAULT 0) PARTITION BY LIST (id);
            CREATE TABLE brief.{name}_1 PARTITION OF brief.{name} FOR VALUES IN (1); INSERT INTO brief.{name} VALUES (1)""")
    capture(worker, source, "brief")
    copy(worker, target, "brief")
    source.sql("""ALTER TABLE brief.renamed ADD draft int; UPDATE brief.renamed SET draft = 7; ALTER TABLE brief.renamed RENAME draft TO n;
        ALTER TABLE brief.derived ALTER n DROP EXPRESSION""")
    source.sql(";".join(statements.format(f"brief.{name}") for name, statements in changes.items()))
    for name in "attached", "dropped", "unlogged":
        until_warned(worker, "brief", f"brief.{name} has a partition")
    assert "harmless has" not in str(worker.tasks("brief"))
    for name in "renamed", "derived":
        until_same(source, target, f"SELECT id, n FROM brief.{name}")


def test_a_changed_configuration_leaves_no_copy_incomplete(source, target, worker):
    source.sql("CREATE SCHEMA moved; CREATE TABLE moved.rows (id int PRIMARY KEY, n int); INSERT INTO moved.rows SELECT generate_series(1, 20), 7")
    capture(worker, source, "moved", column_exclude_list="moved.rows.n")
    copy(worker, target, "moved", table="moved.first")
    until("the rows", lambda: target.sql("SELECT to_regclass('moved.first')")[0][0] and len(target.sql("SELECT id FROM moved.first")) == 20)
    copy(worker, target, "moved")
    ids = itertools.count(21)

    def advice():
        source.sql("INSERT INTO moved.rows VALUES (%s)", [next(ids)])
        return re.search("`(DELETE .*?)`", "".join(task.get("trace", "") for task in worker.tasks("moved-copy")))

    target.sql(until("the sink refuses the other table", advice)[1])
    until_same(source, target, "SELECT id FROM moved.rows")
    capture(worker, source, "moved")
    until_same(source, target, "SELECT * FROM moved.rows")
    capture(worker, source, "moved", topic_prefix="other")
    until_warned(worker, "moved", "under another topic.prefix")


def test_a_truncation_removes_no_row_of_another_table_in_its_topic(source, target, worker):
    source.sql("CREATE SCHEMA shard")
    for number in 1, 2:
        source.sql(f"CREATE TABLE shard.rows{number} (id int PRIMARY KEY); INSERT INTO shard.rows{number} VALUES ({number})")
    route = {"transforms_all_type": "RegexRouter", "transforms_all_regex": r"(.*)\d", "transforms_all_replacement": "$1"}
    capture(worker, source, "shard", transforms="all", **route)
    source.sql("TRUNCATE shard.rows1")
    copy(worker, target, "shard")
    until_failed(worker, "shard-copy", "its topic has other tables too")
    until("both rows", lambda: target.sql("SELECT to_regclass('shard.rows')")[0][0] and len(target.sql("SELECT * FROM shard.rows")) == 2)


def test_a_sink_that_begins_after_retention_warns(cluster, source, target, worker):
    source.sql("CREATE SCHEMA late; CREATE TABLE late.rows (id int PRIMARY KEY); INSERT INTO late.rows SELECT generate_series(1, 9)")
    capture(worker, source, "late", topic_creation_default_partitions=1)
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap})
    for deleted in admin.delete_records([confluent_kafka.TopicPartition("db.late.rows", 0, 5)]).values():
        deleted.result()
    copy(worker, target, "late")
    until_warned(worker, "late-copy", "were deleted before the sink began")
    request_snapshot(worker, "late")
    until_same(source, target, "SELECT * FROM late.rows")


def test_sinks_that_lose_their_offsets_neither_skip_nor_repeat_in_silence(cluster, source, target, worker):
    source.sql("CREATE SCHEMA idle; CREATE TABLE idle.rows (id serial PRIMARY KEY); INSERT INTO idle.rows DEFAULT VALUES")
    capture(worker, source, "idle", topic_creation_default_partitions=1)
    admin, receiver = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap}), Receiver()
    sinks, topic = ["idle-copy", "idle-hook"], "db.idle.rows"
    copy(worker, target, "idle", tasks_max=1)
    worker.create("idle-hook", documented("hook", topics=topic, url=receiver.url, body="record"))

    def lose_offsets(rows, deleted_rows):
        """Adds two rows while the sinks are paused."""
        last = messages(cluster, topic, rows)[-1].offset()
        for name in sinks:
            until("a commit", lambda: any(it["offset"]["kafka_offset"] > last for it in worker.rest("GET", f"/connectors/{name}/offsets")[1]["offsets"]))
            worker.rest("PUT", f"/connectors/{name}/pause")
            until("the group is deleted", lambda: not admin.delete_consumer_groups([f"connect-{name}"])[f"connect-{name}"].exception())
        source.sql("INSERT INTO idle.rows VALUES (DEFAULT), (DEFAULT)")
        oldest = messages(cluster, topic, rows + 2)[deleted_rows].offset()
        for deleted in admin.delete_records([confluent_kafka.TopicPartition(topic, 0, oldest)]).values():
            deleted.result()
        for name in sinks:
            worker.rest("PUT", f"/connectors/{name}/resume")

    lose_offsets(rows=1, deleted_rows=0)
    until_warned(worker, "idle-hook", "may get records twice")
    until_same(source, target, "SELECT * FROM idle.rows")
    until_healthy(worker, "idle-copy")

    lose_offsets(rows=3, deleted_rows=4)
    for name in sinks:
        until_failed(worker, name, "may have missed some")
    assert target.sql("SELECT count(*) FROM idle.rows") == [(3,)] and len(dict(receiver.requests)) == 3
    restart_without_offsets(worker, "idle-hook")
    until("the last row", lambda: len(dict(receiver.requests)) == 4)
    until_healthy(worker, "idle-hook")


def test_a_source_shows_its_progress_and_its_lag(source, worker):
    source.sql("CREATE SCHEMA shown; CREATE TABLE shown.first (id serial PRIMARY KEY); CREATE TABLE shown.second (id int PRIMARY KEY)")
    capture(worker, source, "shown", tables="shown.first")

    def overview():
        return next(it for it in worker.rest("GET", "/overview")[1]["connectors"] if it["name"] == "shown")["tasks"][0]

    with source.connect() as connection:
        until("a lag", lambda: connection.execute("INSERT INTO shown.first DEFAULT VALUES") and metric(worker, "lag_milliseconds", "shown") > 0 and overview()["lag_ms"])
        until("no lag", lambda: metric(worker, "lag_milliseconds", "shown") == overview()["lag_ms"] == 0)
        connection.execute("BEGIN; INSERT INTO shown.second VALUES (1)")
        assert worker.rest("PATCH", "/connectors/shown/config", {"tables": "shown.*"})[0] == 200
        until("the progress", lambda: "shown.second has sent 0 rows, and waits for open transactions" in str(worker.tasks("shown")))
        assert overview()["lag_ms"] is None, "a source with an unfinished snapshot has not caught up"


@pytest.mark.full
def test_a_time_or_a_boolean_is_not_stored_as_a_number(source, target, worker):
    source.sql("CREATE SCHEMA unit; CREATE TABLE unit.rows (id int PRIMARY KEY, at bigint, flag int); INSERT INTO unit.rows VALUES (1, 0, 1)")
    capture(worker, source, "unit")
    copy(worker, target, "unit")
    until_same(source, target, "SELECT * FROM unit.rows")
    for name, change in ("at", "timestamp USING to_timestamp(at)"), ("flag", "boolean USING flag > 0"):
        source.sql(f"ALTER TABLE unit.rows ALTER {name} TYPE {change}")
        assert f"the column {name} has numbers only in the copy" in worker.verify("unit", "unit-copy", wait=1)[1]["unit.rows"]["differences"]
        until_failed(worker, "unit-copy", f"the field {name} is no number")
        target.sql(f"ALTER TABLE unit.rows ALTER {name} TYPE {change}")
        source.sql("UPDATE unit.rows SET id = id + 1")
        until_same(source, target, "SELECT * FROM unit.rows")


@pytest.mark.full
def test_arrays_and_domains_round_nothing(source, target, worker):
    source.sql("CREATE SCHEMA fine; CREATE TABLE fine.rows (id int PRIMARY KEY, rates numeric[], price numeric, boxes box[])")
    target.sql("""CREATE SCHEMA fine; CREATE DOMAIN tenths AS numeric(3, 1);
        CREATE TABLE fine.rows (id int PRIMARY KEY, rates numeric(3, 1)[], price tenths, boxes box[])""")
    source.sql("INSERT INTO fine.rows VALUES (1, '{0.5,NULL}', 0.5, '{(1,1),(0,0);(3,3),(2,2)}')")
    capture(worker, source, "fine", array_handling_mode="array")
    copy(worker, target, "fine")
    until_same(source, target, "SELECT * FROM fine.rows")
    source.sql("UPDATE fine.rows SET rates = '{0.5,0.25}', price = 0.25")
    for name, kind in ("rates", "numeric[]"), ("price", "numeric"):
        until_failed(worker, "fine-copy", f"the field {name} would be rounded")
        target.sql(f"ALTER TABLE fine.rows ALTER {name} TYPE {kind}")
    until_same(source, target, "SELECT * FROM fine.rows")


@pytest.mark.full
def test_a_copy_that_something_else_empties_stops(source, target, worker):
    source.sql("CREATE SCHEMA wiped; CREATE TABLE wiped.rows (id int PRIMARY KEY)")
    capture(worker, source, "wiped")
    copy(worker, target, "wiped")
    fill = "INSERT INTO wiped.rows SELECT generate_series(1, 30)"
    for statement in fill, "DELETE FROM wiped.rows", fill, "TRUNCATE wiped.rows", fill.replace("1, 30", "41, 70"):
        source.sql(statement)
        until_same(source, target, "SELECT * FROM wiped.rows")
        target.sql("VACUUM FULL wiped.rows")
    assert "wiped.rows was emptied" not in worker.log()
    for wipe, change in ("TRUNCATE {0}", "SELECT"), ("DROP TABLE {0}; CREATE TABLE {0} (id int PRIMARY KEY)", "INSERT INTO {0} VALUES (31)"):
        target.sql(wipe.format("wiped.rows"))
        source.sql(change.format("wiped.rows"))
        target.sql(advised_delete(worker, "wiped-copy"))
        until_same(source, target, "SELECT * FROM wiped.rows")
        until("the sink runs", lambda: all(task["state"] == "RUNNING" for task in worker.tasks("wiped-copy")))


@pytest.mark.full
def test_a_sink_begins_no_second_table_for_a_topic(source, target, worker):
    source.sql('CREATE SCHEMA twice; CREATE TABLE twice."Rows" (id int PRIMARY KEY); INSERT INTO twice."Rows" VALUES (1)')
    target.sql("CREATE SCHEMA twice; CREATE TABLE twice.Rows (id int PRIMARY KEY)")
    capture(worker, source, "twice", topic_creation_default_partitions=1)
    copy(worker, target, "twice")
    until_failed(worker, "twice-copy", "but there is twice.rows")
    target.sql('ALTER TABLE twice.rows RENAME TO "Rows"')
    until_same(source, target, 'SELECT * FROM twice."Rows"')
    stop(worker, "twice-copy")
    copy(worker, target, "twice", **routed("(.*)Rows", "$1other"))
    worker.rest("PUT", "/connectors/twice-copy/resume")
    source.sql('INSERT INTO twice."Rows" VALUES (2)')
    target.sql(advised_delete(worker, "twice-copy"))
    until("both rows", lambda: len(target.sql("SELECT * FROM twice.other")) == 2)


@pytest.mark.full
def test_a_newly_hidden_column_leaves_the_copy(source, target, worker):
    source.sql("CREATE SCHEMA shy; CREATE TABLE shy.rows (id int PRIMARY KEY, card text, hash text); INSERT INTO shy.rows VALUES (1, 'a', 'b')")
    capture(worker, source, "shy")
    copy(worker, target, "shy")
    until_same(source, target, "SELECT * FROM shy.rows")
    capture(worker, source, "shy", column_mask_list="1:.*card", column_exclude_list=".*hash")
    until("the mask", lambda: target.sql("SELECT card FROM shy.rows") == [("*",)])
    until_warned(worker, "shy", "the column hash before it was excluded")
    request_snapshot(worker, "shy", **{"snapshot.request.truncate": "false"})
    until_warned(worker, "shy", "the column hash before it was excluded")
    request_snapshot(worker, "shy")
    until("the value is gone", lambda: target.sql("SELECT * FROM shy.rows") == [(1, "*", None)])
    assert "notice" not in str(worker.rest("GET", "/connectors/shy/offsets"))


@pytest.mark.full
def test_what_comes_and_goes_while_the_source_is_down_is_noticed(source, worker):
    unlogged = "TRUNCATE {0}", "ALTER TABLE {0} SET UNLOGGED", "INSERT INTO {0} VALUES (1)", "ALTER TABLE {0} SET LOGGED"
    plain, long, parted = ")", ", note text)", ") PARTITION BY LIST (id)"
    filled = "CREATE TABLE {0}_1 PARTITION OF {0} DEFAULT; INSERT INTO {0} VALUES (1)"
    cases = {
        "fine_cut": (long, ["TRUNCATE {0}; INSERT INTO {0} VALUES (1)", "GRANT SELECT ON {0} TO public"], None),
        "fine_packed": (long, ["VACUUM FULL {0}"], None),
        "fine_grown": (parted, [filled], None),
        "emptied": (plain, ["TRUNCATE {0}; INSERT INTO {0} VALUES (1); ALTER TABLE {0} SET UNLOGGED; DELETE FROM {0}; ALTER TABLE {0} SET LOGGED", "INSERT INTO {0} VALUES (2)"], "was rewritten"),
        "rekeyed": (plain, ["TRUNCATE {0}; INSERT INTO {0} VALUES (1); ALTER TABLE {0} SET UNLOGGED; UPDATE {0} SET id = 5; ALTER TABLE {0} SET LOGGED", "UPDATE {0} SET id = id"], "was rewritten"),
        "once": (plain, [";".join(unlogged)], "was rewritten"),
        "short": (plain, unlogged, "was rewritten"),
        "long": (long, [";".join(unlogged)], "was rewritten"),
        "moved": (plain, ["ALTER TABLE {0} SET SCHEMA public; INSERT INTO moved VALUES (1); ALTER TABLE moved SET SCHEMA away"], "was outside"),
        "dropped": (parted, [filled, "DROP TABLE {0}_1"], "has a partition"),
        "loaded": (parted, [filled.replace("TABLE", "UNLOGGED TABLE"), "ALTER TABLE {0}_1 SET LOGGED"], "has a partition"),
        "back": (f"{parted}; {filled}", ["ALTER TABLE {0} DETACH PARTITION {0}_1; DELETE FROM {0}_1", "VACUUM {0}_1", "ALTER TABLE {0} ATTACH PARTITION {0}_1 DEFAULT"], "has a partition"),
    }
    source.sql("CREATE SCHEMA away")
    source.sql("CREATE PUBLICATION kauri_away FOR TABLES IN SCHEMA away WITH (publish_via_partition_root)", user="postgres")
    for name, (rest, _, _) in cases.items():
        source.sql(("CREATE TABLE {0} (id int PRIMARY KEY" + rest).format(f"away.{name}"))
    source.sql("CREATE UNLOGGED TABLE away.born (id int PRIMARY KEY)")
    capture(worker, source, "away")
    until_warned(worker, "away", "away.born is not captured")
    stop(worker, "away")
    for name, (_, statements, _) in cases.items():
        for statement in statements:
            source.sql(statement.format(f"away.{name}"))
    worker.rest("PUT", "/connectors/away/resume")
    for name, (_, _, words) in cases.items():
        if words:
            until_noted(worker, "away", f"away.{name} {words}")
    assert "table away.fine" not in str(worker.tasks("away"))


@pytest.mark.full
def test_a_takeover_with_another_slot_warns_until_it_is_mended(source, target, worker):
    source.sql("CREATE SCHEMA gap; CREATE TABLE gap.rows (id int PRIMARY KEY); INSERT INTO gap.rows VALUES (1), (2)")
    capture(worker, source, "gap")
    copy(worker, target, "gap")
    retire(worker, source, "gap")
    source.sql("DELETE FROM gap.rows WHERE id = 1")
    capture(worker, source, "heir", tables="gap.rows", snapshot_mode="no_data")
    until_warned(worker, "heir", "had records before")
    worker.rest("POST", "/connectors/heir/restart")
    until_warned(worker, "heir", "had records before")
    request_snapshot(worker, "heir")
    until_same(source, target, "SELECT * FROM gap.rows")
    until("no warning", lambda: [(task["state"], task.get("warnings") or []) for task in worker.tasks("heir")] == [("RUNNING", [])])


@pytest.mark.full
@pytest.mark.parametrize("schema", ["pair", "taken"])
def test_a_truncation_spares_the_rows_that_another_connector_has_sent(source, target, worker, schema):
    source.sql(f"CREATE SCHEMA {schema}")
    for number in 1, 2:
        source.sql(f"CREATE TABLE {schema}.rows{number} (id int PRIMARY KEY); INSERT INTO {schema}.rows{number} VALUES ({number})")
    route = routed(r"(.*)\d", "$1")
    if schema == "pair":
        capture(worker, source, "pair", tables="pair.rows2", **route)
        capture(worker, source, "pair2", tables="pair.rows1", **route)
    else:
        capture(worker, source, "taken", **route)
        retire(worker, source, "taken")
        capture(worker, source, "taken2", tables="taken.*", slot_name="kauri_taken", snapshot_mode="no_data", **route)
    source.sql(f"TRUNCATE {schema}.rows1")
    copy(worker, target, schema)
    until_failed(worker, f"{schema}-copy", "its topic has other tables too")
    if schema == "taken":
        until_noted(worker, "taken2", "had records before")
    assert "db.pair.rows had records" not in worker.log()


@pytest.mark.full
def test_a_topic_that_lacks_history_has_a_lasting_warning(cluster, source, worker):
    source.sql("CREATE SCHEMA anew")
    for name in "routed", "deleted", "rekeyed":
        source.sql(f"CREATE TABLE anew.{name} (id int PRIMARY KEY); INSERT INTO anew.{name} VALUES (1)")
    capture(worker, source, "anew", snapshot_on_migration="false")
    source.sql("ALTER TABLE anew.rekeyed ALTER id TYPE text; INSERT INTO anew.rekeyed VALUES ('a')")
    until_warned(worker, "anew", "other fields or types")
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.delete_topics(["db.anew.deleted"])["db.anew.deleted"].result()
    admin.create_topics([confluent_kafka.admin.NewTopic("db.anew.deleted", 3)])["db.anew.deleted"].result()
    until_warned(worker, "anew", "was created again")
    capture(worker, source, "anew", snapshot_on_migration="false", **routed("(.*)routed", "$1other"))
    for words in "went to db.anew.routed", "was created again", "other fields or types":
        until_warned(worker, "anew", words)
    request_snapshot(worker, "anew")
    until("the snapshots", lambda: metric(worker, "records_total", "anew") >= 7)
    until("no warning", lambda: [(task["state"], task.get("warnings") or []) for task in worker.tasks("anew")] == [("RUNNING", [])])


@pytest.mark.full
@pytest.mark.parametrize("schema, value", [("insert_mode", "insert"), ("foreign_keys", "cascade"), ("delete_enabled", "false")])
def test_an_emptied_copy_that_goes_on_has_a_warning(source, target, worker, schema, value):
    table, sink = f"{schema}.rows", f"{schema}-copy"
    source.sql(f"CREATE SCHEMA {schema}; CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES (1)")
    capture(worker, source, schema)
    copy(worker, target, schema, **{schema: value})
    until_same(source, target, f"SELECT * FROM {table}")
    target.sql(f"TRUNCATE {table}")
    source.sql(f"INSERT INTO {table} VALUES (2)")
    until_same(source, target, f"SELECT max(id) FROM {table}")
    stop(worker, sink)
    worker.rest("PUT", f"/connectors/{sink}/resume")
    until_warned(worker, sink, "was emptied")
    target.sql(f"DELETE FROM kauri_connect_positions WHERE table_name = '{table}'; DELETE FROM {table}")
    until_same(source, target, f"SELECT * FROM {table}")
    until_healthy(worker, sink)


@pytest.mark.full
def test_a_cascade_of_the_sink_may_empty_a_copy(source, target, worker):
    for database in source, target:
        database.sql("CREATE SCHEMA kin; CREATE TABLE kin.a (id int PRIMARY KEY); CREATE TABLE kin.b (id int PRIMARY KEY REFERENCES kin.a ON DELETE CASCADE)")
    capture(worker, source, "kin")
    fill = "INSERT INTO kin.a VALUES ({0}); INSERT INTO kin.b VALUES ({0})"
    source.sql(fill.format(1))
    copy(worker, target, "kin", foreign_keys="cascade")
    for statement in "SELECT", "DELETE FROM kin.a", fill.format(2):
        source.sql(statement)
        until_same(source, target, "SELECT * FROM kin.b")
    assert not target.sql("SELECT 1 FROM kauri_connect_positions WHERE (kind, topic) = ('loss', 'kin.b')")


@pytest.mark.full
def test_a_newer_slot_and_a_later_table_have_a_note_until_that_is_cleared(source, worker):
    source.sql("CREATE SCHEMA stale")
    for name in "first", "later":
        source.sql(f"CREATE TABLE stale.{name} (id int PRIMARY KEY); INSERT INTO stale.{name} VALUES (1)")
    capture(worker, source, "stale")
    retire(worker, source, "stale")
    source.sql("DELETE FROM stale.first; DELETE FROM stale.later")
    source.sql("SELECT pg_replication_slot_advance('kauri_stale', pg_current_wal_lsn())")
    for name, tables in ("first", "stale.first"), ("later", "stale.*"):
        capture(worker, source, "stale2", tables=tables, slot_name="kauri_stale", snapshot_mode="no_data", warnings_clear="first")
        until_noted(worker, "stale2", f"db.stale.{name} had records before")
        worker.rest("PATCH", "/connectors/stale2/config", {"warnings.clear": f"after {name}"})
        until("no note", lambda: [(task["state"], task.get("notes")) for task in worker.tasks("stale2")] == [("RUNNING", None)])


@pytest.mark.full
def test_the_topics_of_an_outbox_have_histories(cluster, source, worker):
    source.sql("CREATE SCHEMA box; CREATE TABLE box.events (id serial PRIMARY KEY, aggregatetype text, aggregateid text, payload text)")
    source.sql("INSERT INTO box.events VALUES (1, 'aborted', '', '')")
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": cluster.bootstrap})
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": "box"})
    producer.init_transactions()
    for topic, end in ("outbox.event.used", producer.commit_transaction), ("outbox.event.aborted", producer.abort_transaction):
        admin.create_topics([confluent_kafka.admin.NewTopic(topic, 1)])[topic].result()
        producer.begin_transaction()
        producer.produce(topic, b"1")
        producer.flush()
        end()
    route = {"transforms": "route", "transforms_route_type": "EventRouter", "transforms_route_snapshot_rows": "publish"}
    capture(worker, source, "box", **route)
    until_noted(worker, "box", "event.used had records before")
    assert "event.aborted" not in str(worker.tasks("box"))
    stop(worker, "box")
    admin.delete_topics([topic])[topic].result()
    admin.create_topics([confluent_kafka.admin.NewTopic(topic, 1)])[topic].result()
    worker.rest("PUT", "/connectors/box/resume")
    until_warned(worker, "box", "event.aborted was created again")
    retire(worker, source, "box")
    capture(worker, source, "box2", tables="box.events", slot_name="kauri_box", snapshot_mode="no_data", **route)
    until_noted(worker, "box2", "event.used had records before")


@pytest.mark.full
@pytest.mark.parametrize("group", ["copies", "others"])
def test_a_truncation_spares_the_rows_of_another_process(cluster, source, target, worker, tmp_path, group):
    for number, database in enumerate([source, target]):
        database.sql(f"CREATE SCHEMA {group}; CREATE TABLE {group}.rows (id int PRIMARY KEY); INSERT INTO {group}.rows VALUES ({number})")
    capture(worker, source, group)
    config = documented("shop", url=target.url, tables=f"{group}.rows", topic_prefix="db")
    with standalone(cluster, tmp_path, "--group", group, **{f"{group}2": config}):
        messages(cluster, f"db.{group}.rows", 2)
    source.sql(f"TRUNCATE {group}.rows")
    copy(worker, target, group, table=f"{group}.merged")
    until_failed(worker, f"{group}-copy", f"also has rows of the source {group}-{group}2")
    assert len(target.sql(f"SELECT * FROM {group}.merged")) == 2
    target.sql(advised_delete(worker, f"{group}-copy"))
    until("the truncation", lambda: not target.sql(f"SELECT * FROM {group}.merged"))


def test_debeziums_configurations_run(cluster, source, target, worker):
    source.sql("""CREATE SCHEMA inventory; CREATE TABLE inventory.products (id serial PRIMARY KEY, name text, price numeric(8, 2));
        INSERT INTO inventory.products (name, price) VALUES ('scooter', 12.34), ('hammer', 1)""")
    source.sql("CREATE PUBLICATION dbz_publication FOR TABLES IN SCHEMA inventory", user="postgres")
    worker.create("inventory", documented("inventory-connector", database_port=source.port, database_user="cdc"))
    assert Topics(cluster, "dbserver1.inventory.products").take(1)[0][1]["payload"]["after"]["price"] in ("BNI=", "ZA==")
    sink = {
        "connector.class": "io.confluent.connect.jdbc.JdbcSinkConnector",
        "topics": "dbserver1.inventory.products",
        "connection.url": f"jdbc:postgresql://127.0.0.1:{target.port}/shop?user=cdc&password=${{env:CONNECT_PASSWORD}}",
        "transforms": "unwrap,route",
        "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.unwrap.drop.tombstones": "false",
        "transforms.route.type": "org.apache.kafka.connect.transforms.RegexRouter",
        "transforms.route.regex": "([^.]+)\\.(.*)",
        "transforms.route.replacement": "$2",
        **{"auto.create": "true", "insert.mode": "upsert", "delete.enabled": "true", "pk.fields": "id", "pk.mode": "record_key"},
    }
    worker.create("jdbc", sink)
    source.sql("DELETE FROM inventory.products WHERE id = 2")
    until_same(source, target, "SELECT * FROM inventory.products")
    assert worker.verify("inventory", "jdbc")[0] == 0
    worker.rest("DELETE", "/connectors/inventory")
    assert "the replication slot debezium" in worker.log()


def test_the_guides_user_publishes_an_outbox(cluster, source, worker):
    for statement in re.findall(r"^(.*);", guide("sql")[0].replace("change-me", PASSWORD), re.M):
        source.sql(statement, user="postgres")
    url = source.url.replace("cdc@", "reader@")
    worker.create("shop", documented("shop", url=url))
    source.sql("""CREATE TABLE outbox (id serial PRIMARY KEY, aggregatetype text, aggregateid text, payload jsonb); GRANT SELECT ON outbox TO reader;
        CREATE PUBLICATION kauri_outbox FOR TABLE outbox""")
    worker.create("outbox", documented("outbox", url=url))
    until("both streams", lambda: worker.has_read_snapshots("outbox") and worker.has_read_snapshots("shop"))
    for total in 5, 6:
        source.sql("INSERT INTO outbox VALUES (DEFAULT, 'order', '7', %s)", [json.dumps({"total": total})])
        source.sql("DELETE FROM outbox")
    assert Topics(cluster, "outbox.event.order").take(2) == [("7", {"total": 5}), ("7", {"total": 6})]
    until("the source has caught up", lambda: metric(worker, "records_total", "outbox") == 2)
    source.sql("ALTER TABLE outbox ADD version int DEFAULT 1")
    until_warned(worker, "outbox", "snapshot.on.migration is `false`")


@pytest.mark.full
def test_verify_tells_rows_that_keep_changing_from_a_sink_that_has_stopped(source, target, worker):
    source.sql("CREATE SCHEMA hot; CREATE TABLE hot.rows (id int PRIMARY KEY, n int); INSERT INTO hot.rows SELECT generate_series(1, 50), 0")
    capture(worker, source, "hot")
    copy(worker, target, "hot")
    until_same(source, target, "SELECT * FROM hot.rows")
    stops = threading.Event()

    def write():
        with source.connect() as connection:
            while not stops.wait(0.005):
                connection.execute("UPDATE hot.rows SET n = n + 1 WHERE id <= 3")

    threading.Thread(target=write, daemon=True).start()
    target.sql("UPDATE hot.rows SET n = 7 WHERE id = 9")
    running = worker.verify("hot", "hot-copy", wait=5)[1]["hot.rows"]
    stop(worker, "hot-copy")
    stopped = worker.verify("hot", "hot-copy", wait=5)[1]["hot.rows"]
    stops.set()
    assert running["differences"] == ["the row id=9 has n=0, and its copy n=7"] and running["changing"] <= 3
    assert (len(stopped["differences"]), stopped["changing"]) == (4, 0)


@pytest.mark.full
@pytest.mark.parametrize("is_behind", [False, True])
def test_a_promoted_standby_goes_on_or_is_noticed(target, worker, is_behind):
    schema = "behind" if is_behind else "promoted"
    with Postgres(17) as primary, Postgres(17, primary, hot_standby_feedback="on") as standby:
        primary.sql(f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.rows (id int PRIMARY KEY)")
        capture(worker, primary, schema)
        copy(worker, target, schema)
        fill = f"INSERT INTO {schema}.rows SELECT generate_series(%s::int, %s::int)"
        primary.sql(fill, [1, 50])

        def has_slot():
            primary.sql("SELECT pg_log_standby_snapshot()", user="postgres")
            standby.sql("SELECT pg_sync_replication_slots()", user="postgres", database="postgres")
            return standby.sql("SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary")

        until("the standby has the slot", has_slot)
        until_same(primary, standby, f"SELECT * FROM {schema}.rows")
        if is_behind:
            standby.sql("SELECT pg_promote()", user="postgres")
        primary.sql(fill, [51, 99])
        until_same(primary, target, f"SELECT * FROM {schema}.rows")
        if not is_behind:
            stop(worker, schema)
            ((end,),) = primary.sql("SELECT pg_current_wal_lsn()")
            until("the standby has the whole log", lambda: standby.sql("SELECT pg_last_wal_replay_lsn() >= %s", [end])[0][0])
            standby.sql("SELECT pg_promote()", user="postgres")
        primary.kill()
        standby.sql(fill, [100, 999])
        assert worker.rest("PATCH", f"/connectors/{schema}/config", {"url": standby.url})[0] == 200
        worker.rest("PUT", f"/connectors/{schema}/resume")
        if is_behind:
            until_failed(worker, schema, "changes are missing")
            request_snapshot(worker, schema)
        until_same(standby, target, f"SELECT * FROM {schema}.rows")


@pytest.mark.full
def test_a_truncation_spares_the_rows_of_another_producer(cluster, source, target, worker):
    source.sql("CREATE SCHEMA mixed; CREATE TABLE mixed.rows (id int PRIMARY KEY); INSERT INTO mixed.rows VALUES (1)")
    capture(worker, source, "mixed")
    line = cluster.kauri("consume db.mixed.rows --count 1 --format '%k|%s'").replace('"id":1', '"id":2')
    cluster.kauri("produce db.mixed.rows --key-separator |", stdin=line)
    source.sql("TRUNCATE mixed.rows")
    copy(worker, target, "mixed")
    until_failed(worker, "mixed-copy", "also has rows of the source unknown")
    assert len(target.sql("SELECT * FROM mixed.rows")) == 2


@pytest.mark.full
def test_a_table_that_is_split_over_new_topics_warns(source, worker):
    source.sql("CREATE SCHEMA split; CREATE TABLE split.rows (id int PRIMARY KEY, aggregatetype text, aggregateid text, payload text)")
    source.sql("INSERT INTO split.rows VALUES (1, 'split', '', '')")
    capture(worker, source, "split")
    stop(worker, "split")
    assert worker.rest("PATCH", "/connectors/split/config", {"transforms": "route", "transforms.route.type": "EventRouter"})[0] == 200
    worker.rest("PUT", "/connectors/split/resume")
    source.sql("INSERT INTO split.rows VALUES (2, 'split', '', '')")
    until_warned(worker, "split", "went to db.split.rows")
