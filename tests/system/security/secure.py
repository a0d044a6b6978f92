"""What the security tests share: a secure cluster, logins on raw connections, certificates, and third-party clients."""

import base64
import hashlib
import hmac
import json
import pathlib
import re
import ssl
import struct
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from harness import ROOT, TOOLS, until, wire
from harness.clusters import Kauri
from harness.programs import WORK, execute, java, passed, run, secret
from harness.wire import SASL_AUTHENTICATE, SASL_HANDSHAKE

HOST = "127.0.0.1"
# SCRAM gives a meaning to , and =.
USER, PASSWORD = "bob", "s3cret=,pass"
PASSWORD_MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
REFUSED = r"(?i)authentication failed"
CLIENTS = ["Java", "confluent-kafka", "kcat", "franz-go", "kafka-python", "kafkajs"]


def check(name, holds, detail=""):
    assert holds, f"{name}: {str(detail)[-1500:]}"
    passed(name)


def expect(name, result, pattern="", code=0):
    check(name, result.returncode == code and re.search(pattern, result.text, re.S), f"exit code {result.returncode}, {result.text}")


def parallel(function, items, threads=None):
    with ThreadPoolExecutor(threads or len(items)) as pool:
        return list(pool.map(function, items))


class SecureCluster(Kauri):
    """A secure cluster with audit logs."""

    def __init__(self, size=3, **settings):
        self.audit_log = tempfile.mkdtemp(dir=WORK) + "/{node}.audit"
        super().__init__(size, True, group_initial_rebalance_delay_ms=0, default_partitions=3, audit_log=self.audit_log, **settings)

    def audit_text(self, index):
        return pathlib.Path(self.audit_log.format(node=index + 1)).read_text()

    def audit(self, index):
        return [json.loads(line) for line in self.audit_text(index).split("\n")[:-1]]

    def all_logs(self):
        return "".join(self.log(index) + self.audit_text(index) for index in range(self.size))

    def until_audited(self, index, pattern, **fields):
        def fits(line):
            return fields.items() <= line.items() and re.search(pattern, json.dumps(line))

        until(f"an audit line with {fields} and `{pattern}`", lambda: any(map(fits, self.audit(index))), 5, details=lambda: self.audit(index))

    def execute(self, words, *more, login=None, stdin=""):
        """Runs a `kauri` command that may fail, with these login flags or as an administrator."""
        flags = ["--bootstrap", self.bootstrap, *login] if login else self.admin()
        return execute("kauri", *words.split(), *more, *flags, stdin=stdin)

    def add_user(self, name=USER):
        return super().add_user(name, password=PASSWORD)

    def allow(self, name, prefix):
        self.kauri("acl allow", name, "--produce", prefix, "--consume", prefix, "--group", prefix, "--prefixed")

    def create(self, *topics):
        parallel(lambda topic: self.kauri("topic create", topic), topics, 4)

    def connect(self, index=0, certificate=None, ca=None):
        context = ssl.create_default_context(cafile=ca or self.ca)
        if certificate:
            context.load_cert_chain(certificate)
        return SaslConnection(self.address(index), context, timeout=30)


class SaslConnection(wire.Connection):
    """A raw connection that can log in."""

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


def certificate(name, subject, issuer=None, purpose="clientAuth", days=30, host=f"IP:{HOST}"):
    """One PEM file with a new key and its certificate. Without an issuer it is an authority, and NAME.crt is for trust stores."""
    key, crt, extensions = (WORK / f"{name}.{ending}" for ending in ["key", "crt", "ext"])
    new = ["openssl", "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", key, "-subj", subject]
    if issuer:
        extensions.write_text(f"extendedKeyUsage = {purpose}\nsubjectAltName = {host}\n")
        run("openssl", "x509", "-req", "-CA", issuer, "-days", days, "-extfile", extensions, "-out", crt, stdin=run(*new))
    else:
        run(*new, "-x509", "-addext", "keyUsage = keyCertSign", "-out", crt)
    return secret(f"{name}.pem", key.read_text() + crt.read_text())


def with_clients(cluster, cases, timeout=90):
    """Runs the clients side by side (tests/clients/README.md). A case is a name, a line of input, and a pattern of its error."""
    python, directory = [sys.executable, ROOT / "tests/clients/python/login.py"], ROOT / "tests/clients"
    programs = {
        "Java": java("jars java", "Login"),
        "confluent-kafka": [*python, "confluent"],
        "kcat": [directory / "kcat/login"],
        "franz-go": [TOOLS / "franz-go-login"],
        "kafka-python": [*python, "kafka-python"],
        "kafkajs": ["node", directory / "node/login.js"],
    }
    env = {"KAURI_BOOTSTRAP": cluster.bootstrap, "KAURI_CA": str(cluster.ca), "NODE_PATH": f"{TOOLS}/node/node_modules"}
    cluster.create(*{line.split()[3] for own in cases.values() for _, line, _ in own})

    def start(client):
        return execute(*programs[client], stdin="".join(f"{line}\n" for _, line, _ in cases[client]), env=env, timeout=timeout)

    for (client, own), result in zip(cases.items(), parallel(start, list(cases))):
        for (name, line, error), output in zip(own, result.stdout.splitlines() + [result.stderr] * len(own)):
            if error:
                holds = output.startswith("error: ") and re.search(error, output)
            else:
                holds = output.startswith("read ") and sorted(map(int, output.split()[1:])) == list(range(int(line.split()[4])))
            check(f"{client}: {name}", holds, output)
