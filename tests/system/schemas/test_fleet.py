"""Many clients at once, and an instance that cannot follow its topic."""

import http.client
import json
import os
import signal

from harness import until
from subjects import body, ok, record, refused, register


def test_a_thousand_clients_that_start_at_once_get_their_ids(registry, many_files, full):
    # The full form has more clients than the registry takes at once.
    count = 3000 if full else 1000
    services = 1000 if full else 100
    register(registry, "first", '"int"')
    clients = [http.client.HTTPConnection("127.0.0.1", registry.port, timeout=120) for _ in range(count)]
    # As in an election, all arrive before the first is served.
    os.kill(registry.cluster.nodes[0]["pid"], signal.SIGSTOP)
    try:
        for number, client in enumerate(clients):
            name = f"S{number % services}"
            client.request("POST", f"/subjects/{name}/versions", json.dumps(body(record(name))))
    finally:
        os.kill(registry.cluster.nodes[0]["pid"], signal.SIGCONT)
    responses = (client.getresponse() for client in clients)
    ids = [ok((it.status, json.load(it)))["id"] for it in responses]
    assert len(set(ids)) == services and ids == ids[:services] * (count // services)


def test_a_newer_format_is_logged_and_fails_the_health_check(registry):
    known = register(registry, "first", '"int"')
    registry.cluster.kauri("produce _kauri_schemas --header __format=99", stdin="{}\n")
    until("it is not healthy", lambda: not registry.ready())
    refused(registry.rest("GET", "/health"), 503, "newer format")
    until("it has logged why", lambda: "newer format" in registry.log())
    assert "kauri_registry_healthy 0" in ok(registry.rest("GET", "/metrics"))
    ok(registry.rest("GET", f"/schemas/ids/{known}"))
