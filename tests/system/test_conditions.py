"""Conditional append on real processes: the guide's bank, under competition and under faults."""

import collections
import json
import random
import sys
import time
from multiprocessing.pool import ThreadPool

import pytest

from harness import until
from harness.clusters import Kauri
from harness.programs import execute, listing, passed

BANK = listing("docs/guide/conditional-append.md", "python")
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
OPENING_BALANCE = 100


def without(text, replacement):
    assert BANK.count(text) == 1
    return BANK.replace(text, replacement)


def make_transfers(cluster, source, count, accounts, kills):
    """An instance for each compression; two of them get each transfer. Returns the ids that were reported as done."""
    program = {"__name__": "bank"}
    exec(source, program)
    draw = random.Random(0)
    names = [f"account-{number}" for number in range(accounts)]
    transfers = [(f"t{number}", *draw.sample(names, 2), draw.randrange(1, 80)) for number in range(count)]
    verdicts = []

    def instance(index):
        settings = {"bootstrap.servers": cluster.bootstrap, "compression.type": CODECS[index], "log_level": 0}
        bank = program["Bank"](settings, index)
        for number, transfer in enumerate(transfers):
            while (number - index) % len(CODECS) < 2:
                try:
                    verdicts.append((transfer[0], bank.transfer(*transfer)))
                    break
                except program["KafkaException"] as error:
                    # The service would exit, and be started again.
                    print(f"instance {index} starts again: {error}")
                    time.sleep(0.5)
                    bank = program["Bank"](settings, index)

    cluster.kauri("topic create accounts --partitions 4")
    # Unlike those of an executor, these threads do not keep a failed test running.
    with ThreadPool(len(CODECS)) as pool:
        instances = pool.map_async(instance, range(len(CODECS)), chunksize=1)
        for kill in range(kills):
            until("more transfers", lambda: len(verdicts) > 2 * count * (kill + 1) / (kills + 1), seconds=900)
            leader = json.loads(cluster.kauri("topic describe accounts --json"))[0]["partitions"][0]["leader"]
            cluster.crash([leader - 1])
        instances.get(timeout=900)
    return {transfer for transfer, verdict in verdicts if verdict == "done"}


def stored(cluster, topic):
    return [json.loads(line) for line in cluster.kauri(f"consume {topic} --offset earliest --exit --read-committed --json").splitlines()]


def audit(cluster, done):
    balances = collections.defaultdict(lambda: OPENING_BALANCE)
    amounts = collections.defaultdict(list)
    for event in stored(cluster, "accounts"):
        amount, transfer = event["value"].split()
        balances[event["key"]] += int(amount)
        amounts[transfer].append(int(amount))
        assert balances[event["key"]] >= 0, "a balance is negative"
        assert not event["headers"]
    assert all(len(pair) == 2 and sum(pair) == 0 for pair in amounts.values()), "a transfer has not acted once"
    assert set(amounts) == done


def test_competing_instances_keep_the_books_while_leaders_are_killed(full):
    size = {"count": 20_000, "accounts": 100, "kills": 5} if full else {"count": 300, "accounts": 10, "kills": 1}
    with Kauri() as cluster:
        done = make_transfers(cluster, BANK, **size)
        audit(cluster, done)
        passed(f"{len(done)} transfers have acted once")


def test_the_books_are_wrong_without_the_header():
    with Kauri(1) as cluster:
        done = make_transfers(cluster, without(", headers=headers", ""), count=100, accounts=4, kills=0)
        with pytest.raises(AssertionError, match="is negative|not acted once"):
            audit(cluster, done)


def test_produce_stops_at_the_first_conflict():
    with Kauri(1) as cluster:
        cluster.kauri("topic create ledger --partitions 1")
        produce = "produce ledger --key-separator : --header kauri.if.key.unchanged=0:0"
        cluster.kauri(produce, stdin="ann:1\n")
        cluster.kauri(produce, stdin="bob:2\neve:3\nann:4\nian:5\n", code=1, prints="its key was written at offset 0")
        assert [record["value"] for record in stored(cluster, "ledger")] == ["1", "2", "3"]


def test_the_fault_test_passes_the_bank_only_if_it_looks_for_its_command(tmp_path, full):
    (tmp_path / "transfers").write_text("".join(f"t{number} a{number % 5} b{number % 3} 1\n" for number in range(24)))

    def fault_test(source, *options):
        (tmp_path / "bank.py").write_text(source)
        test = ["--input", f"transfers={tmp_path}/transfers", "--exactly-once", "accounts", "--expect-count", "accounts=48"]
        return execute("kauri", "fault-test", *test, *options, "--", sys.executable, tmp_path / "bank.py", timeout=1200)

    one_case = ["--only", "kill-after:EndTxn", "--repeats", "0"]
    right = fault_test(BANK, *([] if full else one_case))
    assert right.returncode == 0, right.text
    wrong = fault_test(without("if transfer in self.done", "if False"), *one_case)
    assert wrong.returncode == 1 and "twice" in wrong.text, wrong.text
