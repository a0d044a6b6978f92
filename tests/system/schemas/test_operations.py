"""The commands, and the registry through imports, restores, mirrors and outages."""

import json
from concurrent.futures import ThreadPoolExecutor

from harness import free_port, until
from harness.mirror import Mirror
from harness.programs import Page, Program, execute, run, secret
from harness.servers import Registry
from subjects import consume, offer, ok, produce_bytes, record, refused, register

ORDERS = [{"id": 1, "price": {"cents": 5}}, {"price": {"cents": 6}}]
LEFT_OUT = "warning: _kauri_schemas is left out"


def write_orders(registry):
    """Two versions with a reference, which have the ids 2 and 3. The first is soft-deleted."""
    registry.cluster.kauri("topic create orders --partitions 1")
    register(registry, "shop.Money", record("shop.Money", cents="int"))
    for schema, order in zip([record(id="long", price="shop.Money"), record(price="shop.Money")], ORDERS):
        register(registry, "orders-value", schema, "AVRO", ["shop.Money"])
        registry.kauri("produce orders --schema", stdin=json.dumps(order))
    registry.kauri("schema delete orders-value --version 1")
    registry.kauri("schema level orders-value full")


def contents(registry):
    return [ok(registry.rest("GET", path)) for path in ("/schemas", "/schemas?deleted=true", "/config/orders-value", "/mode")]


def test_the_first_commands_of_the_guide():
    dev = Program("kauri", "dev", "--ephemeral", "--port", "0", "--nodes", "1")
    dev.until_output("^Ctrl-C")
    bootstrap, url = (dev.matches(rf"^  {name} +(\S+)")[0][1] for name in ("bootstrap servers", "schema registry"))
    block = Page("docs/guide/schemas.md", {}).block("order.avsc")
    run("env", f"KAURI_BOOTSTRAP={bootstrap}", f"KAURI_REGISTRY={url}", *block, prints=r'(?s)\{"id":7\}\ncompatible.*orders-value +1 +1 +Avro')
    run("kauri", "profile", "save", "dev", "--bootstrap", bootstrap, "--registry", url)
    assert run("kauri", "consume", "orders", "--exit", "--profile", "dev") == '{"id":7}\n'
    dev.stop()


def test_exit_codes(registry):
    for name, kind in {"int.avsc": "int", "long.avsc": "long", "text.avsc": "string", "invalid.avsc": "number", "int.txt": "int"}.items():
        secret(name, json.dumps(record(id=kind)))
    for words, code, prints in [
        ("check orders-value int.avsc", 0, "no subject orders-value yet"),
        ("check orders-value invalid.avsc", 1, "not valid Avro"),
        ("register orders-value int.avsc", 0, "version 1, with the id 1"),
        ("register orders-value int.txt", 2, "--format"),
        ("register orders-value int.txt --format avro", 0, "version 1, with the id 1"),
        ("register orders-value missing.avsc", 1, "missing.avsc"),
        ("register orders-value int.avsc --reference money", 2, "NAME=SUBJECT:VERSION"),
        ("check orders-value long.avsc", 0, "compatible with"),
        ("check orders-value text.avsc", 1, "field `id`.*int cannot be read as string"),
        ("register orders-value text.avsc", 1, "field `id`"),
        ("level '' none", 0, "none"),
        ("register orders-value text.avsc", 0, "version 2"),
        ("get orders-value --version 3", 1, "no version 3"),
        ("list payments", 1, "no subject payments"),
        ("delete orders-value", 0, r"\[1,2\]"),
        ("delete orders-value --permanent", 3, "--yes"),
        ("get --id 1", 0, '"int"'),
        ("delete orders-value --permanent --yes", 0, r"\[1,2\]"),
        ("get --id 1", 1, "id 1"),
        ("register orders-value int.avsc", 0, "with the id 3"),
    ]:
        registry.kauri(f"schema {words}", code=code, prints=prints)
    registry.kauri("produce orders --schema", stdin='{"id": 1}\n{"id": "x"}\n', code=1, prints="line 2.*field `id`")
    registry.cluster.kauri("schema list", code=2, prints="--registry")
    registry.cluster.kauri(f"registry --listen 0.0.0.0:{free_port()}", code=3, prints="--insecure")
    registry.kill()
    run("kauri", "schema", "list", "--registry", registry.url, "--timeout", "100ms", code=1, prints=str(registry.port))
    assert not run("kauri", "consume", "orders", "--exit", *registry.cluster.admin(), "--registry", registry.url, "--timeout", "1s", code=1)


def test_an_import_keeps_ids_and_can_be_repeated(registry, other):
    write_orders(registry)
    other.cluster.kauri("produce orders --json", stdin=registry.cluster.kauri("consume orders --exit --json"))
    command = f"schema import --from {registry.url}"
    other.kauri(command, prints="3 versions of 2 subjects")
    assert contents(other) == contents(registry) and consume(other, "orders") == ORDERS

    register(registry, "a%2Fb.proto", "message A {}", "PROTOBUF")
    register(registry, "open", {"type": "object"}, "JSON")
    registry.kauri("schema delete open")
    for _ in range(2):
        other.kauri(command, prints="5 versions of 4 subjects")
        assert contents(other) == contents(registry)

    own = register(other, "both", record("Here"))
    assert own > 1_000_000
    register(registry, "both", record("There"))
    registry.kauri(f"schema register clash --id {own}", secret("clash.avsc", '"int"'))
    register(registry, "later", record("Later"))
    register(registry, "user", {"type": "array", "items": "There"}, "AVRO", ["both"])
    other.kauri("schema level both none")
    before = contents(other)
    named = f"(?s)version 1 of both has another schema.*the id {own} has another schema"
    other.kauri(command, code=3, prints=named)
    other.kauri(command, "--partial", "--dry-run", prints=named)
    assert contents(other) == before
    other.kauri(command, "--partial", prints="(?s)NONE. in /config/both stays.*refers to version 1 of both, which is left out")
    refused(other.rest("GET", "/subjects/user/versions"), 40401)
    other.kauri(f"schema get --id {own}", prints="Here")
    other.kauri("schema get later", prints="Later")
    assert ok(other.rest("GET", "/mode")) == {"mode": "READWRITE"}


def test_a_restore_keeps_ids_and_gives_none_again(registry, other, directory):
    write_orders(registry)
    registry.cluster.kauri("backup create --topics orders", directory / "narrow", prints=LEFT_OUT)
    created = execute("kauri", "backup", "create", directory / "all", *registry.cluster.admin())
    assert created.returncode == 0 and LEFT_OUT not in created.text, created.text
    saved, lost = contents(registry), register(registry, "lost", '"int"')
    assert ok(other.rest("GET", "/subjects")) == []
    other.cluster.kauri("restore --topic orders --dry-run", directory / "all", prints=LEFT_OUT)
    other.cluster.kauri("restore", directory / "all")
    registry.cluster.kauri("topic delete _kauri_schemas")
    registry.cluster.kauri("restore --topic _kauri_schemas", directory / "all")
    for restored in other, registry:
        assert contents(restored) == saved and consume(restored, "orders") == ORDERS
        refused(restored.rest("GET", f"/schemas/ids/{lost}"), 40403)
        assert register(restored, "new", '"long"') >= lost + 999_999
        restored.kauri(f"schema register lost --id {lost}", secret("lost.avsc", '"int"'), prints=f"the id {lost}\n")


def test_it_only_reads_a_mirror_topic(registry, other):
    write_orders(registry)
    mirror = Mirror(registry.cluster, other.cluster)
    mirror.do("run --topics orders --dry-run", prints=LEFT_OUT)
    running = mirror.start()
    mirror.catch_up()
    assert contents(other) == contents(registry) and consume(other, "orders") == ORDERS and not running.matches(LEFT_OUT)
    refused(offer(other, "new", '"long"'), 42205, "mirror topic")
    assert register(other, "shop.Money", record("shop.Money", cents="int")) == 1
    mirror.do("promote --quiet 100ms")
    assert register(other, "new", '"long"') > 1_000_000


def test_known_ids_are_served_while_the_cluster_is_down(registry, full):
    with Registry(registry.cluster) as idle:
        register(registry, "first", '"int"')
        until("the idle instance has read it", lambda: "changes_total 1\n" in ok(idle.rest("GET", "/metrics")))

        def meanwhile():
            assert [ok(it.rest("GET", "/schemas/ids/1"))["schema"] for it in (registry, idle)] == ['"int"'] * 2
            # With 404, a reader would take a good record for a malformed one. This waits for a timeout.
            assert not full or idle.rest("GET", "/schemas/ids/2")[0] == 500
            registry.kill()
            registry.start()

        registry.cluster.crash(meanwhile=meanwhile)
        assert [register(idle, "second", '"long"'), register(registry, "third", '"null"')] == [2, 3]


def test_malformed_records_are_skipped_and_counted(registry):
    register(registry, "first", '"int"')
    entry = json.loads(registry.cluster.kauri("consume _kauri_schemas --exit"))
    malformed = [b"", b"\xff", b"[" * 100_000, b'{"seen": 1, "change": {"rename": {}}}', json.dumps(entry | {"seen": 1}).encode()]
    produce_bytes(registry.cluster, "_kauri_schemas", *malformed)
    assert register(registry, "second", '"long"') == 2
    registry.kill()
    registry.start()
    assert ok(registry.rest("GET", "/subjects")) == ["first", "second"]
    assert "malformed_records_total 5\n" in ok(registry.rest("GET", "/metrics"))


def test_many_schemas_take_little_memory(registry, full):
    count, fields = 10_000 if full else 50, {f"column_{it}": ["null", "string"] for it in range(20)}
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(lambda it: register(registry, it, record(f"Table{it}", **fields)), range(count)))) == count
    with Registry(registry.cluster) as reloaded:
        for instance in registry, reloaded:
            assert len(ok(instance.rest("GET", "/schemas"))) == count
            print(f"{count} schemas: {instance.peak_mebibytes():.0f} MiB")
            assert instance.peak_mebibytes() < 100
