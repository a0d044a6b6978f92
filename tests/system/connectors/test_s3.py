"""`s3-sink` with MinIO, by the configuration of the guide. pyarrow reads what it writes."""

import base64
import datetime
import decimal

import pytest

from harness import until
from harness.servers import Minio, Postgres
from tables import PLAIN, assert_refused, restart_without_offsets, until_failed, until_warned
from workers import Topics, Worker, documented, metric, send, stored

pytestmark = pytest.mark.full

DAY = 86_400_000


@pytest.fixture(scope="module")
def store():
    with Minio() as store:
        yield store


@pytest.fixture(scope="module")
def worker(cluster):
    with Worker(cluster, "distributed", "--group", "test") as worker:
        yield worker


def until_stored(store, prefix, count):
    until(f"{count} rows", lambda: len(stored(store, prefix)) >= count)
    return stored(store, prefix)


def sink(store, topic, **changes):
    config = documented("lake", endpoint=store.url, topics=topic, linger_ms=200, key_converter="string", **changes)
    return {name: value for name, value in config.items() if name != "key.converter.schemas.enable"}


def test_parquet_keeps_types_and_nesting(cluster, store, worker):
    def field(name, type, /, **more):
        return {"field": name, "type": type, "optional": True, **more}

    line = field("", "struct", fields=[field("sku", "string"), field("sizes", "array", items=field("", "int16"))])
    fields = [
        field("price", "bytes", name="org.apache.kafka.connect.data.Decimal", parameters={"scale": "2"}),
        field("day", "int32", name="io.debezium.time.Date"),
        field("at", "int64", name="io.debezium.time.MicroTimestamp"),
        field("paid", "boolean"),
        field("weight", "float"),
        field("raw", "bytes"),
        field("lines", "array", items=line),
        field("tags", "map", keys=field("", "string", optional=False), values=field("", "double")),
    ]
    lines = [{"sku": "a", "sizes": [1, None, -3]}, None, {"sku": None, "sizes": []}, {"sku": "b", "sizes": None}]
    price = base64.b64encode((-(10**30) - 1).to_bytes(14, "big", signed=True)).decode()
    full = {"price": price, "day": 1, "at": 1, "paid": True, "weight": 0.5, "raw": "AP8=", "lines": lines, "tags": {"x": 0.1, "y": None}}
    nulls = dict.fromkeys(full)
    envelope = lambda fields, payload: {"schema": field("", "struct", fields=fields), "payload": payload}
    too_long = full | {"price": base64.b64encode((10**39).to_bytes(17, "big")).decode()}
    payloads = [full, nulls, too_long, nulls | {"lines": [], "tags": {}}]
    send(cluster, "typed", [None, *(envelope(fields, payload) for payload in payloads), envelope(fields[3:4], {"paid": False})])
    worker.create("typed", sink(store, "typed", errors_tolerance="all", errors_deadletterqueue_topic_name="dead"))

    rows = until_stored(store, "changes/typed", 5)
    read = full | {
        "price": decimal.Decimal(f"-1{'0' * 28}.01"),
        "day": datetime.date(1970, 1, 2),
        "at": datetime.datetime(1970, 1, 1, microsecond=1),
        "raw": b"\0\xff",
        "tags": [("x", 0.1), ("y", None)],
    }
    expected = [(0, None), (1, read), (2, nulls), (4, nulls | {"lines": [], "tags": []}), (5, {"paid": False})]
    assert [(row["offset"], row["value"]) for row in rows] == expected, rows
    assert {row["key"] for row in rows} == {"k"}
    assert until("the dead letter", Topics(cluster, "dead").poll)[0].value().count(too_long["price"].encode())


def test_other_batches_write_no_record_again(cluster, store, worker):
    today = int(datetime.datetime.now().timestamp()) * 1000
    send(cluster, "lines", range(100), today - DAY)
    send(cluster, "lines", range(100, 200), today)
    send(cluster, "lines", range(200, 210), today - DAY)
    config = sink(store, "lines", format="json", value_converter_schemas_enable="false")
    worker.create("lines", config | {"batch.size": "70"})
    until_stored(store, "changes/lines", 210)
    name = "lake/changes/lines/date={}/0-{:020}.jsonl.gz".format
    days = [datetime.datetime.fromtimestamp(at / 1000, datetime.timezone.utc).date() for at in (today - DAY, today)]
    assert {name(days[0], 0), name(days[1], 100)} <= set(store.objects("changes/lines"))

    # Without its offsets the sink reads everything again, and cuts it differently. The store is down meanwhile.
    for size in 30, 500:
        worker.create("lines", config | {"batch.size": str(size)})
        restart_without_offsets(worker, "lines")
        count = len(stored(store, "changes/lines"))
        store.kill()
        send(cluster, "lines", range(count, count + 5), today)
        store.start()
        until("the new rows", lambda: stored(store, "changes/lines")[-1]["offset"] == count + 4)
        assert [(row["offset"], row["value"]) for row in stored(store, "changes/lines")] == [(n, n) for n in range(count + 5)]


def test_an_object_of_other_records_is_not_taken_for_ours(cluster, store, worker):
    send(cluster, "taken", [1])
    day = datetime.datetime.now(datetime.timezone.utc).date()
    for date in day, day - datetime.timedelta(1):
        store.files().open_output_stream(f"lake/changes/taken/date={date}/0-{0:020}.jsonl.gz", compression=None).close()
    worker.create("taken", sink(store, "taken", format="json", value_converter_schemas_enable="false"))
    until_failed(worker, "taken", "holds other records")


def test_mistakes_are_named_before_anything_starts(cluster, store, worker):
    assert_refused(worker, sink(store, "t", secret_access_key="${env:CONNECT_WRONG}"), "secret.access.key")
    assert_refused(worker, sink(store, "t", access_key_id="nobody"), "access.key.id")
    assert_refused(worker, sink(store, "t", url="s3://absent/x"), "bucket does not exist")


def test_parquet_is_refused_for_a_source_without_schemas(store, worker):
    def check(format, **converters):
        lake = documented("lake", endpoint=store.url, topics="shop.public.orders", format=format, **converters)
        return worker.check(shop=documented("shop", url=database.url, **converters), lake=lake)

    with Postgres() as database:
        database.sql("CREATE TABLE orders (id int PRIMARY KEY)")
        assert check("parquet") == ""
        assert check("json", **PLAIN) == ""
        assert "Parquet needs a value with a schema" in check("parquet", **PLAIN)


def test_a_store_that_was_replaced_is_noticed(cluster, store, worker):
    send(cluster, "moved", [1, 2])
    config = sink(store, "moved", format="json", value_converter_schemas_enable="false")
    worker.create("moved", config)
    until_stored(store, "changes/moved", 2)
    until("the commit", lambda: metric(worker, "records_total", "moved") == 2)
    with Minio() as other:
        worker.create("moved", config | {"endpoint": other.url})
        until_warned(worker, "moved", "no longer has what was written of moved-0")
        restart_without_offsets(worker, "moved")
        until_stored(other, "changes/moved", 2)
        worker.rest("DELETE", "/connectors/moved")
