"""Runs the commands of docs/operations/backup.md beside a live cluster with security. A directory stands for the bucket."""

import json
import re
import stat
import time

from harness import PASSWORD
from harness.mirror import MirrorKauri
from harness.programs import WORK, Page, Program, passed, run, secret

PROD, BUCKET = WORK / "backups/prod", WORK / "bucket"
FORMAT = r"%p %o %s\n"


def lines(first, last):
    return "".join(f"{number}:{number}\n" for number in range(first, last))


def read(cluster, topic, flags=""):
    return sorted(cluster.kauri(f"consume {topic} --exit --format '{FORMAT}' {flags}").splitlines())


def drill(page, live, rehearsal):
    live.kauri("topic create orders --partitions 3")
    live.kauri("topic create payments")
    live.add_user("billing")
    live.kauri("acl allow billing --consume order --group bill --prefixed")
    live.kauri("produce orders --key-separator :", stdin=lines(0, 1000))
    processed = read(live, "orders", "--group billing")
    live.kauri("produce orders --key-separator :", stdin=lines(1000, 1500))
    saved = read(live, "orders")
    print(run(*page.block("backup list"), prints=r"(?s)2 topics, 1 group.*sound: 1 backup, 3 objects"))
    assert all(stat.S_IMODE(it.stat().st_mode) & 0o077 == 0 for it in [PROD, *PROD.rglob("*")]), "others can read the backup"
    live.kauri("produce orders --key-separator :", stdin=lines(1500, 1600))

    run("kauri", "restore", PROD, code=1, prints=r"(?s)nothing was changed.*topic orders exists.*topic payments exists")
    before = live.kauri("group describe billing --json"), live.kauri("topic list")
    printed = run(*page.block("orders-drill"), prints=r"orders-drill +3 .* missing")
    assert sorted(re.findall(r"^\d+ \d+ \d+$", printed, re.M)) == saved
    assert before == (live.kauri("group describe billing --json"), live.kauri("topic list"))
    passed("a drill under another name has the records of the backup, and changes no group")

    rehearsal.kauri(f"restore {PROD} --dry-run", prints="adds logins: billing")
    print(run(*page.block("--profile drill"), prints="2 topics"))
    login = ["--bootstrap", rehearsal.login_bootstrap, "--ca", rehearsal.ca, "--user", "billing"]
    login += ["--password-file", secret("billing.password", PASSWORD)]
    rest = run("kauri", "consume", "orders", "--group", "billing", "--exit", "--format", FORMAT, *login).splitlines()
    assert len(rest) == 500 and sorted(processed + rest) == saved
    rehearsal.kauri(f"restore {PROD}", prints="restored from this backup before")
    rehearsal.kauri(f"backup create {PROD}", code=3, prints="holds backups of cluster")
    passed("on another cluster, an application goes on with its password and its offsets")
    return saved


def deleted_topic(page, live, saved):
    live.kauri("topic delete orders")
    run(*page.block("--full"), prints="1 topic")
    command = page.block("--topic orders")
    # The group has a member, which reads another topic.
    member = Program("kauri", "consume", "payments", "--group", "billing")
    live.kauri("produce payments", stdin="paid\n")
    member.until_output("paid")
    run(*command, code=1, prints="group billing has members")
    live.kauri("produce orders", stdin="early\n", code=1)
    live.kauri("doctor", prints="restoring: orders-0")
    member.stop()
    run(*command)
    assert read(live, "orders") == saved and len(read(live, "orders", "--group billing")) == 500
    assert read(live, "payments", "--group billing") == []
    passed("a deleted topic comes back with its group's offsets, once the group has no members")


def schedule(page, live):
    command = page.block("--every")
    # A page needs 64 runs, and nodes limit how often they pause for a cut.
    command[-1] = "exec " + command[-1].replace("--every 5m", "--every 10ms").replace("--keep 7d", "--keep 500ms") + " --no-cut"
    running, producer = Program(*command), Program("kauri", "produce", "payments", "--linger", "0")

    def has_page():
        for _ in range(30):
            producer.write("more\n")
            time.sleep(0.01)
        # The tenth byte is the kind.
        return any(it.read_bytes()[9] == 2 for it in BUCKET.glob("data/*[0-9]"))

    running.until("a page", has_page, seconds=120)
    running.until_output("deleted [1-9]")
    producer.wait()
    running.process.terminate()
    running.wait()
    assert not list(BUCKET.glob("runs/*")), "a signal leaves the run announced"
    run("kauri", "backup", "create", BUCKET)
    run("kauri", "restore", BUCKET, "--topic", "payments", "--as", "paged")
    assert read(live, "paged") == read(live, "payments")
    passed("scheduled backups expire, and the last one restores through its pages")

    run("kauri", "backup", "create", BUCKET, "--keep", "7", code=2, prints="with a unit")
    for mistyped in "s3:/backups", "s3://my backups":
        run("kauri", "backup", "create", mistyped, code=2)
    live.kauri("topic delete payments")
    run("kauri", "backup", "create", BUCKET, "--keep", "1ms", "--topics", "orders", prints="has expired, and stays")
    assert [it["selection"] for it in json.loads(run("kauri", "backup", "list", BUCKET, "--json"))["backups"]] == [".*", "orders"]
    run("kauri", "backup", "create", BUCKET, "--keep", "1ms", prints=r"deleted 2 backups and \d\d+ objects")
    verified = json.loads(run("kauri", "backup", "verify", BUCKET, "--json"))
    assert verified["objects"] == len(list(BUCKET.glob("data/*")))
    passed("a narrower run keeps the last wide backup, and expiry leaves only the objects that are needed")


def retention(live):
    # Retention runs only every five minutes, so the backup gets the record.
    live.kauri("topic create recent --config retention.ms=1")
    live.kauri("produce recent", stdin="soon gone\n")
    run("kauri", "backup", "create", PROD)
    restore = ["kauri", "restore", PROD, "--topic", "recent", "--as", "kept"]
    run(*restore, "--dry-run", prints="topic kept: retention.ms=1 deletes all restored records")
    assert not json.loads(run(*restore, "--no-retention", "--json"))["warnings"]
    live.kauri("topic describe kept --json", prints='"retention.ms": "-1"')
    passed("a dry run warns of retention, and --no-retention turns it off")

    # Topic orders was deleted and restored since the first backup, so it has another id.
    printed = run("kauri", "restore", PROD, "--topic", "orders", "--as", "earlier", "--dry-run", "--json")
    earlier = re.search(r"--backup (\d+) restores an earlier topic", printed)[1]
    run("kauri", "restore", PROD, "--topic", "orders", "--as", "earlier", "--dry-run", "--json", "--backup", earlier, prints=earlier)
    passed("a restore names the backup that has an earlier topic of the name")


def test_backup_guide():
    page = Page("docs/operations/backup.md", {"/mnt": WORK, "s3://backups/prod": BUCKET})
    with MirrorKauri(is_secure=True) as production, MirrorKauri(1, is_secure=True) as other:
        run("kauri", "profile", "save", "drill", *other.admin())
        run("kauri", "profile", "save", "prod", *production.admin())
        run("kauri", "profile", "use", "prod")
        deleted_topic(page, production, drill(page, production, other))
        schedule(page, production)
        retention(production)
        run(*page.block("unlock"), prints="unlocked: 0 runs")
        assert not page.unused, f"the page has blocks that this test does not run: {page.unused}"
