"""Commands, and programs in the background. All run in the temporary directory WORK, without the user's Kauri settings."""

import os
import pathlib
import re
import shlex
import signal
import subprocess
import tempfile
import threading
import time

from harness import ROOT, TOOLS, until

BEGAN = time.monotonic()
SCRATCH = tempfile.TemporaryDirectory(prefix="kauri-pytest-")
WORK = pathlib.Path(SCRATCH.name)
# No profile or variable of the user may choose a cluster.
for variable in [name for name in os.environ if name.startswith("KAURI_")]:
    del os.environ[variable]
os.environ["XDG_CONFIG_HOME"] = str(WORK)


def passed(what):
    print(f"ok {time.monotonic() - BEGAN:5.1f} s  {what}", flush=True)


def secret(name, text):
    """A file that only its owner can read."""
    path = WORK / name
    path.touch(0o600)
    path.write_text(text)
    return path


def execute(*command, stdin="", timeout=90, env=None):
    """The CompletedProcess of a command that may fail. Its `text` has standard output and standard error."""
    command = [str(word) for word in command]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    process = subprocess.Popen(command, **pipes, text=True, env=os.environ | (env or {}), cwd=WORK, start_new_session=True)
    try:
        output, errors = process.communicate(stdin, timeout)
    except BaseException as error:
        os.killpg(process.pid, signal.SIGKILL)
        error.add_note("".join(process.communicate()))
        raise
    result = subprocess.CompletedProcess(command, process.returncode, output, errors)
    result.text = output + errors
    return result


def run(*command, code=0, stdin="", prints=""):
    """The standard output of a command. It must exit with `code` unless that is None, and print the pattern `prints`."""
    done = execute(*command, stdin=stdin, timeout=300)
    assert code in (None, done.returncode) and re.search(prints, done.text), f"{shlex.join(done.args)}: code {done.returncode}\n{done.text}"
    return done.stdout


def is_alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def java(jars, *words):
    """The command for a class in these directories of the tools."""
    classes = ":".join(f"{TOOLS}/{name}:{TOOLS}/{name}/*" for name in jars.split())
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
    return ["java", *options, "-cp", classes, *words]


class Program:
    """A process in the background. `lines` has what it printed to either output, each with the time of its arrival."""

    # The fixture `directory` kills these.
    started = []

    def __init__(self, *command, **variables):
        self.command, self.lines = [str(word) for word in command], []
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(self.command, **pipes, text=True, bufsize=1, env=os.environ | variables, cwd=WORK)
        self.started.append(self)
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self):
        for line in self.process.stdout:
            self.lines.append((time.monotonic(), line.rstrip("\n")))

    def __str__(self):
        return "\n".join([shlex.join(self.command), *(line for _, line in self.lines[-25:])])

    def matches(self, pattern):
        return [found for _, line in list(self.lines) if (found := re.search(pattern, line))]

    def until(self, what, condition, seconds=60):
        """Fails with the program's output if it ends first, or if the time is over."""

        def poll():
            is_running, result = self.reader.is_alive(), condition()
            assert result or is_running, f"the program exited while the test waited for {what}: {self}"
            return result

        return until(what, poll, seconds, details=lambda: self)

    def until_output(self, pattern, count=1):
        self.until(f"{count} times `{pattern}`", lambda: len(self.matches(pattern)) >= count)

    def write(self, text):
        self.process.stdin.write(text)
        self.process.stdin.flush()

    def wait(self, code=0, prints=""):
        """Ends its input, and waits until it exits."""
        self.process.stdin.close()
        self.reader.join(120)
        assert not self.reader.is_alive(), f"the program did not exit within 120 s: {self}"
        assert code in (None, self.process.wait()), f"exit code {self.process.returncode}: {self}"
        assert not prints or self.matches(prints), f"the program did not print `{prints}`: {self}"

    def stop(self):
        self.process.terminate()
        self.wait(code=None)

    def kill(self):
        self.process.kill()
        self.process.wait()


def listing(path, language):
    """The first block of code in this language on a page of the documentation."""
    return re.search(rf"^```{language}\n(.*?)^```", (ROOT / path).read_text(), re.M | re.S)[1]


class Page:
    """The shell blocks of a page of the documentation. `replacements` adapts its addresses and paths to the test."""

    def __init__(self, path, replacements):
        self.unused, self.replacements = re.findall(r"^```sh\n(.*?)^```", (ROOT / path).read_text(), re.M | re.S), replacements

    def block(self, word):
        """The command that runs the first unused block with this word."""
        text = next(it for it in self.unused if word in it)
        self.unused.remove(text)
        for old, new in self.replacements.items():
            text = text.replace(old, str(new))
        return ["bash", "-euo", "pipefail", "-c", text]
