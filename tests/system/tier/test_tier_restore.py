"""`kauri restore --tier`: lost clusters, lost and damaged objects, stale copies, and tiers of feature level 1."""

import json

import confluent_kafka
import pytest

from harness import PASSWORD, until
from harness.clusters import Kauri
from harness.programs import WORK, run
from harness.servers import Minio
from harness.tier import Writer, create, describe, ends, nodes, read, until_local, upload


def until_described(store, log_start, end):
    """A description ends with the log start, the end of the uploads, and 16 further bytes."""
    bounds = log_start.to_bytes(8, "big") + end.to_bytes(8, "big")
    until("the description is current", lambda: any(it.read_bytes()[-32:-16] == bounds for it in store.glob("*/*-description")))


def restore(cluster, store, words="", **options):
    return json.loads(cluster.kauri(f"restore {store} --tier --json {words}", **options))["partitions"]


def joined(objects):
    """One object with the blocks of these. An index has a head of 16 bytes, and 37 for each block."""
    parts = [it.read_bytes().rpartition(b"KTI\x01") for it in objects]
    rows = b"".join(index[12:] for _, _, index in parts)
    return b"".join(data for data, _, _ in parts) + b"KTI\x01" + parts[0][2][:8] + (len(rows) // 37).to_bytes(4, "big") + rows


def lose_all_disks(store, content, variables):
    with nodes(3, store, environment=variables) as lost:
        create(lost, "orders", 0, partitions=2)
        writer = Writer(lost, "orders")
        upload(lost, writer, 9)
        lost.crash([describe(lost, "orders")[0]["leader"] - 1], meanwhile=lambda: writer.write(4))
        upload(lost, writer, 1)
        [_, undecided] = ends(lost)
        hanging = confluent_kafka.Producer({"bootstrap.servers": lost.bootstrap, "transactional.id": "hanging", "transaction.timeout.ms": 900_000, "log_level": 0})
        hanging.init_transactions(60)
        hanging.begin_transaction()
        hanging.produce("orders", b"never committed", "hanging", 0)
        assert hanging.flush(60) == 0
        writer.write(4)
        until("the last marker is written", lambda: ends(lost)[1] == undecided + 1 + 4 * (Writer.RECORDS + 1))
        until_local(lost, "orders", 0)
    before = content()
    # Each transaction takes the offsets of its records and one for its marker.
    offsets = [(int(number) - 1) * (Writer.RECORDS + 1) + int(index) for number, index in (key.split(".") for key in writer.committed)]
    expected = [(offset + (offset >= undecided), key) for offset, key in zip(offsets, writer.committed)]

    with nodes(3, store, environment=variables) as new:
        create(new, "other", 0)
        new.kauri("storage verify", prints="--tier")
        assert len(restore(new, store, "--dry-run")) == 2
        first, second = restore(new, store)
        assert (first["complete_from"], first["complete_before"], first["undecided_records"]) == (0, undecided, 1)
        assert second["next_offset"] == 0
        assert read(new.bootstrap, "orders") == expected
        later = Writer(new, "orders")
        upload(new, later, 1)
        assert [key for _, key in read(new.bootstrap, "orders")] == writer.committed + later.committed
        new.kauri(f"restore {store} --tier", prints="was restored from this tier before")
        new.kauri(f"restore {store} --tier --topic orders --as again", code=1, prints="several clusters")

        # The new tier has imported batches, with gaps where the others were.
        own = json.loads(new.kauri("storage verify --json"))["tier"]
        restore(new, f"{store}/{own}", "--topic orders --as again")
        assert read(new.bootstrap, "again") == read(new.bootstrap, "orders")
    assert before.items() <= content().items(), "the old tier was only read"


def test_a_lost_cluster_comes_back_from_a_directory():
    store = WORK / "tier"
    lose_all_disks(store, lambda: {it: it.read_bytes() for it in store.rglob("*") if it.is_file()}, {})


@pytest.mark.full
def test_a_lost_cluster_comes_back_from_a_bucket(monkeypatch):
    with Minio() as store:
        variables = dict(AWS_ENDPOINT=store.url, AWS_ALLOW_HTTP="true", AWS_ACCESS_KEY_ID="kauri", AWS_SECRET_ACCESS_KEY=PASSWORD)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        lose_all_disks("s3://lake", lambda: store.objects(""), variables)


def test_lost_objects_stop_a_restore_until_they_are_back_or_given_up():
    store = WORK / "tier"
    with nodes(1, store) as lost:
        create(lost, "orders", 0)
        writer = Writer(lost, "orders")
        for _ in range(4):
            upload(lost, writer, 3)
        expected, [_, end] = read(lost.bootstrap, "orders"), ends(lost)
        until_described(store, 0, end)
    objects = sorted(store.glob("*/*-*/*"))
    largest = max(objects[1:-1], key=lambda it: it.stat().st_size)
    intact = largest.read_bytes()
    with Kauri(1) as new:
        for number, missing in enumerate([objects[0], largest, objects[-1]]):
            missing.rename(WORK / "aside")
            [stopped] = restore(new, store, f"--topic orders --as back{number}", code=1)
            assert f"to {int(missing.name[:20]) - 1};" in stopped["stopped"]
            (WORK / "aside").rename(missing)
            restore(new, store, f"--topic orders --as back{number}")
            assert read(new.bootstrap, f"back{number}") == expected

        for number, damaged in enumerate([b"\xff" + intact[1:], intact[:-1], b""]):
            largest.write_bytes(damaged)
            [skipped] = restore(new, store, f"--topic orders --as skipped{number} --skip-lost")
            [gap] = skipped["lost"]
            assert gap["first_offset"] - Writer.RECORDS <= skipped["complete_before"] <= gap["first_offset"]
            assert read(new.bootstrap, f"skipped{number}") == [it for it in expected if not skipped["complete_before"] <= it[0] <= gap["last_offset"]]

        # What failed leaders leave: objects with the same batches, with equal or other ends, and an unfinished file.
        largest.write_bytes(b"\xff" + intact[1:])
        largest.with_name(largest.name[:21] + "f" * 16).write_bytes(intact)
        objects[-1].with_name(objects[-1].name[:21] + "f" * 16).write_bytes(joined(objects))
        largest.with_name(f"{end + 9:020}-{0:016}.{0:016}.tmp").write_bytes(intact[:99])
        assert restore(new, store)[0]["complete_before"] == end
        assert read(new.bootstrap, "orders") == expected


def test_recover_leads_to_the_records_beyond_a_stale_copy():
    store = WORK / "tier"
    (WORK / "live").mkdir()
    with nodes(1, store, flags=["--data", WORK / "live"]) as live:
        create(live, "orders", 0)
        writer = Writer(live, "orders")
        upload(live, writer, 2)
        live.crash(meanwhile=lambda: run("cp", "-a", "--sparse=always", "live", "stale"))
        upload(live, writer, 5)
        expected = read(live.bootstrap, "orders")
    plan = run("kauri", "recover", "--restored", "--yes", "--data-dir=stale/node-1")
    [advice] = [line.strip() for line in plan.splitlines() if "kauri restore" in line]
    with nodes(1, store, flags=["--data", WORK / "stale"]) as stale:
        stale.kauri(advice.removeprefix("kauri").replace("LOCATION", str(store)))
        assert read(stale.bootstrap, "orders-restored") == expected

        # Now the store gets other records for the same offsets, and the older history is the longer one.
        stale.kauri("storage adopt --yes")
        upload(stale, Writer(stale, "orders"), 1)
        until_described(store, *ends(stale))
        stale.kauri(f"restore {store} --tier --topic orders --as newest", prints="from before a recovery")
        assert read(stale.bootstrap, "newest") == read(stale.bootstrap, "orders")


def test_recover_continues_a_stale_copy_from_the_tier():
    store = WORK / "tier"
    (WORK / "live").mkdir()
    with nodes(3, store, flags=["--data", WORK / "live"]) as live:
        create(live, "orders", 0)
        writer = Writer(live, "orders")
        upload(live, writer, 2)
        live.crash([0], meanwhile=lambda: run("cp", "-a", "--sparse=always", "live/node-1", "stale"))
        upload(live, writer, 70)
        expected = read(live.bootstrap, "orders")
    run("rm", "-r", *(WORK / "live").glob("node-*"))
    run("mv", "stale", "live/node-1")
    recover = ["kauri", "recover", "--yes", "--data-dir=live/node-1", "--tier"]
    run(*recover, WORK / "live", code=1, prints="does not hold the cluster's tier")
    assert "kauri restore" not in run(*recover, store, prints="came from the tier")
    with nodes(3, store, flags=["--data", WORK / "live"]) as recovered:
        assert read(recovered.bootstrap, "orders") == expected
        recovered.kauri("storage adopt --yes")
        later = Writer(recovered, "orders")
        upload(recovered, later, 2)
        assert [key for _, key in read(recovered.bootstrap, "orders")] == writer.committed + later.committed
        restore(recovered, store, "--topic orders --as again")
        assert read(recovered.bootstrap, "again") == read(recovered.bootstrap, "orders")


def test_a_tier_of_level_1_is_described_after_the_upgrade():
    store = WORK / "tier"
    with nodes(1, store, newest_feature_level=1, remote_deleted_topic_retention_ms=1000) as old, Kauri(1) as new:
        create(old, "orders", 0)
        upload(old, Writer(old, "orders"), 5)
        assert not list(store.glob("*/*-description"))
        [id] = [it.name.split("-", 1)[1] for it in store.glob("*/*-*")]
        new.kauri(f"restore {store} --tier", code=1, prints=f"--topic={id}")
        restore(new, store, f"--topic={id} --as nameless")
        assert read(new.bootstrap, "nameless") == read(old.bootstrap, "orders")

        old.kill(0)
        old.start(0, "--newest-feature-level", "2")
        old.set_up()
        old.kauri("upgrade finalize --level 2")
        until_described(store, *ends(old))
        old.kauri("topic configure orders --set max.message.bytes=7654321")
        old.kauri("topic delete-records orders --partition 0 --before 150 --yes")
        until_described(store, *ends(old))
        restore(new, store)
        assert ends(new) == ends(old) == (150, 505), "deleted records stay deleted"
        new.kauri("topic describe orders", prints="7654321")
        old.kauri(f"restore {store} --tier", code=1, prints="choose another name")
        old.kauri("topic delete orders")
        until("the description is deleted", lambda: not list(store.glob("*/*-*")))
