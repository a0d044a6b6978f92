"""Follows the advice after a lost object and a deleted topic, and the guide's steps to move a store."""

import json
import re
import shutil

from harness import until
from harness.programs import WORK, run
from harness.tier import Writer, create, nodes, read, until_local, upload


def give_up(cluster, offsets, words="--yes", **options):
    return json.loads(cluster.kauri(f"storage give-up orders --partition 0 --offsets {offsets} --json {words}", **options))["lost"]


def outside(records, losses):
    return [it for it in records if not any(loss["first_offset"] <= it[0] <= loss["last_offset"] for loss in losses)]


def test_consumers_and_backups_go_on_around_offsets_that_are_given_up():
    store = WORK / "tier"
    with nodes(1, store) as cluster:
        create(cluster, "orders", 0)
        writer = Writer(cluster, "orders")
        for _ in range(5):
            upload(cluster, writer, 3)
        written = read(cluster.bootstrap, "orders")
        objects = sorted(store.glob("*/*-*/*"))
        damaged = max(objects[1:-2], key=lambda it: it.stat().st_size)
        damaged.write_bytes(b"\xff" + damaged.read_bytes()[1:])
        cluster.crash(meanwhile=objects[-1].unlink)
        damage = json.loads(cluster.kauri("storage verify --read --json", code=1))["damage"]
        assert len(damage) == len(give_up(cluster, "0-99999", "", code=3)) == 2
        first = damage[0]["first_offset"]
        assert give_up(cluster, f"0-{first - 1}") == []

        for offsets in sorted(set(re.findall(r"--offsets (\d+-\d+)", cluster.kauri("doctor", code=1)))):
            give_up(cluster, offsets)
        cluster.kauri("doctor")
        cluster.kauri("storage verify --read", prints="were given up")
        assert read(cluster.bootstrap, "orders") == outside(written, damage)
        cluster.kauri("backup create", WORK / "backup")
        upload(cluster, writer, 2)
        cluster.kauri("backup create", WORK / "backup")
        cluster.kauri("restore --topic orders --as copy", WORK / "backup")
        assert read(cluster.bootstrap, "copy") == read(cluster.bootstrap, "orders")


def test_aborted_records_stay_hidden_when_their_list_is_lost():
    store = WORK / "tier"
    with nodes(1, store) as cluster:
        create(cluster, "orders", 0)
        writer = Writer(cluster, "orders")
        writer.RECORDS = 1
        # The marker of the 512th abort lists them all.
        upload(cluster, writer, 4 * 512)
        listing = max(store.glob("*/*-*/*"))
        upload(cluster, writer, 8)
        written = read(cluster.bootstrap, "orders")
        cluster.crash(meanwhile=listing.unlink)
        [loss] = give_up(cluster, "0-99999")
        assert read(cluster.bootstrap, "orders") == [it for it in outside(written, [loss]) if it[0] not in loss["undecided_transactions_at"]]


def test_a_deleted_topic_comes_back():
    store = WORK / "tier"
    with nodes(1, store) as cluster:
        create(cluster, "orders", 0)
        upload(cluster, Writer(cluster, "orders"), 5)
        written = read(cluster.bootstrap, "orders")
        until("the topic is described", lambda: list(store.glob("*/*-description")))
        cluster.kauri("topic delete orders")
        until("the store knows of the deletion", lambda: list(store.glob("*/*-deleted-at-*")))
        cluster.kauri(f"restore {store} --tier", prints="deleted at")
        assert "orders" not in cluster.kauri("topic list")
        cluster.kauri(f"restore {store} --tier --topic orders")
        assert read(cluster.bootstrap, "orders") == written


def test_a_store_moves_as_the_guide_says():
    old = WORK / "old"
    new = WORK / "new"
    with nodes(3, old) as cluster:
        create(cluster, "orders", 0)
        writer = Writer(cluster, "orders")
        upload(cluster, writer, 3)
        shutil.copytree(old, new, ignore=shutil.ignore_patterns("*.tmp"))
        upload(cluster, writer, 3)
        cluster.kauri("topic configure orders --set remote.log.copy.disable=true")
        cluster.kauri("storage verify --read --location", new, code=1, prints="is missing")
        shutil.copytree(old, new, ignore=shutil.ignore_patterns("*.tmp"), dirs_exist_ok=True)
        cluster.kauri("storage verify --read --location", new, prints="sound")
        for index in range(3):
            cluster.kill(index)
            cluster.start(index, "--remote-storage", new)
            cluster.set_up()
            writer.write(1)
        cluster.kauri("topic configure orders --set remote.log.copy.disable=false")
        until_local(cluster, "orders", 0)
        cluster.kauri("storage verify", prints="sound")
        run("rm", "-r", old)
        assert [key for _, key in read(cluster.bootstrap, "orders")] == writer.committed
