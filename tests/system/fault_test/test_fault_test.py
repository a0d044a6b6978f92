"""`kauri fault-test` finds mistakes, passes correct services, refuses tests that prove nothing, and leaves no process."""

import json
import pathlib
import re
import shlex
import signal
from xml.etree import ElementTree

import pytest

from harness import ROOT, TOOLS, until
from harness.programs import WORK, Page, Program, execute, is_alive, java, passed, run

GUIDE = "docs/guide/fault-testing.md"
SERVICES = pathlib.Path(__file__).with_name("services.py")
EXACTLY_ONCE = "--input orders=orders.jsonl --exactly-once invoices"
AT_LEAST_ONCE = "--input orders=orders.jsonl --at-least-once invoices"
JOB = "--exactly-once invoices --settle 100ms"
TWICE, MISSING = "is stored twice in invoices", "is missing from invoices"


@pytest.fixture(autouse=True)
def orders(directory):
    (directory / "orders.jsonl").write_text("".join(f'{{"id": {number}}}\n' for number in range(24)))


def python(*words):
    return ["python", SERVICES, *words]


def jvm(mode):
    return java("jars java", "Billing", mode, "{bootstrap}", "{instance}")


def go(mode):
    return [TOOLS / "franz-go-billing", mode]


def command(flags, service):
    return ["kauri", "fault-test", *shlex.split(flags), "--", *service]


def fault_test(flags, service, code):
    """The JSON objects of the cases, and that of the totals."""
    done = execute(*command(f"--json {flags}", service), timeout=900)
    assert done.returncode == code, done.text
    *cases, totals = map(json.loads, done.stdout.splitlines())
    assert totals["error"] is None, done.text
    assert len(junit("testcase")) == len(cases)
    assert bool(junit("failure") + junit("error")) == bool(code)
    return cases, totals


def junit(element):
    return list(ElementTree.parse(WORK / "fault-test-report/junit.xml").iter(element))


def guide_service(is_fixed):
    text, fix = re.findall(r"^```python\n(.*?)^```", (ROOT / GUIDE).read_text(), re.M | re.S)
    (WORK / "billing.py").write_text("".join(text.splitlines(True)[:-5]) + fix if is_fixed else text)
    return ["python", "billing.py"]


def test_the_guides_service_bills_twice(full):
    guide_service(is_fixed=False)
    failure = rf'FAIL  killed after Produce \d+ to invoices: ("invoice \d+") {TWICE}'
    text = run(*Page(GUIDE, {}).block("billing.py"), code=1, prints=failure)
    assert len(re.findall(rf"Produce invoices-\d {re.search(failure, text)[1]} -> ok", text)) == 2, text
    assert "failed again in 3 of 3 runs" in text
    assert len(junit("failure")) == 1
    if full:
        run("sh", "-c", re.search("repeat with: (.*)", text)[1], code=1, prints=failure)


def test_the_guides_fix_passes(full):
    only = "" if full else "--only kill-after:Produce:invoices"
    _, totals = fault_test(f"{EXACTLY_ONCE} {only}", guide_service(is_fixed=True), code=0)
    assert totals["passed"] == (18 if full else 1)
    if full:
        passed(f"a whole test of a small Python service took {totals['seconds']:.0f} s")
        assert totals["seconds"] <= 180


# The guide's service has the mistake of using no transaction.
MISTAKES = {
    "commit_first": (AT_LEAST_ONCE, python("commit_first"), MISSING),
    "no_flush": (f"{AT_LEAST_ONCE} --only kill-before:Produce:invoices", python("no_flush"), MISSING),
    "offsets_outside": (EXACTLY_ONCE, python("offsets_outside"), TWICE),
    "java": (EXACTLY_ONCE, jvm("no-transaction"), TWICE),
    "go": (AT_LEAST_ONCE, go("commit-first"), MISSING),
    "auto_commit": (f"{AT_LEAST_ONCE} --only kill-before:Produce:invoices", python("auto_commit"), MISSING),
    "out_of_order": (f"{AT_LEAST_ONCE} --only kill-before:Produce:invoices", python("out_of_order"), MISSING),
    "buffered": (
        "--input orders=orders.jsonl --check 'sort -u {directory}/stored | wc -l | grep -x 24'",
        python("buffered", "{directory}/stored"),
        "--check failed",
    ),
    # These show that each of the other faults has its effect.
    "lost_response": (f"{EXACTLY_ONCE} --only lose-response:Produce:invoices", python("no_idempotence"), TWICE),
    "killed_node": (f"{EXACTLY_ONCE} --only kill-node:Produce:invoices", python("no_idempotence"), TWICE),
    "former_owner": (f"{EXACTLY_ONCE} --only pause:Produce:invoices", python("static_member"), TWICE),
    "stale_lock": (f"{AT_LEAST_ONCE} --timeout 8s", python("stale_lock"), "made no progress"),
    "shutdown": (f"{AT_LEAST_ONCE} --only terminate:Fetch", python("hasty_shutdown"), MISSING),
    "wrapped_shutdown": (f"{AT_LEAST_ONCE} --only terminate:Fetch", ["sh", "-c", f"python {SERVICES} hasty_shutdown 1.5; true"], MISSING),
    "uncommitted": (f"{EXACTLY_ONCE} --only abort-input", jvm("uncommitted"), TWICE),
    "duplicate_and_stall": (f"{EXACTLY_ONCE} --instances 1 --timeout 8s --only kill-after:Produce:invoices:1", python("repeat_and_hang"), TWICE),
}


@pytest.mark.full
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_found_and_repeats(name):
    flags, service, message = MISTAKES[name]
    cases, totals = fault_test(flags, service, code=1)
    [failure] = [case for case in cases if case["result"] == "failed"]
    assert message in failure["message"], failure
    assert totals["repeats"] == [{"case": failure["case"], "runs": 3, "failed": 3}]


CORRECT = {
    "java": (EXACTLY_ONCE, jvm("correct"), 18),
    "go": (EXACTLY_ONCE, go("correct"), 18),
    "manual_assignment": (f"{AT_LEAST_ONCE} --only kill-before:OffsetCommit --only pause:OffsetCommit", python("manual_assignment"), 2),
    "two_stages": (f"{AT_LEAST_ONCE} --setup 'kauri topic create priced' --only kill-before:Produce:invoices", python("two_stages"), 1),
    "table": (f"{AT_LEAST_ONCE} --setup 'seq 40 | kauri produce prices' --only kill-after:OffsetCommit", python("with_table"), 1),
    "queue": (f"{AT_LEAST_ONCE} --only kill-after:ShareAcknowledge --only pause:ShareAcknowledge", python("queue"), 2),
    "changelog": (f"{AT_LEAST_ONCE} --setup 'kauri topic create changelog' --only kill-after:OffsetCommit", python("with_changelog"), 1),
    "no_commits": (f"{AT_LEAST_ONCE} --timeout 20s --expect invoices=orders.jsonl --only kill-before:Produce:invoices", python("no_commits"), 1),
    "rare_commits": (f"{AT_LEAST_ONCE} --only kill-before:OffsetCommit", python("rare_commits"), 1),
    "cluster_faults": (
        AT_LEAST_ONCE + "".join(f" --only {fault}:Produce:invoices" for fault in ["hang-node", "cut-off", "move-leader", "fail", "delay"]),
        python("no_transaction"),
        5,
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_service_passes(name):
    flags, service, cases = CORRECT[name]
    _, totals = fault_test(flags, service, code=0)
    assert totals["passed"] == cases
    assert any("also writes priced" in warning for warning in totals["warnings"]) == (name == "two_stages")


@pytest.mark.full
def test_a_double_charge_is_found_and_a_unique_key_cures_it():
    service = {"charge.py": f"{SERVICES} charge"}
    failure = r"(?s)FAIL  killed before OffsetCommit \d+: --check failed.*failed again in 3 of 3 runs"
    run(*Page(GUIDE, service).block("sqlite3"), code=1, prints=failure)
    run(*Page(GUIDE, service | {"INTEGER": "INTEGER UNIQUE"}).block("sqlite3"), prints="7 passed")


@pytest.mark.full
def test_input_and_output_have_schemas():
    (WORK / "order.avsc").write_text(json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}))
    flags = f"{EXACTLY_ONCE} --schema orders=order.avsc --identify /id --expect-count invoices=24 --repeats 0"
    cases, _ = fault_test(flags, python("avro", "{registry}"), code=1)
    assert re.search(rf"/id=\d+ {TWICE}", cases[0]["message"]), cases[0]


def test_a_fault_that_never_fires_is_no_pass():
    cases, _ = fault_test(f"{JOB} --instances 1 --identify /id --only kill-after:Produce:invoices:99", python("job"), code=1)
    assert [case["result"] for case in cases] == ["not_reached"]


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.full)


@pytest.mark.parametrize(
    "message, code, flags, service",
    [
        ("--exactly-once", 2, "--input orders=orders.jsonl", ["true"]),
        ("cannot read absent", 2, f"{JOB} --input orders=absent", ["true"]),
        ("is empty", 2, f"{JOB} --input orders=/dev/null", ["true"]),
        ("line 1 of orders.jsonl", 2, f"{EXACTLY_ONCE} --whole-records", ["true"]),
        ("orders is an input", 2, f"{EXACTLY_ONCE} --at-least-once orders", ["true"]),
        ("number from 1 on", 2, f"{JOB} --only pause:EndTxn:0", ["true"]),
        ("cannot start ./absent", 2, EXACTLY_ONCE, ["./absent"]),
        ("never connected", 1, EXACTLY_ONCE, ["true"]),
        ("cannot notice lost work", 1, "--check true", ["true"]),
        ("wrote nothing to bills", 1, f"{JOB} --at-least-once bills", python("job")),
        ("--expect-count says 2", 1, f"{JOB} --instances 1 --expect-count invoices=2", python("job")),
        slow("--expect has no line", 1, f"{JOB} --instances 1 --expect invoices=orders.jsonl", python("job")),
        slow("CreateTopics", 1, EXACTLY_ONCE, python("old_request")),
        slow("never connected", 1, f"{JOB} --timeout 1s", ["sleep", "600"]),
        slow("(?s)keeps crashing.*No module named", 1, EXACTLY_ONCE, ["python", "-m", "absent"]),
        slow("(?s)--setup must succeed.*no database", 1, f"{JOB} --setup 'echo no database; false'", ["true"]),
        slow("two runs without faults differ", 1, JOB, python("job")),
        slow("/id=1 more than once", 1, f"{JOB} --identify /id", python("job")),
        slow("did not send", 2, f"{JOB} --instances 1 --identify /id --only pause:EndTxn", python("job")),
    ],
)
def test_an_error_says_what_is_wrong(message, code, flags, service):
    run(*command(flags, service), code=code, prints=message)


def test_an_error_replaces_the_report_of_an_earlier_test():
    (report := WORK / "fault-test-report").mkdir(exist_ok=True)
    (report / "junit.xml").write_text("<testsuite/>")
    run(*command(f"{JOB} --input orders=absent", ["true"]), code=2)
    assert "cannot read absent" in junit("error")[0].get("message")


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_no_process_is_left(ending):
    # After SIGKILL only the process group can be ended.
    detach = "" if ending == signal.SIGKILL else "setsid"
    script = f"trap '' INT TERM; ({detach} sh -c 'echo $$ >>pids; exec sleep 600' &); sleep 600 & echo $$ $! >>pids; wait"
    pids = WORK / "pids"
    pids.touch()
    test = Program(*command(EXACTLY_ONCE, ["sh", "-c", script]), TMPDIR=str(WORK))
    test.until("both instances have their children", lambda: len(pids.read_text().split()) == 6)
    test.process.send_signal(ending)
    if ending == signal.SIGKILL:
        until("the processes end", lambda: not any(map(is_alive, pids.read_text().split())))
    else:
        test.wait(code=1, prints="interrupted")
        assert not any(map(is_alive, pids.read_text().split()))
        assert not list(WORK.glob("kauri-*"))
    assert junit("error")
