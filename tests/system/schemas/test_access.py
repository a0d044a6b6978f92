"""The registry and the console on a cluster with logins."""

import json
import ssl
import urllib.request

from harness import PASSWORD, free_port, until
from harness.clusters import Kauri
from harness.programs import WORK, Program, run, secret
from harness.servers import Registry
from subjects import body, encoded, offer, ok, record, refused


def login(user, password=PASSWORD):
    return {"Authorization": "Basic " + encoded(f"{user}:{password}".encode())}


def test_the_acls_of_the_caller_decide(full):
    with Kauri(1, is_secure=True) as cluster:
        own, alice, bob = map(cluster.add_user, ["registry", "alice", "bob"])
        cluster.kauri("acl allow registry --operation create,read,describe,describe-configs --topic _kauri_schemas")
        cluster.kauri("acl allow alice --produce _kauri_schemas")
        with Registry(cluster, *own) as least, Registry(cluster) as admin:
            for number, registry in enumerate([least, admin], 1):
                assert ok(offer(registry, number, record(f"R{number}"), headers=login("alice"))) == {"id": number}
                wrong = [login("alice", "wrong"), login("nobody"), login("", ""), login("alice", ""), login("a\0b"), login("a" * 40_000)]
                for headers in {}, *wrong, *({"Authorization": it} for it in ["Basic ?", "Bearer wrong"]):
                    refused(registry.rest("GET", "/schemas/ids/1", headers=headers), 401)
                ok(registry.rest("GET", "/metrics"))
                # A serializer registers a known schema again, which changes nothing.
                ok(offer(registry, 1, record("R1"), headers=login("bob")))
                refused(offer(registry, "new", '"int"', headers=login("bob")), 40301, "kauri acl allow")
                refused(registry.rest("PUT", "/config", {"compatibility": "NONE"}, login("bob")), 40301)
                refused(registry.rest("DELETE", "/subjects/1", headers=login("bob")), 40301)

            command = ["kauri", "schema", "register", "new", secret("new.avsc", '"int"'), "--registry", least.url]
            run(*command, *bob, code=1, prints="kauri acl allow")
            run(*command, *alice)
            cluster.kauri("acl remove alice --produce _kauri_schemas")
            refused(offer(least, "new", '"long"', headers=login("alice")), 40301)
            cluster.kauri("acl allow alice --produce _kauri_schemas")
            ok(offer(least, "new", '"long"', headers=login("alice")))
            if full:
                # There are more callers than clients.
                for name in (f"user-{it}" for it in range(110)):
                    cluster.add_user(name)
                    ok(least.rest("GET", "/subjects", headers=login(name)))
                ok(least.rest("GET", "/subjects", headers=login("alice")))
                cluster.kauri("user remove alice")
                until("the login has ended", lambda: least.rest("GET", "/schemas/ids/1", headers=login("alice"))[0] == 401, 20)
            cluster.kill(0)
            ok(least.rest("GET", "/schemas/ids/1", headers=login("bob")))
            assert PASSWORD not in least.log() + admin.log()


def changes_of(subject):
    """Every route that changes a subject, in an order in which all succeed, with the operation that it needs."""
    return [
        ("write", "POST", f"/subjects/{subject}/versions", body('"long"')),
        ("write", "POST", f"/subjects/:.:{subject}/versions", {"metadata": {"properties": {"owner": "me"}}}),
        ("alter-configs", "PUT", f"/config/{subject}", {"compatibility": "NONE"}),
        ("alter-configs", "DELETE", f"/config/{subject}", None),
        ("alter-configs", "PUT", f"/mode/{subject}", {"mode": "READONLY"}),
        ("alter-configs", "DELETE", f"/mode/{subject}", None),
        ("delete", "DELETE", f"/subjects/{subject}/versions/1", None),
        ("delete", "DELETE", f"/subjects/{subject}/versions/1?permanent=true", None),
        ("delete", "DELETE", f"/subjects/{subject}", None),
        ("delete", "DELETE", f"/subjects/{subject}?permanent=true", None),
    ]


def test_a_subject_has_the_acls_of_its_topic():
    audit = WORK / "audit.log"
    with Kauri(1, is_secure=True, audit_log=audit) as cluster:
        own, *_ = map(cluster.add_user, ["registry", "producer", "shop", "bank"])
        cluster.kauri("acl allow registry --operation create,read,write,describe-configs --topic _kauri_schemas")
        cluster.kauri("acl allow producer --produce bank.payments")
        cluster.kauri("acl allow shop --operation all --prefixed --topic shop.")
        cluster.kauri("acl allow bank --operation delete,alter-configs --prefixed --topic bank.")
        with Registry(cluster, *own) as registry:
            refused(offer(registry, "bank.payments-value", '"int"', headers=login("shop")), 40301)
            assert "_kauri_schemas" not in cluster.kauri("topic list")
            ok(offer(registry, "bank.payments-value", '"int"', headers=login("producer")))
            changes = changes_of("bank.payments-value")
            for operation, *request in changes:
                allowed = "producer" if operation == "write" else "bank"
                for user in {"producer", "shop", "bank"} - {allowed}:
                    refused(registry.rest(*request, login(user)), 40301, f"--operation {operation} --topic bank.payments`")
                ok(registry.rest(*request, login(allowed)))

            for path, content in ("/config", {"compatibility": "NONE"}), ("/mode?force=true", {"mode": "IMPORT"}):
                for method in "PUT", "DELETE":
                    refused(registry.rest(method, path, content, login("shop")), 40301, "_kauri_schemas")
            # Records of the deleted subject still have the id 1.
            ok(registry.rest("PUT", "/mode/shop.Order", {"mode": "IMPORT"}, login("shop")))
            refused(registry.rest("POST", "/subjects/shop.Order/versions", body('"string"') | {"id": 1}, login("shop")), 40301)

            until("the last change is in both logs", lambda: all("Subject:shop.Order" in it for it in (audit.read_text(), registry.log())))
            assert registry.log().count("a change is made") == len(changes) + 2
            lines = [json.loads(line) for line in audit.read_text().splitlines()]
            commands = {it["resource"]: it["principal"] for it in lines if it.get("api") == "AuthorizeSchemaChange" and it["outcome"] == "command"}
            # Both removals of a setting leave the same settings.
            assert len(commands) == len(changes) + 1
            assert commands["permanently delete all versions of Subject:bank.payments-value"] == "User:bank"


def test_a_valid_login_is_not_audited_as_failed():
    with Kauri(3, is_secure=True) as cluster, Registry(cluster) as registry:
        for name in "alice", "bob", "carol":
            cluster.add_user(name)
            ok(registry.rest("GET", "/subjects", headers=login(name)))
        assert not [line for index in range(3) for line in cluster.log(index).splitlines() if "login_failed" in line]


def test_the_console_reads_a_registry_with_tls_as_its_user():
    console, address = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with Kauri(1, is_secure=True, console_listen=console, console_registry=f"https://{address}") as cluster:

        def show(path, user="bob"):
            request = urllib.request.Request(f"https://{console}/api{path}", headers=login(user))
            return json.load(urllib.request.urlopen(request, context=ssl.create_default_context(cafile=cluster.ca)))

        registry = Program("kauri", "registry", "--listen", address, "--listen-tls", *cluster.admin())
        registry.until_output("serves https")
        for user in "alice", "bob":
            cluster.add_user(user)
        cluster.kauri("acl allow * --operation read,describe --topic orders")
        cluster.kauri(f"schema register orders-value --registry https://{address}", secret("order.avsc", json.dumps(record(id="long"))))
        cluster.kauri(f"produce orders --schema --registry https://{address}", stdin='{"id": 7}')
        run("kauri", "schema", "list", "--registry", f"https://{address}", "--timeout", "1s", code=1, prints="certificate")
        assert [it["subject"] for it in show("/schemas")["subjects"]["items"]] == ["orders-value"]
        assert show("/topics/orders/records")["records"][0]["value"]["text"] == '{"id":7}'
        registry.process.terminate()
        registry.wait()
        assert "Some values are shown and searched as bytes" in str(show("/topics/orders/records", "alice"))
