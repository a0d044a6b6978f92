"""Tiered storage in a directory: the guide, backups, a drill and a recovery, and directories that are not shared."""

import glob
import json
import pathlib
import types

from harness import free_port, until
from harness.clusters import Kauri
from harness.programs import WORK, Page, Program, execute, passed, run
from harness.tier import MEBIBYTE, Writer, create, describe, read, until_local

STORE = WORK / "tier"


class Nodes(Kauri):
    """Three nodes whose data directories stay in the directory `name`. In `store`, {node} is the id of each."""

    def __init__(self, name, store=STORE):
        (WORK / name).mkdir(exist_ok=True)
        super().__init__(flags=["--data", WORK / name], remote_storage=store, remote_deleted_topic_retention_ms=0)

    def set_up(self):
        until("the replicas are in sync", lambda: "all replicas are in sync" in self.kauri("cluster status", code=None), 60)


def objects():
    """The paths of the complete objects with records, by group and offset."""
    found = (pathlib.Path(it) for it in glob.glob(f"{STORE}/*/*-*/*") if not it.endswith(".tmp"))
    return sorted(found, key=lambda it: (int(it.parent.name.split("-")[0]), it.name))


def test_the_guide():
    port = free_port()
    page = Page("docs/operations/tiered-storage.md", {"kauri dev": f"exec kauri dev --ephemeral --nodes 1 --port {port}"})
    Program(*page.block("kauri dev")).until_output("is ready")
    at = {"KAURI_BOOTSTRAP": f"127.0.0.1:{port}"}
    assert (done := execute(*page.block("topic create"), env=at)).returncode == 0, done.text
    until_local(types.SimpleNamespace(kauri=lambda words: execute("kauri", *words.split(), env=at).stdout), "events", 64 * MEBIBYTE)
    done = execute(*page.block("storage verify"), env=at)
    assert done.returncode == 0 and "100000 records" in done.text and "sound: 1 partition" in done.text, done.text


def test_a_backup_is_restored_without_filling_the_disks(full):
    mebibytes = 2048 if full else 200
    with Kauri(remote_storage=STORE) as cluster:
        create(cluster, "orders", 16 * MEBIBYTE)
        writer = Writer(cluster, "orders")
        writer.write(mebibytes)
        until_local(cluster, "orders", 64 * MEBIBYTE)
        expected = read(cluster.bootstrap, "orders")
        assert [key for _, key in expected] == writer.committed
        # The copy has gaps where the aborted records were, and the second backup reads them from the store.
        for source, copy in [("orders", "copy"), ("copy", "again")][: 1 + full]:
            cluster.kauri(f"backup create backups-{source} --topics {source}")
            restore, largest = Program("kauri", "restore", f"backups-{source}", "--topic", source, "--as", copy, *cluster.admin()), 0
            while restore.process.poll() is None:
                partitions = json.loads(cluster.kauri(f"topic describe {copy} --json", code=None) or '[{"partitions": []}]')[0]["partitions"]
                largest = max([largest, *(it.get("local_bytes", 0) for it in partitions)])
            restore.wait()
            restored = len(expected) * len(Writer.PADDING)
            passed(f"{copy}: at most {largest // MEBIBYTE} of {restored // MEBIBYTE} MiB were local during the restore")
            # The quick form restores in a moment, so its peak depends on the machine.
            assert 0 < largest <= restored / 2 or not full
            until_local(cluster, copy, 64 * MEBIBYTE)
            assert read(cluster.bootstrap, copy) == expected
        cluster.kauri("storage verify --read", prints="sound")
        # A change of the leader may have left a second object with the same end.
        for path in objects()[0].parent.glob(objects()[0].name.split("-")[0] + "*"):
            path.write_bytes(b"damaged" + path.read_bytes()[7:])
        [damage] = json.loads(cluster.kauri("storage verify orders --read --json", code=1))["damage"]
        assert damage["first_offset"] == 0 and damage["last_offset"] <= 2 * Writer.RECORDS, "only its first block is named"


def test_a_drill_cannot_delete_and_a_recovered_cluster_must_adopt():
    with Nodes("live") as live:
        create(live, "orders", 0)
        writer = Writer(live, "orders")
        writer.write(80)
        until_local(live, "orders", 40 * MEBIBYTE)
    # The end of `with` has killed the nodes.
    for name in "drill", "successor":
        directories = [f"--data-dir={name}/node-{node}" for node in (1, 2, 3)]
        run("cp", "-a", "--sparse=always", "live", name)
        run("kauri", "recover", "--restored", "--yes", *directories)
        if name == "drill":
            run("kauri", "cluster", "new-id", *directories)
    before = objects()

    with Nodes("drill") as drill:
        assert [key for _, key in read(drill.bootstrap, "orders")] == writer.committed
        drill.kauri("storage adopt --yes", code=3, prints="never adopt")
        drill.kauri("topic delete orders")
        drill.kauri("doctor", prints="of which this one is a copy")

        # The drill goes on running beside the next steps, which take longer than a deletion would.
        with Nodes("successor") as successor:
            successor.kauri("doctor", prints="kauri storage adopt")
            later = Writer(successor, "orders")
            later.write(48)
            assert [key for _, key in read(successor.bootstrap, "orders")] == writer.committed + later.committed
            successor.kauri("storage adopt", code=3, prints="give --yes")
            assert objects() == before, "neither cluster has changed the store"
            successor.kauri("storage adopt --yes")
            until_local(successor, "orders", 40 * MEBIBYTE)
            assert set(objects()) > set(before)
            successor.kauri("storage verify", prints="sound")
            successor.kauri("topic delete orders")
            until("the objects are deleted", lambda: not objects())


def test_directories_that_are_not_shared_are_refused():
    with Nodes("nodes", WORK / "tier{node}") as cluster:
        cluster.kauri("topic create orders --config remote.storage.enable=true", code=1, prints="the same bucket or shared directory")
        cluster.kauri("doctor", prints="does not hold the cluster's tier")
        cluster.kauri("topic create orders")
        assert "remote_bytes" not in describe(cluster, "orders")[0]


def test_verify_repeats_requests_that_fail():
    store = WORK / "flaky"
    repaired = WORK / "repaired"
    with Kauri(remote_storage=store) as cluster:
        create(cluster, "orders", 0)
        Writer(cluster, "orders").write(20)
        until("the store has an object", lambda: describe(cluster, "orders")[0].get("remote_bytes"))
        # A link to itself fails each request with an error that may pass.
        link = WORK / "link"
        link.symlink_to(link)
        repaired.symlink_to(store)
        verify = Program("kauri", "storage", "verify", "--read", "--location", link, *cluster.admin())
        verify.until_output("is repeated")
        repaired.replace(link)
        verify.wait(prints="sound")
