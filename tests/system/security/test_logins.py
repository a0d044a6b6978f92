"""Passwords, certificates and tokens, with third-party clients."""

import base64
import functools
import hmac
import http.server
import json
import os
import re
import signal
import ssl
import subprocess
import threading
import time

import pytest

from harness import until
from harness.programs import WORK, secret
from harness.wire import METADATA
from secure import CLIENTS, HOST, PASSWORD, PASSWORD_MECHANISMS, REFUSED, USER, SaslConnection, SecureCluster, certificate, check, expect, with_clients


def test_clients():
    authority = certificate("authority", "/CN=Clients")
    billing = certificate("billing", "/O=Example/CN=billing", authority)
    with SecureCluster(client_ca=WORK / "authority.crt") as cluster:
        cluster.add_user()
        cluster.allow(USER, "open-")
        cluster.allow("CN=billing,O=Example", "billing-")
        cases = {}
        for client in CLIENTS:
            cases[client] = [(name, f"{name} {USER} {PASSWORD} open-{client}-{name} 3", None) for name in PASSWORD_MECHANISMS] + [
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
        cluster.kauri("acl allow", USER, *"--operation read --group forbidden".split())
        cluster.add_user("tx")
        cluster.kauri("acl allow tx --operation write --topic tx- --transactional-id tx- --prefixed")
        cluster.kauri("acl allow tx --operation read --topic tx- --group tx- --prefixed")
        for client in ["Java", "confluent-kafka"]:
            line = f"SCRAM-SHA-256 tx {PASSWORD} tx-{client} 3"
            cases[client] += [
                ("transactions with Write on topic and id", f"{line} tx-{client}", None),
                ("a forbidden transactional id", f"{line} other", r"(?i)transactional.?id.?authorization"),
            ]
        with_clients(cluster, cases)


@pytest.mark.full
def test_reauthentication():
    with SecureCluster(reauthenticate_after_ms=60000) as cluster:
        cluster.add_user()
        cluster.allow(USER, "long-")
        with cluster.connect() as idle, cluster.connect() as late:
            for connection in [idle, late]:
                connection.login("PLAIN", USER, PASSWORD)
            name = "700 records, each read once, in more than 70 s with sessions of 60 s"
            lines = {client: f"{PASSWORD_MECHANISMS[n % 3]} {USER} {PASSWORD} long-{client} 700" for n, client in enumerate(CLIENTS)}
            with_clients(cluster, {client: [(name, line, None)] for client, line in lines.items()}, timeout=240)
            idle.send_bytes(METADATA, 1, bytes(4))
            check("a request after the end of its session closes the connection", idle.is_closed())
            result = late.login("PLAIN", USER, PASSWORD)
            check("a late login renews the session", result[0] == 0 and late.request(METADATA, 1, bytes(4)), result)


def test_oauth():
    def encode(data):
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    def openssl(*arguments):
        return subprocess.run(["openssl", *arguments], capture_output=True, check=True).stdout

    p256 = ["EC", "-pkeyopt", "ec_paramgen_curve:P-256"]
    public = {}
    for name, algorithm in {"RS256": ["RSA"], "ES256": p256, "EdDSA": ["ED25519"], "stranger": p256}.items():
        openssl("genpkey", "-algorithm", *algorithm, "-out", WORK / name)
        public[name] = openssl("pkey", "-in", WORK / name, "-pubout", "-outform", "DER")
    keys = [
        {"kid": "RS256", "kty": "RSA", "n": encode(public["RS256"][-261:-5]), "e": "AQAB"},
        {"kid": "ES256", "kty": "EC", "crv": "P-256", "x": encode(public["ES256"][-64:-32]), "y": encode(public["ES256"][-32:])},
        {"kid": "EdDSA", "kty": "OKP", "crv": "Ed25519", "x": encode(public["EdDSA"][-32:])},
    ]
    (WORK / "jwks.json").write_text(json.dumps({"keys": keys}))
    now = int(time.time())

    def token(algorithm, key=None, kid=None, **changes):
        claims = {"sub": "service", "iss": "https://issuer.example", "aud": "kauri", "iat": now - 600, "exp": now + 3600} | changes
        parts = [{"alg": algorithm, "kid": kid or algorithm}, {name: value for name, value in claims.items() if value}]
        signed = ".".join(encode(json.dumps(part).encode()) for part in parts)
        if algorithm in ["none", "HS256"]:
            return f"{signed}.{encode(hmac.digest(public['RS256'], signed.encode(), 'sha256')) if algorithm == 'HS256' else ''}"
        (WORK / "signed").write_text(signed)
        digest = [] if algorithm == "EdDSA" else ["-digest", "sha256"]
        signature = openssl("pkeyutl", "-sign", "-rawin", *digest, "-inkey", WORK / (key or algorithm), "-in", WORK / "signed")
        if algorithm == "ES256":
            # From two integers in DER to 32 bytes for each.
            r, s = signature[4 : 4 + signature[3]], signature[6 + signature[3] :]
            signature = b"".join(number[-32:].rjust(32, b"\0") for number in [r, s])
        return f"{signed}.{encode(signature)}"

    with SecureCluster(oauth_jwks=WORK / "jwks.json", oauth_issuer="https://issuer.example", oauth_audience="kauri") as cluster:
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
        login = ["--ca", cluster.ca, "--token-file", secret("token", good["RS256"])]
        expect("consume --token-file", cluster.execute("consume oauth-franz-go-RS256 --exit", login=login), r"^(\d\n){3}$")
        logs = cluster.all_logs()
        check("no log holds a token", not any(text.split(".")[1] in logs for text in [*good.values(), *bad.values()]))

    public_directory = WORK / "public"
    public_directory.mkdir()
    (public_directory / "jwks.json").write_text(json.dumps({"keys": keys}))
    handler = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate("provider", "/CN=provider", certificate("web", "/CN=Web"), "serverAuth"))
    certificate("other", "/CN=Other")
    with http.server.ThreadingHTTPServer((HOST, 0), functools.partial(handler, directory=public_directory)) as provider:
        provider.socket = context.wrap_socket(provider.socket, server_side=True)
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        settings = {"oauth_jwks": f"https://{HOST}:{provider.server_port}/jwks.json", "oauth_issuer": "https://issuer.example"}
        for trusted, code, name in [("web", 0, "keys come from an https address"), ("other", 58, "but not from an unknown server")]:
            environment = {"SSL_CERT_FILE": WORK / f"{trusted}.crt"}
            with SecureCluster(size=1, environment=environment, oauth_audience="kauri", **settings) as cluster, cluster.connect() as connection:
                result = connection.login("OAUTHBEARER", "", good["ES256"])
                check(name, result[0] == code, (result, cluster.log(0)))
        provider.shutdown()


def test_reload():
    authority = certificate("authority", "/CN=Servers")
    for name in ["first", "second", "third"]:
        certificate(name, f"/CN={name}", authority, "serverAuth")
    chain, key = WORK / "chain.pem", WORK / "key.pem"

    def install(chain_of, key_of):
        chain.write_text((WORK / f"{chain_of}.crt").read_text())
        secret(key, (WORK / f"{key_of}.key").read_text())

    install("first", "first")
    with SecureCluster(size=1, certificate=chain, certificate_key=key) as cluster:

        def shown():
            with cluster.connect(ca=WORK / "authority.crt") as connection:
                return connection.socket.getpeercert()["subject"][0][0][1]

        cluster.add_user()
        check("a node shows the operator's certificate", shown() == "first")
        with cluster.connect(ca=WORK / "authority.crt") as old:
            old.login("PLAIN", USER, PASSWORD)
            install("second", "second")
            os.kill(cluster.nodes[0]["pid"], signal.SIGHUP)
            until("new connections get the new certificate", lambda: shown() == "second", 3)
            check("old connections go on", old.request(METADATA, 1, bytes(4)))
        install("third", "first")
        os.kill(cluster.nodes[0]["pid"], signal.SIGHUP)
        until("the broken pair is logged", lambda: "the new certificates are broken" in cluster.log(0), 3)
        check("the old pair stays", shown() == "second", cluster.log(0))
        left = re.search(r"^kauri_certificate_expires_seconds\S* (\S+)", cluster.http(0, "metrics"), re.M)
        check("a metric tells when it expires", left and 29 < float(left[1]) / 86400 <= 30, left)

    named = certificate("named", "/CN=named", authority, "serverAuth", host="DNS:kauri.example")
    pairs = f"{WORK / 'first.pem'},{named}"
    with SecureCluster(size=1, certificate=pairs, certificate_key=pairs) as cluster:
        context = ssl.create_default_context(cafile=WORK / "authority.crt")
        for host, subject in [(HOST, "first"), ("kauri.example", "named")]:
            with SaslConnection(cluster.address(0), context, host) as connection:
                check(f"a client that dials {host} gets its certificate", connection.socket.getpeercert()["subject"][0][0][1] == subject)
