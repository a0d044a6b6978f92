"""The two clusters of a mirror, its commands, and programs in the background. It needs only the standard library.

`kauri` is the one in the path. A script works in a temporary directory, and leaves no process behind.
"""

import atexit
import json
import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "connectors"))
from servers import PASSWORD, ROOT, TOOLS, clusters, free_port, until  # noqa: E402

BEGAN, RECORD_BYTES = time.monotonic(), 1024
SCRATCH = tempfile.TemporaryDirectory(prefix="mirror-")
WORK = pathlib.Path(SCRATCH.name)
# No profile or variable of the user may choose a cluster.
for variable in [name for name in os.environ if name.startswith("KAURI_")]:
    del os.environ[variable]
os.environ["XDG_CONFIG_HOME"] = str(WORK)
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def passed(what):
    print(f"ok {time.monotonic() - BEGAN:5.1f} s  {what}", flush=True)


def goal(result, wanted, is_met):
    print(f"{result}; goal: {wanted}, {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def bench(cluster, topic, records):
    """The seconds that `kauri bench produce` takes for this many records."""
    report = json.loads(cluster.kauri(f"bench produce --topic {topic} --records {records} --size {RECORD_BYTES} --json"))
    assert (report["records"], report["failures"]) == (records, 0), report
    return report["seconds"]


def secret(name, text):
    """A file that only its owner can read."""
    path = WORK / name
    path.touch(0o600)
    path.write_text(text)
    return path


def run(*command, code=0, stdin="", says=""):
    """The standard output of a command. It must exit with `code` unless that is None, and print the pattern `says`."""
    command = [str(word) for word in command]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, cwd=WORK)
    text = done.stdout + done.stderr
    assert code in (None, done.returncode) and re.search(says, text), f"{shlex.join(command)}: code {done.returncode}\n{text}"
    return done.stdout


def java(jars, *words):
    """The command for a class in these directories of the tools."""
    classes = ":".join(f"{TOOLS}/{name}:{TOOLS}/{name}/*" for name in jars.split())
    options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
    return ["java", *options, "-cp", classes, *words]


class Program:
    """A process in the background. `lines` has what it printed to either output, each with the time of its arrival."""

    def __init__(self, *command, **variables):
        self.command, self.lines = [str(word) for word in command], []
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(self.command, **pipes, text=True, bufsize=1, env=os.environ | variables, cwd=WORK)
        atexit.register(self.kill)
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
        deadline = time.monotonic() + seconds
        while True:
            is_running = self.reader.is_alive()
            if result := condition():
                return result
            assert is_running and time.monotonic() < deadline, f"waited in vain for {what}: {self}"
            time.sleep(0.1)

    def says(self, pattern, count=1):
        self.until(f"{count} times `{pattern}`", lambda: len(self.matches(pattern)) >= count)

    def tell(self, text):
        self.process.stdin.write(text)
        self.process.stdin.flush()

    def wait(self, code=0, says=""):
        """Ends its input, and waits until it exits."""
        self.process.stdin.close()
        self.reader.join(120)
        assert not self.reader.is_alive(), f"it does not end: {self}"
        assert code in (None, self.process.wait()), f"exit code {self.process.returncode}: {self}"
        assert not says or self.matches(says), f"it did not say `{says}`: {self}"

    def stop(self):
        self.process.terminate()
        self.wait(code=None)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Side:
    """A cluster whose `bootstrap` allows everything without a login. If it is secure, `login_bootstrap` needs one."""

    def __init__(self, program, nodes, is_secure):
        super().__init__(type(self).__name__, program, range(nodes))
        self.is_secure, self.logins = is_secure, [f"127.0.0.1:{free_port()}" for _ in self.nodes]
        self.login_bootstrap = ",".join(self.logins)

    def __exit__(self, failure=None, *_):
        for node in self.processes if failure else []:
            print(f"--- the end of the log of {self.name} {node + 1}\n{self.log(node)[-1500:]}", file=sys.stderr)
        super().__exit__()

    def admin(self):
        """The flags of an administrator."""
        return ["--bootstrap", self.bootstrap, "--plaintext"]

    def kauri(self, words, **options):
        return run("kauri", *shlex.split(words), *self.admin(), "--timeout", "60s", **options)

    def crash(self, nodes=None, meanwhile=lambda: None):
        """kill -9, and a start."""
        nodes = nodes or self.nodes
        for node in nodes:
            self.stop(node, signal.SIGKILL)
        meanwhile()
        for node in nodes:
            self.start(node)
        until(f"{self.name} listens", lambda: all(map(self.listens, nodes)))

    def client_properties(self, user, password=PASSWORD):
        """The configuration of a Java client, which the mirror reads too."""
        module = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="{user}" password="{password}";'
        return f"{self.transport()}\nsasl.mechanism=SCRAM-SHA-256\nsasl.jaas.config={module}\n"


class Kafka(Side, clusters.Kafka):
    # It is short-lived, so the optimising compiler would only waste processor time.
    JVM = "-Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC"

    def __init__(self, is_secure=False):
        super().__init__(TOOLS / "apache-kafka", 1, is_secure)

    def settings(self, node):
        settings = super().settings(node) | {
            "auto.create.topics.enable": "false",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 2,
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 200,
        }
        return settings | self.security(settings["listeners"]) if self.is_secure else settings

    def security(self, listeners):
        return {
            "listeners": f"{listeners},SASL_PLAINTEXT://{self.login_bootstrap}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms": "SCRAM-SHA-256,PLAIN",
            "listener.name.sasl_plaintext.plain.sasl.jaas.config": f'org.apache.kafka.common.security.plain.PlainLoginModule required user_mirror="{PASSWORD}";',
            "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required;",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
        }

    def add_user(self, name):
        change = ["--alter", "--user", name, "--add-config", f"SCRAM-SHA-256=[password={PASSWORD}]"]
        run(*java("jars", "kafka.admin.ConfigCommand"), "--bootstrap-server", self.bootstrap, *change)

    def transport(self):
        return "security.protocol=SASL_PLAINTEXT"


class Kauri(Side, clusters.Kauri):
    def __init__(self, nodes=3, is_secure=False, flags=""):
        super().__init__("kauri", nodes, is_secure)
        self.flags = flags.split()

    def __enter__(self):
        if not self.is_secure:
            return super().__enter__()
        self.key = pathlib.Path(tempfile.mkdtemp(dir=WORK), "cluster.key")
        self.ca = self.key.with_name("ca.pem")
        run("kauri", "key", "new", self.key)
        self.ca.write_text(run("kauri", "ca", "--cluster-key", self.key))
        super().__enter__()
        try:
            self.kauri("acl allow ANONYMOUS --operation all --topic * --group * --transactional-id * --cluster")
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def prepare(self, node):
        command = [*super().prepare(node), *self.flags, "--group-initial-rebalance-delay-ms", "0", "--console-listen", "off"]
        if self.is_secure:
            place = command.index("--listen")
            command[place : place + 2] = ["--listeners", f"CLIENT://{self.logins[node]},PLAINTEXT://{self.clients[node]}"]
            command += ["--cluster-key", self.key, "--allow-unencrypted", "true"]
        return command

    def admin(self):
        return ["--bootstrap", self.login_bootstrap, "--cluster-key", self.key] if self.is_secure else super().admin()

    def add_user(self, name, flags=""):
        self.kauri(f"user add {name} --new-password-file {secret('password', PASSWORD)} {flags}")

    def transport(self):
        return f"security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={self.ca}"


class Mirror:
    """The commands of `kauri mirror` between two clusters. With a `user`, they log in at the source."""

    def __init__(self, source, here, user=None, password=PASSWORD):
        self.flags = [*here.admin(), "--from", source.login_bootstrap if user else source.bootstrap]
        if user:
            self.flags += ["--from-config", secret(f"{user}-{password}.properties", source.client_properties(user, password))]

    def do(self, words, **options):
        return run("kauri", "mirror", *shlex.split(words), *self.flags, **options)

    def start(self, words="run"):
        return Program("kauri", "mirror", *shlex.split(words), *self.flags)

    def status(self):
        """The JSON of `status`, with topics and groups by name. It is empty while a cluster is down."""
        status = json.loads(self.do("status --json", code=None) or '{"topics": [], "groups": [], "security": []}')
        return status | {kind + "s": {it[kind]: it for it in status[kind + "s"]} for kind in ("topic", "group")}

    def until(self, what, condition):
        """Waits for a condition on the status, and returns that status."""
        deadline = time.monotonic() + 90
        while not ((status := self.status())["topics"] and condition(status)):
            assert time.monotonic() < deadline, f"waited in vain until {what}:\n{self.do('status', code=None)}"
            time.sleep(0.3)
        return status

    def catch_up(self):
        def is_complete(status):
            topics = all(it["state"] != "new" and it["lag"] == 0 and not it["remarks"] for it in status["topics"].values())
            return topics and all(it["offsets"] != "behind" for it in status["groups"].values())

        return self.until("all is copied", is_complete)
