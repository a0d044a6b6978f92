"""A secure cluster under attack, before and after a login."""

import base64
import contextlib
import random
import re
import socket
import ssl
import statistics
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import free_port, until, wire
from harness.programs import WORK, Program, run, secret
from harness.wire import API_VERSIONS, FETCH, METADATA, PRODUCE, SASL_AUTHENTICATE, SASL_HANDSHAKE, array, string
from secure import HOST, PASSWORD, PASSWORD_MECHANISMS, USER, SaslConnection, SecureCluster, certificate, check, parallel


def alert(connect):
    """The TLS alert that ends a connection. With TLS 1.3 a client learns it at its first read."""
    try:
        with connect() as connection:
            connection.socket.settimeout(5)
            return f"no alert, but {connection.socket.recv(1)}"
    except OSError as error:
        return str(error)


def test_hostile(full):
    authority, stranger = certificate("authority", "/CN=Clients"), certificate("stranger", "/CN=Strangers")
    with SecureCluster(client_ca=WORK / "authority.crt", log_level="debug") as cluster:
        bob = cluster.add_user()
        cluster.allow(USER, "orders")
        # One node for each: a node writes one audit line about handshakes per second.
        bad = [
            ("an expired", certificate("expired", "/CN=a", authority, days=-1), "CERTIFICATE_EXPIRED", "(?i)expired"),
            ("an unknown", certificate("unknown", "/CN=a", stranger), "UNKNOWN_CA", "UnknownIssuer"),
            ("a server's", certificate("server", "/CN=a", authority, "serverAuth"), "UNSUPPORTED_CERTIFICATE", "(?i)purpose|usage"),
        ]
        for index, (name, file, expected, reason) in enumerate(bad):
            output = alert(lambda: cluster.connect(index, file))
            check(f"{name} client certificate gets an alert", expected in output, output)
            cluster.until_audited(index, reason, outcome="handshake_failed")
        cluster.create("orders", "secret")

        for name, address in [("client", cluster.address(0)), ("peer", cluster.address(0, "peer_address"))]:
            with SaslConnection(address) as connection:
                connection.send_bytes(API_VERSIONS, 0)
                check(f"plaintext at the {name} port is closed without a response", connection.is_closed())
        for name, address, server in [("peer port", cluster.address(0, "peer_address"), "node-1"), ("administrator's name", cluster.address(0), "admin.kauri.internal")]:
            for proof, file in [("no certificate", None), ("a client's certificate", certificate("valid", "/CN=kauri-admin", authority))]:
                context = ssl.create_default_context(cafile=cluster.ca)
                if file:
                    context.load_cert_chain(file)
                output = alert(lambda: SaslConnection(address, context, server))
                check(f"the {name} refuses {proof}", re.search("CERTIFICATE_REQUIRED|UNKNOWN_CA", output), output)
        # A node with another key gets no link, and is audited.
        nodes = f"1={HOST}:{free_port()},2={cluster.nodes[1]['peer_address']},3={cluster.nodes[2]['peer_address']}"
        other, flags = SecureCluster(), ["--node", 1, "--nodes", nodes, "--listen", f"{HOST}:{free_port()}", "--data-dir", WORK / "intruder"]
        intruder = Program("kauri", "server", *flags, "--cluster-key", other.key)
        cluster.until_audited(1, "", outcome="handshake_failed", **{"with": "peer"})
        intruder.kill()

        with cluster.connect() as connection:
            connection.send_bytes(METADATA, 1, bytes(4))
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
        cluster.kauri("user remove leaver")
        check("a removed user's connections close on all nodes", results == [0] * 3 and all(it.is_closed(2) for it in connections))

        token = run("kauri", "key", "metrics-token", "--cluster-key", cluster.key).strip()
        public, private = cluster.http(0, "metrics"), cluster.http(0, "metrics", token)
        check("metrics name a topic only with the token", "secret" not in public and 'topic="secret"' in private, public)
        check("metrics of the node need no token", re.search("^kauri_connections", public, re.M), public)
        check("metrics refuse a wrong token", cluster.http(0, "metrics", token[:-1]) is None)

        check_user_enumeration(cluster, full)
        cluster.execute("consume secret --exit", login=bob)
        lines = [line for index in range(3) for line in cluster.audit(index)]
        for outcome, user in [("logged_in", USER), ("command", "kauri-admin"), ("refused", USER), ("login_failed", None)]:
            found = [line for line in lines if line["outcome"] == outcome and (not user or line["principal"] == f"User:{user}")]
            check(f"the audit log has JSON lines with the outcome {outcome}", found and HOST in found[0]["address"], lines[-5:])
        logs = cluster.all_logs()
        secrets = [PASSWORD, "not-the-password", cluster.key.read_text().strip(), cluster.kauri("user password").strip()]
        check("neither the audit log nor the debug log holds a password or the key", not any(it in logs for it in secrets))


def check_user_enumeration(cluster, full):
    tries = 1000 if full else 40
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


@pytest.mark.full
def test_floods():
    with SecureCluster() as cluster:
        bob = cluster.add_user()
        cluster.allow(USER, "orders")
        cluster.create("orders")

        def check_normal_client(name):
            for mechanism in PASSWORD_MECHANISMS[:2]:
                started = time.monotonic()
                result = cluster.execute("produce orders --mechanism", mechanism, login=bob, stdin="one\n")
                seconds = time.monotonic() - started
                check(f"{name}: a client logs in with {mechanism} and produces in {seconds:.1f} s", result.returncode == 0 and seconds < 8, result.text)

        # More handshakes than a node accepts at a time. Every other one sends the beginning of a ClientHello.
        held = []
        for number in range(3 * 1200):
            held.append(SaslConnection(cluster.address(number % 3)))
            if number % 2:
                held[-1].socket.sendall(b"\x16\x03\x01\x02\x00\x01")
        silent, deadline = cluster.connect(), time.monotonic() + 15
        check_normal_client("3,600 silent and slow handshakes")

        stop, error_codes = threading.Event(), []

        def guess(number):
            while not stop.is_set():
                with contextlib.suppress(OSError), cluster.connect(number % 3) as connection:
                    error_codes.append(connection.login("PLAIN", USER, f"guess-{len(error_codes)}")[0])

        # The node has cached that the old password is right.
        cluster.kauri("user password", USER, "--new-password-file", secret(bob[-1], "another password"))
        with ThreadPoolExecutor(96) as pool:
            try:
                for number in range(96):
                    pool.submit(guess, number)
                until("200 guesses", lambda: len(error_codes) > 200, 30)
                check_normal_client("96 connections guess passwords")
            finally:
                stop.set()
        check(f"all {len(error_codes)} guesses are refused", len(error_codes) > 200 and set(error_codes) == {58}, set(error_codes))
        closed = [connection.is_closed(max(deadline - time.monotonic(), 0.1)) for connection in [silent, *held]]
        check("connections that do not log in are closed after 10 s", all(closed), f"{closed.count(False)} are open")
        for connection in [silent, *held]:
            connection.socket.close()


@pytest.mark.full
def test_neighbours():
    """Eve has logged in, has rights on her own prefix, and tries to delay Bob. She connects again whenever the node closes her."""
    seconds, record = 15, "x" * 200_000
    with SecureCluster(size=1) as cluster:
        logins = {user: cluster.add_user(user) for user in [USER, "eve"]}
        for user in logins:
            cluster.allow(user, user)
            cluster.kauri(f"topic create {user} --partitions 1")
        cluster.kauri("produce bob", stdin=record + "\n")
        cluster.kauri("produce eve", stdin=(record + "\n") * 100)

        def connect(user):
            connection = cluster.connect()
            connection.login("PLAIN", user, PASSWORD)
            return connection

        def fetch(topic):
            return FETCH, 4, struct.pack(">iiiib", -1, 0, 0, 1 << 30, 0) + array([string(topic) + array([struct.pack(">iqi", 0, 0, 1 << 30)])])

        def produce(topics):
            return PRODUCE, 3, struct.pack(">hhi", -1, -1, 5000) + array(topics)

        def junk(topic, size):
            return produce([string(topic) + array([struct.pack(">ii", 0, size) + bytes(size)])])

        def repeat_request(request):
            def attack(connection, stop):
                while not stop.is_set():
                    connection.request(*request)

            return attack

        def never_read(request):
            # Made once: while a thread copies megabytes, Python runs no other one, and Bob would wait for that.
            frame = wire.frame(*request)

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

        names = array([string(f"eve-{number}") for number in range(20_000)])
        attacks = [
            ("does nothing", 0, None),
            ("asks for 20,000 topics at a time", 32, repeat_request((METADATA, 4, names + b"\0"))),
            ("reads no records", 64, never_read(fetch("eve"))),
            ("reads no errors", 8, never_read(produce([string("e" * 30_000) + array([])] * 1000))),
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
