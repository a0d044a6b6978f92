"""What all Python tests share. tests/README.md lists the modules. Importing this one has no side effects."""

import os
import pathlib
import socket
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
TOOLS = pathlib.Path(os.environ.get("CI_TOOLS", pathlib.Path.home() / ".cache/kauri-ci/tools"))
# Of every login. No topic, response or log may contain it.
PASSWORD = "s3cret-of-the-test"


class Failure(AssertionError):
    """A wait timed out, or a program failed."""


def until(what, condition, seconds=120, interval=0.1, details=str):
    """Polls until `condition()` is true, and returns that result. After the timeout it raises a Failure with `details()`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {seconds} s, waiting for: {what}\n{details()}".rstrip())
        time.sleep(interval)
    return result


def free_port():
    """A port below the range from which the kernel serves outgoing connections, so that it stays free over a restart."""
    while True:
        port = 10000 + int.from_bytes(os.urandom(2), "big") % 20000
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                pass


def cpu_seconds(pid):
    """The user and system time of a process."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_bytes(pid):
    """The largest resident size that a process has had."""
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
