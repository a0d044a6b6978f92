"""The guide's pipeline from the logs of several services into OpenSearch and a bucket.

Then it checks what `elasticsearch-sink` does with keys: updates, deletes, repeated records and a blocked index.
"""

import gzip
import json

import confluent_kafka
import pytest

from harness import until
from harness.servers import Minio, OpenSearch, http
from tables import until_warned
from workers import Worker, documented, messages, metric, standalone

pytestmark = pytest.mark.full

SERVICES, LINES = ("cart", "pay", "ship"), 20_000


@pytest.fixture(scope="module")
def search():
    with OpenSearch() as search:
        yield search


@pytest.fixture(scope="module")
def bucket():
    with Minio() as bucket:
        yield bucket


def test_logs_reach_the_index_and_the_bucket(cluster, search, bucket, directory):
    http("PUT", f"{search.url}/logs", {"mappings": {"properties": {"number": {"type": "long"}}}})
    bad, lines = ["panic: no JSON", '{"number": "does not fit the mapping"}', "[1]"], []

    def write(numbers):
        for service, wrong in zip(SERVICES, bad):
            new = [json.dumps({"service": service, "number": number, "message": "größe " * 10}) for number in numbers]
            new += [wrong] * (numbers.start == 0)
            with open(directory / f"{service}.log", "a") as file:
                file.writelines(line + "\n" for line in new)
            lines.extend(new)

    def archived():
        return [line for packed in bucket.objects("archive").values() for line in gzip.decompress(packed).splitlines()]

    write(range(LINES // 2))
    configs = {
        "logs": documented("logs", paths=directory / "*.log*"),
        "search": documented("search", url=search.url),
        "archive": documented("archive", endpoint=bucket.url, linger_ms=2000),
    }
    with standalone(cluster, directory, **configs) as worker:
        until("documents arrive", lambda: metric(worker, "records_total", "search"))
        worker.kill()
        (directory / "pay.log").rename(directory / "pay.log.1")
        write(range(LINES // 2, LINES))
        worker.start()
        count = len(SERVICES) * LINES
        until("all lines are in the index", lambda: http("GET", f"{search.url}/logs/_count")[1]["count"] >= count, 300)
        until("all lines are in the bucket", lambda: len(archived()) >= len(lines))
    documents = list(search.documents("logs").values())
    assert sorted((it["service"], it["number"]) for it in documents) == [(one, n) for one in SERVICES for n in range(LINES)]
    assert all(it["collected_at"] > 0 and it["message"] == "größe " * 10 for it in documents)
    assert {letter.value().decode() for letter in messages(cluster, "logs-rejected", len(bad))} == set(bad)
    assert sorted(json.loads(line)["value"] for line in archived()) == sorted(lines)
    print(f"{len(documents)} documents, {len(bad)} dead letters, {len(lines)} lines in the bucket")


def test_keys_name_documents(cluster, search):
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})

    def send(*pairs):
        for key, value in pairs:
            producer.produce("Stock", key=key, value=value and json.dumps(value), partition=0)
        assert producer.flush(60) == 0

    def block(is_blocked):
        assert http("PUT", f"{search.url}/stock/_settings", {"index.blocks.write": is_blocked})[0] == 200

    send(("a", {"n": 1}), ("b", {"n": 1}), ("a", {"n": 2}), ("b", None), ("never", None), ("x" * 600, {"n": 1}))
    with Worker(cluster, "distributed", "--group", "keys") as worker:
        worker.create("stock", documented("search", url=search.url, topics="Stock", key_ignore="false"))
        stock = lambda: {key: it["n"] for key, it in search.documents("stock").items()}  # noqa: E731
        done = lambda: [metric(worker, f"{name}_total", "stock") for name in ("records", "dead_letters")]  # noqa: E731
        until("the records are written", lambda: done() == [5, 1])
        assert stock() == {"a": 2}

        block(True)
        send(("c", {"n": 1}))
        until("the task retries", lambda: "cluster_block_exception" in worker.tasks("stock")[0].get("trace", ""))
        block(False)
        until("the record is written", lambda: stock() == {"a": 2, "c": 1})

        # Old records come again, and change nothing.
        for method, path in ("PUT", "stop"), ("DELETE", "offsets"), ("PUT", "resume"):
            assert worker.rest(method, f"/connectors/stock/{path}")[0] < 300
        until("the records are written again", lambda: done() == [6, 1])
        assert stock() == {"a": 2, "c": 1}

        send(("d", {"n": 1}))
        until("the record is written", lambda: "d" in stock())
        send(("d", None), ("e", {"n": 1}))
        until("the records are written", lambda: done() == [9, 1])
        assert not worker.tasks("stock")[0].get("warnings")
        http("DELETE", f"{search.url}/stock")
        send(("f", {"n": 1}))
        until_warned(worker, "stock", "no longer has what was written of Stock-0")
    print("updates, deletes and repeated records leave the right documents")
