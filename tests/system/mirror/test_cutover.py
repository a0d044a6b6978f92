"""Moves producers and groups of Java and librdkafka, and Kafka Streams, from Apache Kafka to Kauri under load.

Then it tries the ways in which a promotion can go wrong.
"""

import collections
import itertools
import signal
import sys
import threading

import logs
from harness import ROOT, until
from harness.mirror import Mirror, MirrorKafka, MirrorKauri
from harness.programs import WORK, Program, java, passed

PARTITIONS = 6
MOVED = "--topics orders|numbers|count.*"
PYTHON = ROOT / "tests/clients/python"
SENDERS = {"java": java("jars java", "Sender"), "librdkafka": [sys.executable, PYTHON / "sender.py"]}
MEMBERS = {"java": java("jars java", "Member"), "librdkafka": [sys.executable, PYTHON / "member.py", "confluent"]}
RECORD = r"^(\d+) (\d+)$"
WAIT_SECONDS_MAX = 15


def start_senders(cluster):
    names = {f"{client}@{cluster.name}": command for client, command in SENDERS.items()}
    senders = {name: Program(*command, KAURI_BOOTSTRAP=cluster.bootstrap, KAURI_SENDER=name) for name, command in names.items()}
    for sender in senders.values():
        sender.write(f"orders {PARTITIONS}\n")
    return senders


def start_members(cluster):
    return {name: Program(*command, KAURI_BOOTSTRAP=cluster.bootstrap, KAURI_TOPIC="orders", KAURI_GROUP=name) for name, command in MEMBERS.items()}


def start_streams(cluster):
    """It begins without local state, so it must restore its store from the changelog."""
    return Program(*java("kafka-streams", "Count", cluster.bootstrap, "numbers", "counts", "0"), KAURI_STATE=str(WORK / cluster.name))


class Numbers:
    """Writes the next numbers to the input of Kafka Streams, about 1,000 a second."""

    sequence = itertools.count()

    def __init__(self, cluster):
        self.client, self.stopping, self.errors = logs.producer(cluster, enable_idempotence=True, linger_ms=5), threading.Event(), []
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self):
        while not self.stopping.wait(0.02):
            for number in itertools.islice(self.sequence, 20):
                self.client.produce("numbers", str(number), str(number), on_delivery=lambda error, _: error and self.errors.append(error))
            self.client.poll(0)

    def stop(self):
        self.stopping.set()
        self.thread.join()
        assert self.client.flush(60) == 0 and not self.errors, self.errors


def deliveries(name, sender):
    """The value of each record by its partition and offset, and the longest wait for an acknowledgement."""
    sent, values, longest = {}, {}, 0
    for at, line in sender.lines:
        match line.split():
            case "sent", number, _, partition:
                sent[number] = at, int(partition)
            case "delivered", number, offset:
                since, partition = sent.pop(number)
                values[partition, int(offset)], longest = f"{name} {number}".encode(), max(longest, at - since)
    assert not sent, f"{len(sent)} records were not delivered: {sender}"
    return values, longest


def check_orders(destination, senders, old_members, new_members):
    stored, delivered = {it[:2]: it[3] for it in logs.records(destination, "orders", PARTITIONS)}, []
    for name, sender in senders.items():
        values, longest = deliveries(name, sender)
        delivered += values.items()
        assert longest < WAIT_SECONDS_MAX, f"{name} waited {longest:.1f} s"
        passed(f"{name} sent {len(values)} records, and waited at most {longest:.1f} s")
    assert sorted(delivered) == sorted(stored.items()), f"{len(delivered)} records were delivered, and {len(stored)} are stored"
    passed(f"each of {len(stored)} records is stored once, at the offset of its acknowledgement")
    for name, member in new_members.items():
        before = old_members[name].matches(RECORD)
        member.until_output(RECORD, len(stored) - len(before))
        member.stop()
        assert sorted((int(it[1]), int(it[2])) for it in before + member.matches(RECORD)) == sorted(stored), name
        passed(f"the group of {name} read each once, {len(before)} of them from Kafka")


def check_counts(source, destination, streams):
    count = next(Numbers.sequence)
    output = lambda cluster: [[int(word) for word in it[3].split()] for it in logs.records(cluster, "counts", PARTITIONS)]  # noqa: E731
    streams.until(f"{count} results", lambda: len(output(destination)) >= count, 120)
    streams.stop()
    results, counts = output(destination), collections.defaultdict(list)
    assert sorted(number for number, _ in results) == list(range(count))
    for number, so_far in results:
        counts[number % 7].append(so_far)
    assert all(it == list(range(1, len(it) + 1)) for it in counts.values())
    assert 0 < (before := len(output(source))) < count
    passed(f"Kafka Streams counted {count} numbers exactly once, {before} of them on Kafka")


def cut_over(source, destination, mirror):
    running = mirror.start(f"run {MOVED}")
    old_senders, old_members, streams, numbers = start_senders(source), start_members(source), start_streams(source), Numbers(source)
    for member in old_members.values():
        member.until_output(RECORD, 1000)
        member.stop()
    mirror.until("the offsets are equal", lambda status: all(status["groups"].get(it, {}).get("offsets") == "equal" for it in MEMBERS))
    new_members = start_members(destination)
    for member in new_members.values():
        member.until_output(RECORD, 500)
    streams.until("results", lambda: logs.offset(source, "counts", 0, logs.LATEST) + logs.offset(source, "counts", 1, logs.LATEST) > 1000)
    passed("the groups have moved")

    promote = mirror.start(f"promote {MOVED}")
    promote.until_output("restart the producers")
    streams.stop()
    numbers.stop()
    for sender in old_senders.values():
        sender.process.stdin.close()
    for sender in old_senders.values():
        sender.wait()
    new_senders, numbers = start_senders(destination), Numbers(destination)
    promote.until_output("the topics take writes")
    streams = start_streams(destination)
    promote.wait(prints="promoted: .*orders")
    running.wait(prints="all topics are promoted")
    numbers.stop()
    for sender in new_senders.values():
        sender.wait()
    check_orders(destination, old_senders | new_senders, old_members, new_members)
    check_counts(source, destination, streams)


def failed_promotions(source, destination, mirror):
    running, client = mirror.start("run --topics growing|killed|forced"), logs.producer(source)
    state = lambda topic: mirror.status()["topics"][topic]["state"]  # noqa: E731
    for topic in "growing", "killed", "forced":
        logs.write(client, topic, 0, 5)
    mirror.catch_up()

    promote = mirror.start("promote --topics growing --quiet 4s --timeout 6s")
    until("promote gives up", lambda: promote.process.poll() is not None or logs.write(client, "growing", 0, 1))
    promote.wait(code=1, prints="partition 0 of topic growing has not been quiet")
    assert state("growing") == "mirroring"
    destination.kauri("produce growing", stdin="early\n", code=1, prints="mirror")
    passed("after its timeout, promote names what grows, and mirroring goes on")

    promote = mirror.start("promote --topics growing --quiet 4s")
    promote.until_output("the topics take writes")
    end = logs.offset(source, "growing", 0, logs.LATEST)
    logs.write(client, "growing", 0, 3)
    promote.wait(code=1, prints=f"offsets {end} to {end + 2} of partition 0 of topic growing")
    assert state("growing") == "promoted" and logs.offset(destination, "growing", 0, logs.LATEST) == end
    passed("promote names the records that the source gets afterwards")

    promote = mirror.start("promote --topics killed")
    promote.until_output("restart the producers")
    promote.process.send_signal(signal.SIGINT)
    promote.wait(code=1, prints="--cancel")
    destination.kauri("mirror promote --cancel --topics killed", prints="mirroring: killed")
    assert state("killed") == "mirroring"
    passed("an interrupted promotion can be cancelled")

    promote = mirror.start("promote --topics killed")
    promote.until_output("restart the producers")
    promote.kill()
    waiting = Program("kauri", "produce", "killed", *destination.admin(), "--timeout", "60s")
    waiting.write("new\n")
    logs.write(client, "killed", 0, 5)
    assert state("killed") == "promoting"
    mirror.do("promote --topics killed --quiet 1s")
    waiting.wait()
    assert [it[1:4:2] for it in logs.records(destination, "killed", 1)[10:]] == [(10, b"new")]
    passed("after kill -9 of promote, producers wait until it has run again")

    source.kill(0)
    destination.kauri("mirror promote --force", code=3, prints="forced")
    destination.kauri("topic describe forced", prints="a mirror of")
    destination.kauri("mirror promote --force --yes --topics forced", prints="promoted: forced")
    destination.kauri("produce forced", stdin="new\n")
    assert [it[1:4:2] for it in logs.records(destination, "forced", 1)[5:]] == [(5, b"new")]
    running.stop()
    passed("promote --force needs no source")


def test_cutover_and_failed_promotions():
    with MirrorKafka() as kafka, MirrorKauri() as kauri:
        for name in "orders", "numbers", "counts":
            kafka.kauri(f"topic create {name} --partitions {PARTITIONS}")
        cut_over(kafka, kauri, Mirror(kafka, kauri))
        for name in "growing", "killed", "forced":
            kafka.kauri(f"topic create {name}")
        failed_promotions(kafka, kauri, Mirror(kafka, kauri))
