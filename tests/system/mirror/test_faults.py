"""What a mirror does about a wrong login, an open transaction, and a Kafka that loses or damages records."""

import os
import pathlib
import signal

import logs
from harness import PASSWORD, until
from harness.mirror import Mirror, MirrorKafka, MirrorKauri
from harness.programs import WORK, passed

TOPICS = "cut", "regrown", "recreated", "flipped", "open", "healthy"


def segment(source, topic):
    (path,) = pathlib.Path(source.nodes[0]["data_directory"], f"{topic}-0").glob("*.log")
    return path


def end(cluster, topic):
    return logs.offset(cluster, topic, 0, logs.LATEST)


def stop_of(status, topic):
    return status["topics"][topic]["partitions"][0]["stopped"]


def refusals(source, destination):
    Mirror(source, destination, "mirror", "wrong").do("run", code=1, prints="(?i)the source.*(authentication|login)")
    Mirror(source, destination, "mirror").do("run", code=1, prints="the source: reading ACLs.*--no-acls")
    Mirror(source, destination).do("run", code=1, prints="the destination has no security")
    Mirror(destination, destination).do("run", code=1, prints="the same cluster")
    plain = WORK / "plain.properties"
    plain.write_text(f"{source.transport()}\nsasl.mechanism=PLAIN\nsasl.username=mirror\nsasl.password={PASSWORD}\n")
    destination.kauri(f"mirror run --from {source.login_bootstrap} --from-config {plain}", code=1, prints="the source: reading ACLs")
    for command in "status", "verify":
        Mirror(source, destination).do(f"{command} --topics helthy", code=1, prints="no topic")
    assert "healthy" not in destination.kauri("topic list")
    passed("a wrong login, missing permissions and conflicts are named before any change")


def open_transaction(source, destination, mirror):
    client = logs.producer(source, "hanging")
    client.begin_transaction()
    logs.write(client, "open", 0, 5)
    logs.write(logs.producer(source), "open", 0, 5)
    (batch,) = [it for it in logs.batches(source, "open", 0) if it.attributes & logs.TRANSACTIONAL]
    sentence = rf"the transaction of producer {batch.producer} \(epoch \d+\) is open since offset {batch.base}"
    mirror.do("status --no-acls", prints=sentence)
    mirror.do("promote --no-acls --topics open --quiet 1s --timeout 6s", code=1, prints=sentence)
    assert end(destination, "open") == batch.base
    client.abort_transaction()
    until("the mirror passes the transaction", lambda: end(destination, "open") == end(source, "open"))
    passed("status and promote name the producer of an open transaction")


def lost_records(source, destination, mirror, running):
    """As after an unclean election or a power cut. `regrown` is longer than its copy when the mirror sees it again."""
    before = {topic: logs.batches(destination, topic, 0) for topic in ("cut", "regrown")}

    def truncate():
        for topic, batches in before.items():
            os.truncate(segment(source, topic), len(batches[0].data))

    running.process.send_signal(signal.SIGSTOP)
    source.crash(meanwhile=truncate)
    logs.write(logs.producer(source), "regrown", 0, 50)
    running.process.send_signal(signal.SIGCONT)
    for topic, batches in before.items():
        running.until_output(f"topic {topic} has stopped: diverged: the source was truncated to offset {batches[0].end}")
        assert stop_of(mirror.status(), topic) == "diverged" and logs.batches(destination, topic, 0) == batches
    mirror.do("verify --topics regrown", code=1, prints="diverged")
    mirror.do("promote --no-acls --topics regrown", code=1, prints="diverged")
    passed("a truncated source stops its partitions, and the copy keeps its records")

    source.kauri("topic delete recreated")
    source.kauri("topic create recreated")
    logs.write(logs.producer(source), "recreated", 0, 50)
    running.until_output("topic recreated has stopped: diverged")
    assert mirror.status()["topics"]["recreated"]["state"] == "diverged" and end(destination, "recreated") == 15
    passed("a topic that was created again stops")

    destination.kauri("topic delete cut regrown recreated")
    mirror.catch_up()
    mirror.do("verify", prints="equal")
    passed("after their deletion here, the running mirror copies them again")


def flipped_byte(source, destination, mirror):
    client = logs.producer(source)
    for topic in "flipped", "flipped", "flipped", "healthy":
        logs.write(client, topic, 0, 5)
    *earlier, damaged, last = logs.batches(source, "flipped", 0)
    with open(segment(source, "flipped"), "r+b") as file:
        file.seek(sum(len(it.data) for it in earlier) + 80)
        file.write(bytes([damaged.data[80] ^ 1]))
    running = mirror.start("run --no-acls")
    sentence = f"damaged: the source's batch at offset {damaged.base} cannot be read"
    running.until_output(sentence)
    mirror.do("status --no-acls", code=1, prints=sentence)
    until("the other topics go on", lambda: end(destination, "healthy") == end(source, "healthy"))
    assert logs.batches(destination, "flipped", 0) == earlier
    passed("a flipped byte stops its partition, which has all batches before it")

    running.stop()
    source.kauri(f"topic delete-records flipped --before {last.base} --yes")
    running = mirror.start("run --no-acls")
    running.until_output(f"the source deleted offsets {damaged.base} to {last.base - 1} before they were copied")
    mirror.catch_up()
    until("the log start follows", lambda: logs.batches(destination, "flipped", 0) == [last])
    passed("it goes on once the source has deleted the batch")


def test_faults_of_the_source():
    with MirrorKafka(is_secure=True) as kafka, MirrorKauri() as kauri:
        for name in TOPICS:
            kafka.kauri(f"topic create {name}")
        writer = logs.producer(kafka)
        for name in 3 * TOPICS:
            logs.write(writer, name, 0, 5)
        kafka.add_user("mirror")
        kafka.kauri("acl allow mirror --operation read,describe-configs --topic *")
        refusals(kafka, kauri)
        commands = Mirror(kafka, kauri)
        first = commands.start("run --no-acls")
        commands.catch_up()
        open_transaction(kafka, kauri, commands)
        lost_records(kafka, kauri, commands, first)
        first.stop()
        flipped_byte(kafka, kauri, commands)
