"""`kauri fault-test` gives the right verdict on stateful applications of public frameworks."""

import json
import pathlib
import re
import time

import pytest

from harness import TOOLS
from harness.programs import execute, java

HERE = pathlib.Path(__file__).parent
KILL = "--only kill-after:Produce:counts:2"
PASSES = "[1-9] passed, 0 failed"
COUNTS_TWICE = "FAIL .* (is stored twice|is in counts)"


def python(name, *arguments):
    return [TOOLS / "stream-processors/bin/python", HERE / name, *arguments]


KAFKA_STREAMS = ["env", "KAURI_STATE={directory}/{instance}", *java("kafka-streams", "Count", "{bootstrap}", "numbers", "counts")]
ORDERS = "--input orders=orders.txt"
APPLICATIONS = {
    "quix_exactly_once": (f"{ORDERS} --exactly-once counts {KILL}", python("quix_window.py", "exactly-once"), PASSES),
    "quix_at_least_once": (f"{ORDERS} --exactly-once counts {KILL}", python("quix_window.py", "at-least-once"), COUNTS_TWICE),
    "faust": (f"{ORDERS} --instances 1 --exactly-once counts {KILL}", python("faust_table.py", "worker", "--without-web"), COUNTS_TWICE),
    "bytewax": (f"{ORDERS} --instances 1 --at-least-once counts {KILL}", python("bytewax_count.py"), PASSES),
    "bytewax_is_not_exact": (f"{ORDERS} --instances 1 --exactly-once counts {KILL}", python("bytewax_count.py"), COUNTS_TWICE),
    "kafka_streams": (f"--input numbers=numbers.txt --exactly-once counts {KILL} --only abort-input", KAFKA_STREAMS, PASSES),
}


@pytest.mark.parametrize("name", APPLICATIONS)
def test_an_application_gets_its_verdict(directory, name):
    start = int(time.time()) - 60
    orders = (f"customer-{number % 7}:{json.dumps({'time': (start + number) * 1000})}\n" for number in range(24))
    (directory / "orders.txt").write_text("".join(orders))
    (directory / "numbers.txt").write_text("".join(f"{number % 7}:{number}\n" for number in range(24)))
    flags, command, verdict = APPLICATIONS[name]
    done = execute("kauri", "fault-test", *f"{flags} --key-separator : --expect-count counts=24 --repeats 0".split(), "--", *command, timeout=900)
    print(done.stdout)
    assert re.search(verdict, done.stdout), done.text
    assert done.returncode == (0 if verdict == PASSES else 1)
