#!/usr/bin/env python3
"""TLS, logins, ACLs and quotas on real clusters: with Kauri's commands, with third-party clients, and under attack.

    tests/system/security [--full] [PART...]     one line for each check; exit code 1 if any fails
    tests/system/security speed                  throughput and processor time of TLS beside plaintext

`.ci/run security` installs the clients and runs the quick form; `tests/soak security` runs the full one.
"""

import argparse
import base64
import contextlib
import functools
import hashlib
import hmac
import http.server
import json
import os
import pathlib
import random
import re
import resource
import signal
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from concurrent.futures import ThreadPoolExecutor

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
HOST = "127.0.0.1"
USER, PASSWORD = "bob", "s3cret=,pass"
PASSWORDS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
REFUSED = r"(?i)authentication failed"
PRODUCE, FETCH, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 1, 3, 17, 18, 36

failures = []


def check(name, passed, detail=""):
    print(f"ok      {name}" if passed else f"FAILED  {name}: {str(detail)[-1500:]}", flush=True)
    if not passed:
        failures.append(name)


def run(*command, stdin="", timeout=90, env=None):
    """The result has `text` too: standard output and standard error."""
    command = [str(word) for word in command]
    clean = {name: value for name, value in os.environ.items() if not name.startswith("KAURI_")}
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    process = subprocess.Popen(command, **pipes, text=True, env=clean | (env or {}), start_new_session=True)
    try:
        output, errors = process.communicate(stdin, timeout)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        output, errors = process.communicate()
        errors += f"\nkilled after {timeout} s"
    result = subprocess.CompletedProcess(command, process.returncode, output, errors)
    result.text = output + errors
    return result


def must(result):
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(result.args)} exited with {result.returncode}: {result.text}")
    return result.stdout


def expect(name, result, pattern="", code=0):
    check(name, result.returncode == code and re.search(pattern, result.text, re.S), f"exit code {result.returncode}, {result.text}")


def within(seconds, condition):
    """Polls until the condition holds or the time is over, and returns its last result."""
    deadline = time.monotonic() + seconds
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(0.02)
    return result


def parallel(function, items, threads=None):
    with ThreadPoolExecutor(threads or len(items)) as pool:
        return list(pool.map(function, items))


def secret_file(path, text):
    path.touch(0o600)
    path.write_text(text)
    return path


def free_ports(count):
    """Free ports below the ephemeral range."""
    ports = []
    for port in random.sample(range(20000, 32000), 1000):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((HOST, port))
            ports.append(port)
        if len(ports) == count:
            return ports
    raise RuntimeError("there are no free ports")


def java(*arguments):
    classes = f"{options.tools}/jars/*:{options.tools}/java"
    return ["java", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", classes, *arguments]


class Cluster:
    """Nodes from `kauri-tests cluster`, with a new cluster key. The settings are those of a configuration file."""

    def __init__(self, work, size=3, secure=True, environment=None, **settings):
        self.work = pathlib.Path(tempfile.mkdtemp(dir=work))
        self.key, self.ca = self.work / "cluster.key", self.work / "ca.pem"
        self.size, self.secure, self.settings, self.environment = size, secure, settings, environment or {}
        self.admin = ["--cluster-key", self.key] if secure else ["--plaintext"]
        must(run(options.kauri, "key", "new", self.key))
        self.ca.write_text(must(run(options.kauri, "ca", "--cluster-key", self.key)))

    def __enter__(self):
        settings = {"group_initial_rebalance_delay_ms": 0, "default_partitions": 3}
        if self.secure:
            settings |= {"cluster_key": self.key, "audit_log": self.work / "{node}.audit"}
        config = "".join(f"{name} = {json.dumps(value, default=str)}\n" for name, value in (settings | self.settings).items())
        command = [pathlib.Path(options.kauri).with_name("kauri-tests"), "cluster", str(self.size), "--config", config]
        command += [f"--env={name}={value}" for name, value in self.environment.items()]
        self.launcher = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | {"KAURI_BINARY": options.kauri})
        self.nodes = json.loads(self.launcher.stdout.readline())
        self.ports, self.peer_ports = ([int(node[key].split(":")[1]) for node in self.nodes] for key in ["address", "peer_address"])
        self.bootstrap = ",".join(node["address"] for node in self.nodes)
        if not within(60, lambda: all(self.http(index, "readyz") for index in range(self.size))):
            log = self.log(0)
            self.__exit__()
            raise RuntimeError(f"the cluster did not start: {log}")
        return self

    def __exit__(self, *_):
        self.launcher.communicate()
        if self.launcher.returncode != 0:
            check("the nodes still run", False, "their logs are above")

    def http(self, index, path, token=None):
        with contextlib.suppress(OSError):
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.addheaders = [("Authorization", f"Bearer {token}")] if token else []
            return opener.open(f"http://{self.nodes[index]['metrics']}/{path}", timeout=10).read().decode()

    def log(self, index, kind="log"):
        return pathlib.Path(self.nodes[index]["log"] if kind == "log" else self.work / f"{index + 1}.audit").read_text()

    def audit(self, index):
        return [json.loads(line) for line in self.log(index, "audit").split("\n")[:-1]]

    def audited(self, index, pattern, **fields):
        def fits(line):
            return fields.items() <= line.items() and re.search(pattern, json.dumps(line))

        return within(5, lambda: any(map(fits, self.audit(index))))

    def kauri(self, words, *more, login=None, stdin=""):
        login = self.admin if login is None else login
        return run(options.kauri, *words.split(), *more, "--bootstrap", self.bootstrap, *login, stdin=stdin)

    def add_user(self, name=USER, password=PASSWORD):
        """Returns the flags with which commands log in as this user."""
        file = secret_file(self.work / f"{name}.password", password)
        must(self.kauri("user add", name, "--new-password-file", file))
        return ["--ca", self.ca, "--user", name, "--password-file", file]

    def allow(self, name, prefix):
        must(self.kauri("acl allow", name, "--produce", prefix, "--consume", prefix, "--group", prefix, "--prefixed"))

    def create(self, *topics):
        parallel(lambda topic: must(self.kauri("topic create", topic)), topics, 4)

    def connect(self, index=0, certificate=None, ca=None):
        context = ssl.create_default_context(cafile=ca or self.ca)
        if certificate:
            context.load_cert_chain(certificate)
        return Connection(self.ports[index], context)


class Connection:
    """Just enough of Kafka's protocol to log in, and to misbehave."""

    def __init__(self, port, context=None, name=HOST):
        self.socket = socket.create_connection((HOST, port), 30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context:
            self.socket = context.wrap_socket(self.socket, server_hostname=name)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    @staticmethod
    def frame(api, version, body=b""):
        return struct.pack(">ihhih", 14 + len(body), api, version, 1, 4) + b"test" + body

    def send(self, *request):
        self.socket.sendall(self.frame(*request))

    def read(self, count):
        data = b""
        while len(data) < count:
            if not (more := self.socket.recv(count - len(data))):
                raise ConnectionError("the node closed the connection")
            data += more
        return data

    def request(self, *request):
        self.send(*request)
        return self.read(*struct.unpack(">i", self.read(4)))[4:]

    def is_closed(self, seconds=5):
        """Whether the node closes the connection in time, without a response."""
        self.socket.settimeout(seconds)
        try:
            return self.socket.recv(1) == b""
        except TimeoutError:
            return False
        except OSError:
            return True

    def authenticate(self, data):
        """Error code, error message and the mechanism's bytes."""
        response = self.request(SASL_AUTHENTICATE, 1, struct.pack(">i", len(data)) + data)
        code, length = struct.unpack_from(">hh", response)
        return code, response[4 : 4 + max(length, 0)].decode(), response[8 + max(length, 0) : -8]

    def login(self, mechanism, user, secret):
        """Error code and message. `seconds` is the time spent waiting for the node."""
        self.seconds = 0

        def step(text):
            started = time.perf_counter()
            response = self.authenticate(text.encode())
            self.seconds += time.perf_counter() - started
            return response

        self.request(SASL_HANDSHAKE, 1, struct.pack(">h", len(mechanism)) + mechanism.encode())
        if mechanism == "PLAIN":
            return step(f"\0{user}\0{secret}")[:2]
        if mechanism == "OAUTHBEARER":
            code, message, data = step(f"n,,\1auth=Bearer {secret}\1\1")
            return step("\1")[:2] if data else (code, message)
        digest = "sha" + mechanism[-3:]
        first = f"n={user.replace('=', '=3D').replace(',', '=2C')},r=same-nonce-every-time"
        code, message, challenge = step("n,," + first)
        if code:
            return code, message
        self.challenge = dict(field.split("=", 1) for field in challenge.decode().split(","))
        salted = hashlib.pbkdf2_hmac(digest, secret.encode(), base64.b64decode(self.challenge["s"]), int(self.challenge["i"]))
        key, final = hmac.digest(salted, b"Client Key", digest), f"c=biws,r={self.challenge['r']}"
        signature = hmac.digest(hashlib.new(digest, key).digest(), f"{first},{challenge.decode()},{final}".encode(), digest)
        self.final = f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature))).decode()}"
        return step(self.final)[:2]


def certificate(work, name, subject, issuer=None, purpose="clientAuth", days=30, host=f"IP:{HOST}"):
    """One PEM file with a new key and its certificate. Without an issuer it is an authority, and NAME.crt is for trust stores."""
    key, crt, extensions = (work / f"{name}.{ending}" for ending in ["key", "crt", "ext"])
    new = ["openssl", "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", key, "-subj", subject]
    if issuer:
        extensions.write_text(f"extendedKeyUsage = {purpose}\nsubjectAltName = {host}\n")
        must(run("openssl", "x509", "-req", "-CA", issuer, "-days", days, "-extfile", extensions, "-out", crt, stdin=must(run(*new))))
    else:
        must(run(*new, "-x509", "-addext", "keyUsage = keyCertSign", "-out", crt))
    return secret_file(work / f"{name}.pem", key.read_text() + crt.read_text())


CLIENTS = ["Java", "confluent-kafka", "kcat", "franz-go", "kafka-python", "kafkajs"]


def with_clients(cluster, cases, timeout=90):
    """Runs the clients side by side (tests/clients/README.md). A case is a name, a line of input, and a pattern of its error."""
    python, directory = [options.tools / "venv/bin/python", ROOT / "tests/clients/python/login.py"], ROOT / "tests/clients"
    programs = {
        "Java": java("Login"),
        "confluent-kafka": [*python, "confluent"],
        "kcat": [directory / "kcat/login"],
        "franz-go": [options.tools / "franz-go-login"],
        "kafka-python": [*python, "kafka-python"],
        "kafkajs": ["node", directory / "node/login.js"],
    }
    env = {"KAURI_BOOTSTRAP": cluster.bootstrap, "KAURI_CA": str(cluster.ca), "NODE_PATH": f"{options.tools}/node/node_modules"}
    cluster.create(*{line.split()[3] for own in cases.values() for _, line, _ in own})

    def start(client):
        return run(*programs[client], stdin="".join(f"{line}\n" for _, line, _ in cases[client]), env=env, timeout=timeout)

    for (client, own), result in zip(cases.items(), parallel(start, list(cases))):
        for (name, line, error), said in zip(own, result.stdout.splitlines() + [result.stderr] * len(own)):
            if error:
                passed = said.startswith("error: ") and re.search(error, said)
            else:
                passed = said.startswith("read ") and sorted(map(int, said.split()[1:])) == list(range(int(line.split()[4])))
            check(f"{client}: {name}", passed, said)


# --- Parts -----------------------------------------------------------------------------------------------------------


def dev(work):
    with open(work / "greeting", "w") as output:
        process = subprocess.Popen([options.kauri, "dev", "--secure", "--port", "0", "--data-dir", work / "dev"], stdout=output, env={})
    try:
        within(60, lambda: "Ctrl-C" in (work / "greeting").read_text())
        lines = [line.strip() for line in (work / "greeting").read_text().splitlines()]
        (work / "kauri").symlink_to(options.kauri)
        env = {"PATH": f"{work}:{options.tools}/venv/bin:{os.environ['PATH']}"}

        def shell(*beginnings):
            chosen = [line for line in lines if line.startswith(beginnings)]
            return run("bash", "-eo", "pipefail", "-c", "\n".join(chosen or ["false"]), env=env)

        expect("dev --secure: the lines for kauri", shell("export ", "kauri "), "added user bob")
        expect("dev --secure: the line for kcat", shell("echo "))
        expect("dev --secure: the line for Python", shell("python3 "))
        properties = [line for line in lines if re.match(r"[a-z.]+=", line)]
        (work / "client.properties").write_text("\n".join(properties))
        consumer = java("org.apache.kafka.tools.consumer.ConsoleConsumer", "--command-config", work / "client.properties")
        flags = "--topic greetings --from-beginning --max-messages 2 --bootstrap-server".split()
        expect("dev --secure: the lines for Java read both records", run(*consumer, *flags, properties[0].split("=")[1]), "hello\nhello\n")
    finally:
        process.kill()
        process.wait()


def commands(work):
    port, peer_port = free_ports(2)
    server = [options.kauri, "server", "--node", 1, "--nodes", f"1={HOST}:{peer_port}", "--data-dir", work / "data"]
    everywhere = ["--listen", f"0.0.0.0:{port}", "--advertised", f"{HOST}:{port}"]
    expect("a node without a key does not listen beyond loopback", run(*server, *everywhere, timeout=10), "insecure", 3)
    must(run(options.kauri, "key", "new", work / "open.key"))
    expect("key new keeps a file that exists", run(options.kauri, "key", "new", work / "open.key"), "exists", 3)
    (work / "open.key").chmod(0o644)
    result = run(*server, "--listen", f"{HOST}:{port}", "--cluster-key", work / "open.key", timeout=10)
    expect("a key file that others can read is refused", result, "chmod 600", 2)

    with Cluster(work) as cluster:
        kauri = cluster.kauri
        cluster.create("orders")
        file = secret_file(work / "password", must(kauri("user add bob")))
        bob = ["--ca", cluster.ca, "--user", "bob", "--password-file", file]

        def produce(login, *more):
            return kauri("produce orders", *more, login=login, stdin="one\n")

        expect("user add refuses a user who exists", kauri("user add bob"), "exists", 1)
        expect("user list", kauri("user list"), r"bob +user +SCRAM-SHA-256, SCRAM-SHA-512\nkauri-admin +super user")
        expect("a user without rules cannot produce", produce(bob), "kauri acl allow", 1)
        expect("a user without rules cannot consume", kauri("consume orders --exit", login=bob), "kauri acl allow", 1)
        expect("a user cannot add users", kauri("user add eve", login=bob), "kauri acl allow", 1)
        expect("acl allow", kauri("acl allow bob --produce orders --consume orders"))
        for mechanism in PASSWORDS:
            expect(f"produce with {mechanism}", produce(bob, "--mechanism", mechanism))
        expect("consume", kauri("consume orders --exit", login=bob), "^(one\n){3}$")
        expect("acl deny", kauri("acl deny bob --produce orders"))
        expect("a rule that denies wins at once", produce(bob), "kauri acl allow", 1)
        expect("acl list", kauri("acl list bob"), r"User:bob +Deny +Write +Topic orders")
        expect("acl remove", kauri("acl remove bob --produce orders --deny"), "removed rules: 1")
        expect("a removed rule is gone at once", produce(bob))
        expect("a host name in a rule is refused", kauri("acl deny bob --produce orders --host localhost"), "address", 1)
        expect("quota set", kauri("quota set bob --produce-bytes 50000"))
        expect("quota list", kauri("quota list"), "user bob +producer_byte_rate=50000")
        expect("quota remove", kauri("quota remove bob"))
        expect("quota list is empty", kauri("quota list --json"), r"^\[\]")

        password = must(kauri("user password bob"))
        expect("the old password is refused", produce(bob), REFUSED, 1)
        file.write_text(password)
        expect("the new password works", produce(bob))
        admin = ["--user", "kauri-admin", "--password-file", secret_file(work / "admin", must(kauri("user password")))]
        expect("kauri-admin logs in with the derived password", produce(["--ca", cluster.ca, *admin]))
        expect("user add --super", kauri("user add root --super --new-password-file", file))
        expect("a super user lists users", kauri("user list", login=[*bob[:3], "root", *bob[4:]]), "root +super user")

        other = Cluster(work)
        expect("hint without TLS", produce(["--plaintext"]), "--cluster-key FILE, or --ca", 1)
        expect("hint without a login", produce(["--ca", cluster.ca]), "--user NAME --password-file", 1)
        expect("hint with another CA", produce(["--ca", other.ca, *bob[2:]]), "--ca", 1)
        expect("hint with another cluster's key", produce(other.admin), "this cluster's", 1)
        expect("user remove", kauri("user remove bob"), "removed the password")
        expect("a removed user is refused", produce(bob), REFUSED, 1)
        expect("a removed user has no rules", kauri("acl list bob --json"), r"^\[\]")


def clients(work):
    authority = certificate(work, "authority", "/CN=Clients")
    billing = certificate(work, "billing", "/O=Example/CN=billing", authority)
    with Cluster(work, client_ca=work / "authority.crt") as cluster:
        cluster.add_user()
        cluster.allow(USER, "open-")
        cluster.allow("CN=billing,O=Example", "billing-")
        cases = {}
        for client in CLIENTS:
            cases[client] = [(name, f"{name} {USER} {PASSWORD} open-{client}-{name} 3", None) for name in PASSWORDS] + [
                ("mutual TLS", f"TLS - {billing} billing-{client} 3", None),
                ("a wrong password with PLAIN", f"PLAIN {USER} wrong open-unused 1", REFUSED),
                ("a wrong password with SCRAM", f"SCRAM-SHA-256 {USER} wrong open-unused 1", REFUSED),
                ("a forbidden topic", f"SCRAM-SHA-256 {USER} {PASSWORD} forbidden 1", r"(?i)topic.?authorization|not authorized to access topics"),
            ]
            # SCRAM escapes these characters (RFC 5802). kafka-python 3.0 does not, and so sends a malformed message.
            if client != "kafka-python":
                cases[client].append(("a name with , and =", f"SCRAM-SHA-256 a,b=c {PASSWORD} open-{client} 1", None))
        cluster.add_user("a,b=c")
        cluster.allow("a,b=c", "open-")
        # Only the topic is forbidden, not the consumer group of the same name.
        must(cluster.kauri("acl allow", USER, *"--operation read --group forbidden".split()))
        cluster.add_user("tx")
        must(cluster.kauri("acl allow tx --operation write --topic tx- --transactional-id tx- --prefixed"))
        must(cluster.kauri("acl allow tx --operation read --topic tx- --group tx- --prefixed"))
        for client in ["Java", "confluent-kafka"]:
            line = f"SCRAM-SHA-256 tx {PASSWORD} tx-{client} 3"
            cases[client] += [
                ("transactions with Write on topic and id", f"{line} tx-{client}", None),
                ("a forbidden transactional id", f"{line} other", r"(?i)transactional.?id.?authorization"),
            ]
        with_clients(cluster, cases)


def reauthentication(work):
    with Cluster(work, reauthenticate_after_ms=60000) as cluster:
        cluster.add_user()
        cluster.allow(USER, "long-")
        with cluster.connect() as idle, cluster.connect() as late:
            for connection in [idle, late]:
                connection.login("PLAIN", USER, PASSWORD)
            name = "700 records, each read once, in more than 70 s with sessions of 60 s"
            lines = {client: f"{PASSWORDS[n % 3]} {USER} {PASSWORD} long-{client} 700" for n, client in enumerate(CLIENTS)}
            with_clients(cluster, {client: [(name, line, None)] for client, line in lines.items()}, timeout=240)
            idle.send(METADATA, 1, bytes(4))
            check("a request after the end of its session closes the connection", idle.is_closed())
            result = late.login("PLAIN", USER, PASSWORD)
            check("a late login renews the session", result[0] == 0 and late.request(METADATA, 1, bytes(4)), result)


def tools(work):
    with Cluster(work) as cluster:
        cluster.create("orders")
        jaas = f'ScramLoginModule required username="kauri-admin" password="{must(cluster.kauri("user password")).strip()}";'
        (work / "admin.properties").write_text(
            f"security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={cluster.ca}\n"
            f"sasl.mechanism=SCRAM-SHA-512\nsasl.jaas.config=org.apache.kafka.common.security.scram.{jaas}\n"
        )

        def tool(name):
            common = ["--bootstrap-server", cluster.bootstrap, "--command-config", work / "admin.properties"]
            return lambda flags: run(*java(name), *common, *flags.split())

        acls, configs = tool("org.apache.kafka.tools.AclCommand"), tool("kafka.admin.ConfigCommand")
        user = "--entity-type users --entity-name alice"
        alice = ["--ca", cluster.ca, "--user", "alice", "--password-file", secret_file(work / "password", "looking-glass")]

        def produce(*more, stdin="one\n"):
            return cluster.kauri("produce orders --partition 0", *more, login=alice, stdin=stdin)

        both = "SCRAM-SHA-256=[iterations=8192,password=looking-glass],SCRAM-SHA-512=[password=looking-glass]"
        expect("kafka-configs adds a user with both mechanisms", configs(f"--alter {user} --add-config {both}"), "Completed")
        expect("kafka-acls --add --producer", acls("--add --allow-principal User:alice --producer --topic orders"))
        expect("kafka-acls --add --consumer", acls("--add --allow-principal User:alice --consumer --topic orders --group g"))
        for mechanism in PASSWORDS:
            expect(f"that user produces with {mechanism}", produce("--mechanism", mechanism))
        listed = acls("--list")
        operations = sorted(re.findall(r"principal=User:alice, host=\*, operation=(\w+), permissionType=ALLOW", listed.text))
        check("kafka-acls --list", operations == ["CREATE", "DESCRIBE", "READ", "READ", "WRITE"], listed.text)

        def seconds_for_700_kb():
            command = ["kcat", "-P", "-b", cluster.bootstrap, "-t", "orders", "-p", 0]
            settings = f"security.protocol=SASL_SSL ssl.ca.location={cluster.ca} sasl.mechanism=PLAIN sasl.username=alice"
            settings += " sasl.password=looking-glass batch.size=20000 max.in.flight=1"
            started = time.monotonic()
            must(run(*command, *(f"-X{setting}" for setting in settings.split()), stdin=("x" * 999 + "\n") * 700))
            return time.monotonic() - started

        free = seconds_for_700_kb()
        expect("kafka-configs sets a quota", configs(f"--alter {user} --add-config producer_byte_rate=50000"), "Completed")
        # The bucket holds 500 kB. The other 200 kB take 4 s, less the last batch.
        limited = seconds_for_700_kb()
        check(f"50 kB/s slow kcat down: 700 kB in {limited:.1f} s, before in {free:.1f} s", 3.4 < limited < free + 8)
        described = r"producer_byte_rate=50000.*SCRAM-SHA-256=iterations=8192, SCRAM-SHA-512=iterations=4096"
        expect("kafka-configs describes the user", configs(f"--describe {user}"), described)
        expect("kafka-acls --remove", acls("--remove --force --allow-principal User:alice --producer --topic orders"))
        expect("the user cannot produce any more", produce(), "(?i)authoriz|not allowed", 1)
        expect("kafka-configs removes the user", configs(f"--alter {user} --delete-config SCRAM-SHA-256,SCRAM-SHA-512"), "Completed")
        expect("the user cannot log in any more", produce(), REFUSED, 1)


def kafka_ui(work):
    """The calls of Kafka UI, not the program. It shows quotas and edits ACLs only if it finds a version of 2.6 or more."""
    reads = {
        "nodes": "[1, 2, 3]",
        "version": "3.9-IV0",
        "deletes topics": "true",
        "features": "[kauri.version, transaction.version]",
        "shows ACLs": "true",
        "voters": "3",
        "replicas on disk": "3",
        "topics": "[__consumer_offsets, orders]",
        "cleanup policy": "delete",
        "earliest": "0",
        "latest": "2",
        "producers": "1",
        "groups": "[billing]",
        "group state": "Empty",
        "committed": "2",
        "quotas": "[{producer_byte_rate=50000.0}]",
        "messages": "[one, two]",
    }
    changes = {
        "Topic": ["create topic", "add partitions", "configure topic", "clear messages", "delete topic"],
        "Group": ["reset offsets", "delete group"],
        # A producer fails at InitProducerId if it may write nowhere.
        "Cluster": ["produce", "configure broker", "create ACL", "delete ACL", "set quota"],
    }
    refused = {name: f"{resource}AuthorizationException" for resource, names in changes.items() for name in names}
    with Cluster(work) as cluster:
        cluster.create("orders")
        must(cluster.kauri("produce orders --partition 0", stdin="one\ntwo\n"))
        must(cluster.kauri("group reset-offsets billing --topic orders --to latest --yes"))
        must(cluster.kauri("quota set carol --produce-bytes 50000"))
        cluster.add_user("viewer")
        must(cluster.kauri("acl allow viewer --operation describe,describe-configs --topic * --group * --cluster"))
        must(cluster.kauri("acl allow viewer --operation read --topic *"))
        users = [
            ("viewer", PASSWORD, {"edits ACLs": "false"} | refused),
            ("kauri-admin", must(cluster.kauri("user password")).strip(), {"edits ACLs": "true"} | dict.fromkeys(refused, "done")),
        ]
        for user, password, own in users:
            result = run(*java("KafkaUiCalls", user, password), env={"KAURI_BOOTSTRAP": cluster.bootstrap, "KAURI_CA": str(cluster.ca)})
            said = dict(line.split(": ", 1) for line in result.stdout.splitlines())
            for name, expected in (reads | own).items():
                check(f"Kafka UI's calls as {user}: {name}: {expected}", said.get(name) == expected, said.get(name, result.stderr))


def oauth(work):
    def encode(data):
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    def openssl(*arguments):
        return subprocess.run(["openssl", *arguments], capture_output=True, check=True).stdout

    p256 = ["EC", "-pkeyopt", "ec_paramgen_curve:P-256"]
    public = {}
    for name, algorithm in {"RS256": ["RSA"], "ES256": p256, "EdDSA": ["ED25519"], "stranger": p256}.items():
        openssl("genpkey", "-algorithm", *algorithm, "-out", work / name)
        public[name] = openssl("pkey", "-in", work / name, "-pubout", "-outform", "DER")
    keys = [
        {"kid": "RS256", "kty": "RSA", "n": encode(public["RS256"][-261:-5]), "e": "AQAB"},
        {"kid": "ES256", "kty": "EC", "crv": "P-256", "x": encode(public["ES256"][-64:-32]), "y": encode(public["ES256"][-32:])},
        {"kid": "EdDSA", "kty": "OKP", "crv": "Ed25519", "x": encode(public["EdDSA"][-32:])},
    ]
    (work / "jwks.json").write_text(json.dumps({"keys": keys}))
    now = int(time.time())

    def token(algorithm, key=None, kid=None, **changes):
        claims = {"sub": "service", "iss": "https://issuer.example", "aud": "kauri", "iat": now - 600, "exp": now + 3600} | changes
        parts = [{"alg": algorithm, "kid": kid or algorithm}, {name: value for name, value in claims.items() if value}]
        signed = ".".join(encode(json.dumps(part).encode()) for part in parts)
        if algorithm in ["none", "HS256"]:
            return f"{signed}.{encode(hmac.digest(public['RS256'], signed.encode(), 'sha256')) if algorithm == 'HS256' else ''}"
        (work / "signed").write_text(signed)
        digest = [] if algorithm == "EdDSA" else ["-digest", "sha256"]
        signature = openssl("pkeyutl", "-sign", "-rawin", *digest, "-inkey", work / (key or algorithm), "-in", work / "signed")
        if algorithm == "ES256":
            # From two integers in DER to 32 bytes for each.
            r, s = signature[4 : 4 + signature[3]], signature[6 + signature[3] :]
            signature = b"".join(number[-32:].rjust(32, b"\0") for number in [r, s])
        return f"{signed}.{encode(signature)}"

    with Cluster(work, oauth_jwks=work / "jwks.json", oauth_issuer="https://issuer.example", oauth_audience="kauri") as cluster:
        cluster.allow("service", "oauth-")
        bad = {
            "has expired": token("ES256", exp=now - 120),
            "is not valid yet": token("ES256", nbf=now + 600),
            "never expires": token("ES256", exp=None),
            "has another audience": token("ES256", aud="other"),
            "has another issuer": token("ES256", iss="https://other.example"),
            "has alg none": token("none", kid="ES256"),
            "uses the public key for HS256": token("HS256", kid="RS256"),
            "was signed by another key": token("ES256", key="stranger"),
            "names kauri-admin": token("ES256", sub="kauri-admin"),
        }
        for name, text in bad.items():
            with cluster.connect() as connection:
                result = connection.login("OAUTHBEARER", "", text)
                check(f"a token that {name} is refused", result[0] == 58 and connection.is_closed(), result)
        good = {algorithm: token(algorithm) for algorithm in ["RS256", "ES256", "EdDSA"]}
        # franz-go and kafkajs do not acknowledge the error that RFC 7628 prescribes, and so never get its message.
        errors = {"Java": "invalid_token", "confluent-kafka": "invalid_token", "franz-go": "unexpected data", "kafkajs": "Closed connection"}
        cases = {
            client: [(f"OAUTHBEARER with {name}", f"OAUTHBEARER - {text} oauth-{client}-{name} 3", None) for name, text in good.items()]
            + [("a token for another audience", f"OAUTHBEARER - {bad['has another audience']} oauth-unused 1", f"{REFUSED}|{error}")]
            for client, error in errors.items()
        }
        with_clients(cluster, cases)
        login = ["--ca", cluster.ca, "--token-file", secret_file(work / "token", good["RS256"])]
        expect("consume --token-file", cluster.kauri("consume oauth-franz-go-RS256 --exit", login=login), r"^(\d\n){3}$")
        logs = "".join(cluster.log(index, kind) for index in range(3) for kind in ["log", "audit"])
        check("no log holds a token", not any(text.split(".")[1] in logs for text in [*good.values(), *bad.values()]))

    public_directory = work / "public"
    public_directory.mkdir()
    (public_directory / "jwks.json").write_text(json.dumps({"keys": keys}))
    handler = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate(work, "provider", "/CN=provider", certificate(work, "web", "/CN=Web"), "serverAuth"))
    certificate(work, "other", "/CN=Other")
    with http.server.ThreadingHTTPServer((HOST, 0), functools.partial(handler, directory=public_directory)) as provider:
        provider.socket = context.wrap_socket(provider.socket, server_side=True)
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        settings = {"oauth_jwks": f"https://{HOST}:{provider.server_port}/jwks.json", "oauth_issuer": "https://issuer.example"}
        for trusted, code, name in [("web", 0, "keys come from an https address"), ("other", 58, "but not from an unknown server")]:
            environment = {"SSL_CERT_FILE": work / f"{trusted}.crt"}
            with Cluster(work, size=1, environment=environment, oauth_audience="kauri", **settings) as cluster, cluster.connect() as connection:
                result = connection.login("OAUTHBEARER", "", good["ES256"])
                check(name, result[0] == code, (result, cluster.log(0)))
        provider.shutdown()


def alert(connect):
    """The TLS alert that ends a connection. With TLS 1.3 a client learns it at its first read."""
    try:
        with connect() as connection:
            connection.socket.settimeout(5)
            return f"no alert, but {connection.socket.recv(1)}"
    except OSError as error:
        return str(error)


def hostile(work):
    authority, stranger = certificate(work, "authority", "/CN=Clients"), certificate(work, "stranger", "/CN=Strangers")
    with Cluster(work, client_ca=work / "authority.crt", log_level="debug") as cluster:
        bob = cluster.add_user()
        cluster.allow(USER, "orders")
        # One node for each: a node writes one audit line about handshakes per second.
        bad = [
            ("an expired", certificate(work, "expired", "/CN=a", authority, days=-1), "CERTIFICATE_EXPIRED", "(?i)expired"),
            ("an unknown", certificate(work, "unknown", "/CN=a", stranger), "UNKNOWN_CA", "UnknownIssuer"),
            ("a server's", certificate(work, "server", "/CN=a", authority, "serverAuth"), "UNSUPPORTED_CERTIFICATE", "(?i)purpose|usage"),
        ]
        for index, (name, file, expected, reason) in enumerate(bad):
            said = alert(lambda: cluster.connect(index, file))
            check(f"{name} client certificate gets an alert", expected in said, said)
            check(f"{name} client certificate is audited", cluster.audited(index, reason, outcome="handshake_failed"), cluster.audit(index))
        cluster.create("orders", "secret")

        for name, port in [("client", cluster.ports[0]), ("peer", cluster.peer_ports[0])]:
            with Connection(port) as connection:
                connection.send(API_VERSIONS, 0)
                check(f"plaintext at the {name} port is closed without a response", connection.is_closed())
        for name, port, server in [("peer port", cluster.peer_ports[0], "node-1"), ("administrator's name", cluster.ports[0], "admin.kauri.internal")]:
            for proof, file in [("no certificate", None), ("a client's certificate", certificate(work, "valid", "/CN=kauri-admin", authority))]:
                context = ssl.create_default_context(cafile=cluster.ca)
                if file:
                    context.load_cert_chain(file)
                said = alert(lambda: Connection(port, context, server))
                check(f"the {name} refuses {proof}", re.search("CERTIFICATE_REQUIRED|UNKNOWN_CA", said), said)
        with open(work / "intruder.log", "w") as log:
            other, (port, peer_port) = Cluster(work), free_ports(2)
            nodes = ",".join(f"{id}={HOST}:{port}" for id, port in enumerate([peer_port, *cluster.peer_ports[1:]], 1))
            flags = ["--node", "1", "--nodes", nodes, "--listen", f"{HOST}:{port}", "--data-dir", other.work / "data", "--cluster-key", other.key]
            intruder = subprocess.Popen([options.kauri, "server", *flags], stdout=log, stderr=log, env={})
        refused = cluster.audited(1, "", outcome="handshake_failed", **{"with": "peer"})
        intruder.kill()
        intruder.wait()
        check("a node with another key gets no link, and is audited", refused, (work / "intruder.log").read_text())

        with cluster.connect() as connection:
            connection.send(METADATA, 1, bytes(4))
            check("Metadata before a login is closed without a response", connection.is_closed())
        with cluster.connect() as connection:
            connection.socket.sendall(struct.pack(">ihh", (64 << 10) + 1, SASL_AUTHENTICATE, 1))
            check("a frame above 64 KiB before a login is closed at its length", connection.is_closed())
        with cluster.connect() as first, cluster.connect() as second:
            logged_in = first.login("SCRAM-SHA-256", USER, PASSWORD)
            second.request(SASL_HANDSHAKE, 1, b"\0\x0dSCRAM-SHA-256")
            second.authenticate(b"n,,n=bob,r=same-nonce-every-time")
            check("a replayed SCRAM login is refused", logged_in[0] == 0 and second.authenticate(first.final.encode())[0] == 58)
        cluster.add_user("leaver")
        connections = [cluster.connect(index) for index in range(3)]
        results = [connection.login("SCRAM-SHA-512", "leaver", PASSWORD)[0] for connection in connections]
        must(cluster.kauri("user remove leaver"))
        check("a removed user's connections close on all nodes", results == [0] * 3 and all(it.is_closed(2) for it in connections))

        token = must(run(options.kauri, "key", "metrics-token", "--cluster-key", cluster.key)).strip()
        public, private = cluster.http(0, "metrics"), cluster.http(0, "metrics", token)
        check("metrics name a topic only with the token", "secret" not in public and 'topic="secret"' in private, public)
        check("metrics of the node need no token", re.search("^kauri_connections", public, re.M), public)
        check("metrics refuse a wrong token", cluster.http(0, "metrics", token[:-1]) is None)

        who_exists(cluster)
        cluster.kauri("consume secret --exit", login=bob)
        lines = [line for index in range(3) for line in cluster.audit(index)]
        for outcome, user in [("logged_in", USER), ("command", "kauri-admin"), ("refused", USER), ("login_failed", None)]:
            found = [line for line in lines if line["outcome"] == outcome and (not user or line["principal"] == f"User:{user}")]
            check(f"the audit log has JSON lines with the outcome {outcome}", found and HOST in found[0]["address"], lines[-5:])
        logs = "".join(cluster.log(index, kind) for index in range(3) for kind in ["log", "audit"])
        secrets = [PASSWORD, "not-the-password", cluster.key.read_text().strip(), must(cluster.kauri("user password")).strip()]
        check("neither the audit log nor the debug log holds a password or the key", not any(secret in logs for secret in secrets))


def who_exists(cluster):
    tries = 1000 if options.full else 40
    for mechanism in ["PLAIN", "SCRAM-SHA-256"]:

        def attempt(user):
            with cluster.connect() as connection:
                result = connection.login(mechanism, user, "not-the-password")
                challenge = getattr(connection, "challenge", {"s": "", "i": ""})
                return connection.seconds * 1000, (result, challenge["i"], re.fullmatch(rb"[0-9a-z]{20,26}|", base64.b64decode(challenge["s"])) is not None)

        users = random.sample([USER, "nobody"] * tries, 2 * tries)
        results = list(zip(users, parallel(attempt, users, 16)))
        responses = {response for _, (_, response) in results}
        check(f"{mechanism}: an unknown user and a wrong password get the same response", len(responses) == 1, responses)
        known, unknown = ([time for name, (time, _) in results if name == user] for user in [USER, "nobody"])
        # Mann-Whitney: noise alone exceeds five standard deviations less than once in a million runs.
        slower = sum(one > other for one in known for other in unknown)
        deviations = (slower - tries**2 / 2) / (tries**2 * (2 * tries + 1) / 12) ** 0.5
        medians = f"{statistics.median(unknown):.1f} and {statistics.median(known):.1f} ms"
        check(f"{mechanism}: and after the same time, in {tries} tries each: {medians}, z = {deviations:.1f}", abs(deviations) < 5)


def floods(work):
    with Cluster(work) as cluster:
        bob = cluster.add_user()
        cluster.allow(USER, "orders")
        cluster.create("orders")

        def honest(name):
            for mechanism in PASSWORDS[:2]:
                started = time.monotonic()
                result = cluster.kauri("produce orders --mechanism", mechanism, login=bob, stdin="one\n")
                seconds = time.monotonic() - started
                check(f"{name}: a client logs in with {mechanism} and produces in {seconds:.1f} s", result.returncode == 0 and seconds < 8, result.text)

        # More handshakes than a node accepts at a time. Every other one sends the beginning of a ClientHello.
        held = []
        for number in range(3 * 1200):
            held.append(Connection(cluster.ports[number % 3]))
            if number % 2:
                held[-1].socket.sendall(b"\x16\x03\x01\x02\x00\x01")
        silent, deadline = cluster.connect(), time.monotonic() + 15
        honest("3,600 silent and slow handshakes")

        stop, answered = threading.Event(), []

        def guess(number):
            while not stop.is_set():
                with contextlib.suppress(OSError), cluster.connect(number % 3) as connection:
                    answered.append(connection.login("PLAIN", USER, f"guess-{len(answered)}")[0])

        # The node has cached that the old password is right.
        must(cluster.kauri("user password", USER, "--new-password-file", secret_file(bob[-1], "another password")))
        with ThreadPoolExecutor(96) as pool:
            try:
                for number in range(96):
                    pool.submit(guess, number)
                within(30, lambda: len(answered) > 200)
                honest("96 connections guess passwords")
            finally:
                stop.set()
        check(f"all {len(answered)} guesses are refused", len(answered) > 200 and set(answered) == {58}, set(answered))
        closed = [connection.is_closed(max(deadline - time.monotonic(), 0.1)) for connection in [silent, *held]]
        check("connections that do not log in are closed after 10 s", all(closed), f"{closed.count(False)} are open")
        for connection in [silent, *held]:
            connection.socket.close()


def text(name):
    return struct.pack(">h", len(name)) + name.encode()


def array(elements):
    return struct.pack(">i", len(elements)) + b"".join(elements)


def neighbours(work):
    """Eve has logged in, has rights on her own prefix, and tries to delay Bob. She connects again whenever the node closes her."""
    seconds, record = 15 if options.full else 3, "x" * 200_000
    with Cluster(work, size=1) as cluster:
        logins = {user: cluster.add_user(user) for user in [USER, "eve"]}
        for user in logins:
            cluster.allow(user, user)
            must(cluster.kauri(f"topic create {user} --partitions 1"))
        must(cluster.kauri("produce bob", stdin=record + "\n"))
        must(cluster.kauri("produce eve", stdin=(record + "\n") * 100))

        def connect(user):
            connection = cluster.connect()
            connection.login("PLAIN", user, PASSWORD)
            return connection

        def fetch(topic):
            return FETCH, 4, struct.pack(">iiiib", -1, 0, 0, 1 << 30, 0) + array([text(topic) + array([struct.pack(">iqi", 0, 0, 1 << 30)])])

        def produce(topics):
            return PRODUCE, 3, struct.pack(">hhi", -1, -1, 5000) + array(topics)

        def junk(topic, size):
            return produce([text(topic) + array([struct.pack(">ii", 0, size) + bytes(size)])])

        def ask_again(request):
            def attack(connection, stop):
                while not stop.is_set():
                    connection.request(*request)

            return attack

        def never_read(request):
            # Made once: while a thread copies megabytes, Python runs no other one, and Bob would wait for that.
            frame = Connection.frame(*request)

            def attack(connection, stop):
                connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                for _ in range(4):
                    connection.socket.sendall(frame)
                stop.wait(3)

            return attack

        def never_finish(connection, stop):
            connection.socket.sendall(struct.pack(">ihh", 90 << 20, PRODUCE, 3))
            for _ in range(20):
                connection.socket.sendall(bytes(1 << 20))
            stop.wait(3)

        names = array([text(f"eve-{number}") for number in range(20_000)])
        attacks = [
            ("does nothing", 0, None),
            ("asks for 20,000 topics at a time", 32, ask_again((METADATA, 4, names + b"\0"))),
            ("reads no records", 64, never_read(fetch("eve"))),
            ("reads no errors", 8, never_read(produce([text("e" * 30_000) + array([])] * 1000))),
            ("does not finish large requests", 16, never_finish),
        ]
        with connect(USER) as bob:
            for name, connections, attack in attacks:
                stop, times = threading.Event(), []

                def persist():
                    while not stop.is_set():
                        with contextlib.suppress(OSError), connect("eve") as connection:
                            connection.socket.settimeout(6)
                            attack(connection, stop)

                with ThreadPoolExecutor(max(connections, 1)) as pool:
                    running = [pool.submit(persist) for _ in range(connections)]
                    try:
                        end = time.monotonic() + seconds
                        while (started := time.monotonic()) < end:
                            # Both are larger than what a connection gets without the node's budgets.
                            bob.request(*junk(USER, len(record)))
                            while len(bob.request(*fetch(USER))) < len(record) and time.monotonic() < end + 10:
                                pass
                            times.append(time.monotonic() - started)
                    finally:
                        stop.set()
                    [it.result() for it in running]
                figures = f"median {1000 * statistics.median(times):.0f} ms, longest {1000 * max(times):.0f} ms"
                check(f"Eve {name} on {connections} connections: Bob sends and reads 200 kB: {figures}", max(times) < 1.5)


def reload(work):
    authority = certificate(work, "authority", "/CN=Servers")
    for name in ["first", "second", "third"]:
        certificate(work, name, f"/CN={name}", authority, "serverAuth")
    chain, key = work / "chain.pem", work / "key.pem"

    def install(chain_of, key_of):
        chain.write_text((work / f"{chain_of}.crt").read_text())
        secret_file(key, (work / f"{key_of}.key").read_text())

    install("first", "first")
    with Cluster(work, size=1, certificate=chain, certificate_key=key) as cluster:

        def shown():
            with cluster.connect(ca=work / "authority.crt") as connection:
                return connection.socket.getpeercert()["subject"][0][0][1]

        cluster.add_user()
        check("a node shows the operator's certificate", shown() == "first")
        with cluster.connect(ca=work / "authority.crt") as old:
            old.login("PLAIN", USER, PASSWORD)
            install("second", "second")
            os.kill(cluster.nodes[0]["pid"], signal.SIGHUP)
            check("after SIGHUP new connections get the new certificate", within(3, lambda: shown() == "second"), cluster.log(0))
            check("old connections go on", old.request(METADATA, 1, bytes(4)))
        install("third", "first")
        os.kill(cluster.nodes[0]["pid"], signal.SIGHUP)
        logged = within(3, lambda: "the new certificates are broken" in cluster.log(0))
        check("a broken pair is logged, and the old one stays", logged and shown() == "second", cluster.log(0))
        left = re.search(r"^kauri_certificate_expires_seconds\S* (\S+)", cluster.http(0, "metrics"), re.M)
        check("a metric tells when it expires", left and 29 < float(left[1]) / 86400 <= 30, left)

    named = certificate(work, "named", "/CN=named", authority, "serverAuth", host="DNS:kauri.example")
    pairs = f"{work / 'first.pem'},{named}"
    with Cluster(work, size=1, certificate=pairs, certificate_key=pairs) as cluster:
        context = ssl.create_default_context(cafile=work / "authority.crt")
        for host, subject in [(HOST, "first"), ("kauri.example", "named")]:
            with Connection(cluster.ports[0], context, host) as connection:
                check(f"a client that dials {host} gets its certificate", connection.socket.getpeercert()["subject"][0][0][1] == subject)


def speed(work):
    """Each run has a new cluster. With TLS, the links between nodes are encrypted too."""
    records, size = options.megabytes * 1000, 1000

    def measure(secure):
        with tempfile.TemporaryDirectory(dir=work) as directory, Cluster(directory, secure=secure) as cluster:

            def processor_seconds():
                fields = [pathlib.Path(f"/proc/{node['pid']}/stat").read_text().rsplit(")", 1)[1].split() for node in cluster.nodes]
                return sum(int(it[11]) + int(it[12]) for it in fields) / os.sysconf("SC_CLK_TCK")

            cluster.create("speed")
            figures = []
            for words in [f"bench produce --topic speed --records {records} --size {size}", f"consume speed --count {records}"]:
                before, started = processor_seconds(), time.monotonic()
                command = [options.kauri, *words.split(), "--bootstrap", cluster.bootstrap, *cluster.admin]
                result = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=600)
                if result.returncode != 0:
                    raise RuntimeError(f"kauri {words}: {result.stderr}")
                figures += [options.megabytes / (time.monotonic() - started), (processor_seconds() - before) / options.megabytes * 1000]
            return figures

    def row(name, figures):
        print(f"{name:18}" + "".join(f"{figure:18.2f}" for figure in figures), flush=True)

    print(f"3 nodes, 3 partitions with 3 replicas, {options.megabytes} MB in records of {size} bytes; CPU time of all nodes together")
    print(" " * 18 + "".join(f"{name:>18}" for name in ["produce MB/s", "CPU s/GB", "consume MB/s", "CPU s/GB"]))
    runs = {"plaintext": [], "TLS": []}
    for number in range(options.runs):
        for name in list(runs)[:: -1 if number % 2 else 1]:
            runs[name].append(measure(name == "TLS"))
            row(name, runs[name][-1])
    plaintext, tls = ([statistics.median(column) for column in zip(*rows)] for rows in runs.values())
    row("median, plaintext", plaintext)
    row("median, TLS", tls)
    row("TLS / plaintext", [one / other if other else float("nan") for one, other in zip(tls, plaintext)])


QUICK = [dev, commands, clients, oauth, hostile, reload]
# These start many JVMs, measure time, or wait for sessions to expire.
SLOW = [tools, kafka_ui, floods, neighbours, reauthentication]
PARTS = {part.__name__: part for part in [*QUICK, *SLOW, speed]}

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
parser.add_argument("--full", action="store_true", help="all parts but speed, and 1,000 tries for the latency of logins")
parser.add_argument("--kauri", type=os.path.abspath, default=str(TARGET / "release/kauri"))
parser.add_argument("--tools", type=lambda path: pathlib.Path(path).absolute(), default=str(TARGET / "ci"), help="where the clients are")
parser.add_argument("--runs", type=int, default=5, help="of speed")
parser.add_argument("--megabytes", type=int, default=1000, help="in each run of speed")
options = parser.parse_args()
if unknown := set(options.parts) - set(PARTS):
    parser.error(f"there is no part {', '.join(unknown)}")

# The floods need many sockets, and nodes must not outlive a timeout.
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
for part in [PARTS[name] for name in options.parts] or QUICK + SLOW * options.full:
    print(f"--- {part.__name__}", flush=True)
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="kauri-security-") as directory:
        try:
            part(pathlib.Path(directory))
        except Exception:
            check(part.__name__, False, traceback.format_exc())
    print(f"        {time.monotonic() - begun:.0f} s", flush=True)
if failures:
    sys.exit(f"{len(failures)} checks failed")
