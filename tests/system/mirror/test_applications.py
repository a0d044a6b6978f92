"""Connect's file source and a streams count run during a slow backup, and go on exactly in a new cluster.

All nodes have their default settings. A quota stretches the backup to a minute with `--full`.
"""

import collections
import itertools
import json
import threading
import time

import logs
from harness import free_port
from harness.clusters import Kauri
from harness.programs import WORK, Program, passed

# The backup's bytes per second on each node. A quota allows ten seconds of them at once, and each fetch may overdraw it by one.
RATE, BURST_SECONDS = 500_000, 15
PARTITIONS, WORDS = 3, 50


class Load(threading.Thread):
    """Appends lines to a file, and words to the count's input. `waits` has each word's time of delivery and its latency."""

    def __init__(self, cluster, per_second):
        super().__init__(daemon=True)
        self.producer = logs.producer(cluster, linger_ms=0, enable_idempotence=True)
        self.step, self.lines, self.waits, self.errors, self.is_running = per_second // 100, 0, [], [], True
        self.start()

    def delivered(self, error, message):
        self.errors += [error] if error else []
        self.waits.append((time.monotonic(), message.latency()))

    def run(self):
        with open(WORK / "app.log", "a", buffering=1) as file:
            while self.is_running:
                for _ in range(self.step):
                    print(f"line {self.lines} of the log", file=file)
                    self.producer.produce("count-in", f"word {self.lines % WORDS}", str(self.lines), on_delivery=self.delivered)
                    self.lines += 1
                self.producer.flush()
                time.sleep(0.01)

    def stop(self):
        assert self.is_alive(), "the load has failed"
        self.is_running = False
        self.join()
        assert not self.errors


def start_applications(cluster, state):
    config = {"connector.class": "file-source", "paths": f"{WORK}/*.log", "topic": "lines"}
    (WORK / "lines.json").write_text(json.dumps({"name": "lines", "config": config}))
    connect = ["kauri-connect", "standalone", "lines.json", "--allow-path", WORK]
    source = Program(*connect, "--listen", f"127.0.0.1:{free_port()}", KAURI_SDK_BOOTSTRAP=cluster.bootstrap)
    return source, Program("kauri-streams-tests", "instance", cluster.bootstrap, "count", WORK / state, "--by-value")


def lines(cluster):
    return [int(record[3].split()[1]) for record in logs.records(cluster, "lines", 1)]


def counts(cluster):
    """All counts of each word, in their order."""
    found = collections.defaultdict(list)
    for _, _, word, count, *_ in logs.records(cluster, "count-out", PARTITIONS):
        found[word].append(int.from_bytes(count, "big"))
    return found


def back_up_under_load(cluster, seconds, per_second):
    """Returns the number of lines in the file, and of words that were acknowledged before the backup."""
    # The ballast is copied first, so the applications are far ahead when their topics have their turn.
    for topic, partitions in {"ballast": 12, "lines": 1, "count-in": PARTITIONS, "count-out": PARTITIONS}.items():
        cluster.kauri(f"topic create {topic} --partitions {partitions}")
    producer, size = logs.producer(cluster, batch_size=RATE // 10), cluster.size * RATE * (seconds + BURST_SECONDS)
    for partition in range(12):
        logs.write(producer, "ballast", partition, [(None, bytes(10_000))] * (size // 12 // 10_000))
    cluster.kauri(f"quota set --client kauri-backup --consume-bytes {RATE}")

    load, (source, count) = Load(cluster, per_second), start_applications(cluster, "old-state")
    source.until("lines arrive", lambda: lines(cluster))
    count.until("counts arrive", lambda: counts(cluster))
    for topic in set(producer.list_topics().topics) - {"ballast", "lines", "count-in", "count-out"}:
        if not topic.startswith("__"):
            cluster.kauri(f"topic configure {topic} --set segment.ms=2000 --set min.cleanable.dirty.ratio=0.01")
    began, acknowledged = time.monotonic(), len(load.waits)
    cluster.kauri("backup create", WORK / "backups")
    took = time.monotonic() - began
    load.stop()
    for program in source, count:
        assert program.process.poll() is None, program
        program.kill()
    assert took >= seconds
    waits = sorted(1000 * wait for at, wait in load.waits if at >= began)
    passed(f"the backup took {took:.0f} s; the longest wait of {len(waits)} records was {waits[-1]:.0f} ms, the median {waits[len(waits) // 2]:.1f} ms")
    return load.lines, acknowledged


def test_applications_go_on_after_a_restore(full):
    with Kauri() as old:
        written, acknowledged = back_up_under_load(old, *((60, 2000) if full else (5, 100)))
    with Kauri() as new:
        new.kauri("restore", WORK / "backups")
        restored = len(lines(new))
        assert 0 < restored < written and len(logs.records(new, "count-in", PARTITIONS)) >= acknowledged
        # Every word again shows its restored state. Then each partition ends with words that reach every task.
        producer = logs.producer(new)
        for partition in range(PARTITIONS):
            logs.write(producer, "count-in", partition, [("k", f"{kind} {it}") for kind in ("word", f"end {partition}") for it in range(WORDS)])
        expected = collections.Counter(record[3] for record in logs.records(new, "count-in", PARTITIONS))

        source, count = start_applications(new, "new-state")
        source.until("the last line arrives", lambda: written - 1 in lines(new), 180)
        assert lines(new) == list(range(written))
        passed(f"the file source went on after line {restored}, and each of {written} lines is there once")
        count.until("the last words are counted", lambda: counts(new).keys() == expected.keys(), 180)
        found = counts(new)
        assert {word: it[-1] for word, it in found.items()} == expected
        assert all(earlier < later for it in found.values() for earlier, later in itertools.pairwise(it))
        passed(f"{expected.total()} words are counted exactly")
