"""`kauri dev -- COMMAND` behaves as docs/reference/faults.md says, and leaves no process and no directory."""

import os
import pty
import shutil
import signal
import socket
import subprocess

import pytest

from harness import ROOT, TOOLS, until
from harness.programs import WORK, Page, Program, execute, is_alive, java, listing, run

GUIDE = "docs/guide/cluster-in-tests.md"
DEV = ["kauri", "dev", "--"]
ROUND_TRIP = "kauri produce t && kauri consume t --offset earliest --exit"


@pytest.fixture(autouse=True)
def nothing_is_left(directory, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(directory))
    yield
    assert not list(directory.glob("kauri*"))


@pytest.mark.parametrize("code, command", [(7, ["sh", "-c", "exit 7"]), (137, ["sh", "-c", "kill -9 $$"]), (126, ["/dev/null"]), (127, ["./absent"])])
def test_the_exit_code_is_the_commands(code, command):
    run(*DEV, *command, code=code)


def test_the_command_does_not_run_without_a_cluster():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        run("kauri", "dev", "--port", port, "--", "touch", "ran", code=125, prints=str(port))
    assert not (WORK / "ran").exists()


@pytest.mark.parametrize("flags", [[], ["--secure"]])
def test_input_and_output_are_the_commands_and_it_reaches_no_other_cluster(flags):
    others = {"KAURI_BOOTSTRAP": "production:9092", "KAURI_PROFILE": "production"}
    script = f"kauri topic create t >&2 && kauri fault hang-node --topic t >&2 && kauri fault clear >&2 && {ROUND_TRIP}"
    done = execute("kauri", "dev", *flags, "--", "sh", "-c", script, stdin="one\n", env=others)
    assert (done.returncode, done.stdout) == (0, "one\n"), done.text


def test_faults_in_force_do_not_hold_up_the_end():
    run(*DEV, "sh", "-ec", "kauri fault hang-node --node 1; kauri fault cut-off --node 2; kauri fault kill-node --node 3")


def test_eight_runs_at_once_have_their_own_clusters():
    runs = [Program(*DEV, "sh", "-c", f"echo run {number} | {ROUND_TRIP}") for number in range(8)]
    for number, program in enumerate(runs):
        program.wait()
        assert [found[0] for found in program.matches(r"^run \d")] == [f"run {number}"]


@pytest.mark.parametrize("ending", ["INT", "TERM", "HUP"])
def test_the_cluster_serves_until_a_signalled_command_has_ended(ending):
    program = Program(*DEV, "sh", "-c", f"trap 'echo cleanup | {ROUND_TRIP}; exit 5' {ending}; echo waiting; sleep 600 & wait")
    program.until_output("^waiting")
    program.process.send_signal(signal.Signals[f"SIG{ending}"])
    program.wait(code=5, prints="^cleanup")


def test_the_child_of_a_signalled_shell_can_clean_up():
    (WORK / "child").write_text(f"trap 'sleep 1; echo cleanup | {ROUND_TRIP}; exit' TERM; sleep 600 & echo waiting; wait")
    program = Program(*DEV, "sh", "-c", "sh child; true")
    program.until_output("^waiting")
    program.process.terminate()
    program.wait(code=143, prints="^cleanup")


def test_an_orphan_that_has_ended_disappears():
    run(*DEV, "timeout", 30, "sh", "-c", "pid=$(sleep 600 >/dev/null & echo $!); kill $pid; while kill -0 $pid; do sleep 0.1; done")


def test_without_a_console_no_other_cluster_gets_a_fault():
    run("kauri", "dev", "--console", "off", "--", "kauri", "fault", "list", code=2, prints="need the console")


def test_the_command_can_read_from_a_terminal():
    outer, inner = pty.openpty()
    os.write(outer, b"9\n")
    assert subprocess.run(["setsid", "--ctty", "--wait", *DEV, "sh", "-c", "read code; exit $code"], stdin=inner, timeout=60).returncode == 9


def test_what_the_command_leaves_behind_ends():
    pids = run(*DEV, "sh", "-c", "sleep 600 & echo $!; setsid sleep 600 & echo $!").split()
    assert len(pids) == 2 and not any(map(is_alive, pids))


def test_the_next_run_removes_what_a_killed_one_has_left():
    program = Program(*DEV, "sh", "-c", "echo pid $$; exec sleep 600")
    program.until_output("^pid")
    run(*DEV, "true")
    assert len(list(WORK.glob("kauri*"))) == 1
    program.kill()
    until("the command ends", lambda: not is_alive(program.matches(r"^pid (\d+)")[0][1]))
    run(*DEV, "true")


def example(language, name):
    text = listing(GUIDE, language)
    assert text.count("\n") < 30
    (WORK / name).write_text(text)
    return WORK / name


def test_the_guide_with_pytest():
    file = example("python", "test_orders.py")
    command = Page(GUIDE, {}).block("pytest")
    run(*command, prints="1 passed")
    file.write_text(file.read_text().replace("True}", "False}"))
    run(*command, code=1, prints=r"order 1\\norder 1")


@pytest.mark.full
def test_the_guide_with_junit():
    run("javac", "-cp", f"{TOOLS}/jars/*:{TOOLS}/junit/*", example("java", "OrdersTest.java"))
    launcher = java("jars junit", "org.junit.platform.console.ConsoleLauncher")
    run(*DEV, *launcher, "execute", "--class-path", ".", "--select-class", "OrdersTest", prints="1 tests successful")


@pytest.mark.full
def test_the_guide_with_go():
    # Go ignores a module in the temporary directory itself.
    (WORK / "orders").mkdir()
    example("go", "orders/orders_test.go")
    for name in "go.mod", "go.sum":
        shutil.copy(ROOT / "tests/clients/go" / name, WORK / "orders")
    run(*DEV, "go", "-C", "orders", "test", "-v", "./...", prints="--- PASS")
