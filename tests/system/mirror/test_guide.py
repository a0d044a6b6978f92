"""Runs the commands of docs/guide/migrating-from-kafka.md, with a kill -9 of the mirror.

Both clusters have security, and the mirror has only the permissions that the page gives it. With a Kauri source the
test needs no Java, and shortens the wait of `promote`.
"""

import shlex
import urllib.request

import pytest

from harness import PASSWORD, free_port
from harness.mirror import Mirror, MirrorKafka, MirrorKauri, client_properties
from harness.programs import Page, Program, java, passed, run, secret

METRICS = f"127.0.0.1:{free_port()}"


def lines(first, last):
    return "".join(f"{number}:{number}\n" for number in range(first, last))


def orders(cluster, flags=""):
    return sorted(cluster.kauri(f"consume orders --exit --format '%p %o %T %s\\n' {flags}").splitlines())


def prepare(page, source, destination):
    source.kauri("topic create orders --partitions 3")
    source.kauri("topic create payments")
    source.kauri("produce orders --key-separator :", stdin=lines(0, 1000))
    for user in "mirror", "billing":
        source.add_user(user)
    source.kauri("acl allow billing --consume orders --group billing")
    source.kauri("quota set --address 192.0.2.1 --connections 10")
    source.kauri("group configure mailers --set share.auto.offset.reset=earliest")
    secret("client.properties", client_properties(source, "mirror"))
    secret("admin.properties", "")
    secret("billing.password", PASSWORD)
    secret("ca.pem", destination.ca.read_text())
    on_kafka, on_kauri = page.block("kafka-acls"), page.block("--profile old")
    if isinstance(source, MirrorKafka):
        run(*(it.replace(source.login_bootstrap, source.bootstrap) for it in on_kafka))
    else:
        run("kauri", "profile", "save", "old", *source.admin())
        run(*on_kauri)
    # On a node, commands find the cluster key.
    run("kauri", "profile", "save", "node", *destination.admin())
    run("env", "KAURI_PROFILE=node", *page.block("kauri user add mirror"))
    run(*page.block("kauri profile use"))


def migrate(page, source, destination):
    run(*page.block("--dry-run"), prints=r"orders +new +3 +1000")
    assert "orders" not in destination.kauri("topic list")
    passed("the dry run changes nothing")

    command, mirror = page.block("--metrics-listen"), Mirror(source, destination)
    command[-1] = "exec " + command[-1]
    running = Program(*command)
    read_before = orders(source, "--group billing")
    running.until("records", lambda: mirror.status()["topics"]["orders"]["partitions"][0]["end"] > 0)
    old_producer = Program("kauri", "produce", "orders", "--key-separator", ":", *source.admin())
    old_producer.write(lines(1000, 5000))
    running.kill()
    running = Program(*command)
    old_producer.write(lines(5000, 6000))
    old_producer.wait()
    mirror.catch_up()
    metrics = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    running.until("its metrics", lambda: running.matches("lag") and b'kauri_mirror_lag{topic="orders"} 0' in metrics.open(f"http://{METRICS}/metrics").read())
    mirror.until("the ACLs are copied", lambda status: not any("ACL missing here: Allow User:billing" in it for it in status["security"]))
    run(*page.block("mirror status"), prints=r"(?s)orders +mirroring +3 +0.*billing +equal.*kauri user add billing")
    run(*page.block("kauri user add billing"))
    run(*page.block("mirror verify"), prints="equal: 4 partitions")
    destination.kauri("quota list", prints="192.0.2.1")
    destination.kauri("doctor", prints="mirroring: orders-0")
    mirror.until("the group is configured", lambda status: not any("mailers" in it for it in status["warnings"]))
    passed("after kill -9 of the mirror, all is copied")

    run(*page.block("--groups billing"), prints="billing +equal")
    login = ["--bootstrap", destination.login_bootstrap, "--ca", destination.ca, "--user", "billing", "--password-file", "billing.password"]
    read_after = run("kauri", "consume", "orders", "--group", "billing", "--exit", "--format", r"%p %o %T %s\n", *login).splitlines()
    assert len(read_before) == 1000 and sorted(read_before + read_after) == orders(source)
    passed("the group goes on where it stopped, with its own login")

    command = page.block("mirror promote --from")
    command[-1] = f"exec {command[-1].strip()} {'' if isinstance(source, MirrorKafka) else '--quiet 2s'}"
    promote = Program(*command)
    promote.until_output("restart the producers")
    destination.kauri("produce orders --key-separator :", stdin=lines(6000, 7000))
    promote.wait(prints="promoted: orders, payments")
    running.wait(prints="all topics are promoted")
    stored = orders(destination)
    assert set(orders(source)) < set(stored) and sorted(int(it.split()[3]) for it in stored) == list(range(7000))
    run(*page.block("--force"), prints="promoted: orders")
    assert not page.unused, f"the page has blocks that this test does not run: {page.unused}"
    passed("a producer waits for the promotion, and each record is stored once")


@pytest.mark.parametrize("system", ["kauri", pytest.param("kafka", marks=pytest.mark.full)])
def test_migration_guide(system):
    with {"kafka": MirrorKafka(is_secure=True), "kauri": MirrorKauri(1, is_secure=True)}[system] as old, MirrorKauri(is_secure=True) as new:
        replacements = {
            "kafka:9092": old.login_bootstrap,
            "one.example.com:9092": new.login_bootstrap,
            "127.0.0.1:9470": METRICS,
            "kafka-acls.sh": shlex.join(java("jars", "org.apache.kafka.tools.AclCommand")),
        }
        page = Page("docs/guide/migrating-from-kafka.md", replacements)
        prepare(page, old, new)
        migrate(page, old, new)
