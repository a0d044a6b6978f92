"""Each limit, other sites, and mutated requests. The fixtures check that the log has no panic."""

import base64
import collections
import contextlib
import http.client
import itertools
import json
import re
import select
import socket
import time
from random import Random

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from generators import avro, json_schema
from harness.servers import Registry
from subjects import body, encoded, offer, ok, places, produce_bytes, record, refused, register

KIB = 1024
PROTOS = [
    """syntax = "proto3"; package shop; import "google/type/date.proto"; import public "google/protobuf/empty.proto";
    option java_package = "shop";
    message Order { map<string, Line> lines = 1; optional google.type.Date day = 2; oneof by { string card = 3; Kind kind = 4; }
        message Line { repeated sint64 counts = 1 [packed = false, json_name = "n"]; } reserved 7 to 9; reserved "old"; }
    enum Kind { option allow_alias = true; A = 0; B = 0; reserved -2 to -1; } service Shop { rpc Buy(stream Order) returns (Order); }""",
    r"""syntax = "proto2"; message Order { required bytes id = 1 [default = "\001x"]; repeated group Line = 2 { optional float a = 1 [default = -inf]; }
        enum Kind { A = 1; } optional Kind kind = 3 [default = A]; extensions 100 to max; } extend Order { optional Order more = 100; }""",
    """syntax = "proto3"; import "confluent/meta.proto";
    message Order { string id = 1 [(confluent.field_meta) = { doc: "id", params: [{ key: "a", value: "b" }], tags: ["PII"] }]; }""",
]
NUMBERS = [0, 1, 2, 3, -1, 100, 19000, 2**29, 2**31 - 1, -(2**31)]
WORDS = ["", ".", "..a", "a.", "ā", "\0", '"', "\\", "#", "#/a/0", "%", "null", "record", "Order", ".Order", ".shop.Order.LinesEntry", "x" * 600]


def send(registry, method, path, data):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", registry.port, timeout=60)) as connection:
        connection.request(method, path, data)
        response = connection.getresponse()
        return response.status, response.read()


def sized(name, size):
    text = json.dumps(record(name) | {"doc": "?"})
    return text.replace("?", "x" * (size + 1 - len(text)))


def test_sizes(shared):
    for name in "A", "B":
        register(shared, name, sized(name, 512 * KIB))
    refused(offer(shared, "C", sized("C", 512 * KIB + 1)), 42201, "524288 bytes")
    refused(offer(shared, "C", sized("C", KIB), "AVRO", ["A", "B"]), 42201, "with its references")
    register(shared, "escapes", "message A {} //" + "\1" * 511 * KIB, "PROTOBUF")
    register(shared, "s" * 512, record("n" * 512))
    refused(offer(shared, "s" * 513, record()), 42208, "512 bytes")
    refused(offer(shared, "C", record("n" * 513)), 42201, "512 bytes")
    refused(offer(shared, "C", f"message {'n' * 513} {{}}", "PROTOBUF"), 42201, "512 bytes")
    for size, status in (8 << 20, 200), ((8 << 20) + 1, 413):
        assert send(shared, "POST", "/subjects/padded/versions", json.dumps(body('"int"')).ljust(size))[0] == status
    refused(shared.rest("POST", "/subjects/C/versions", body('"int"') | {"ruleSet": {"domainRules": [{"name": "a"}]}}), 42201, "ruleSet")


def test_nesting(shared):
    forms = {"AVRO": ('{"type":"array","items":', '"int"'), "JSON": ('{"items":', "true"), "PROTOBUF": ("message A {", "")}
    for kind, (outer, inner) in forms.items():
        # As protoc, the parser has a lower limit for messages.
        levels = 31 if kind == "PROTOBUF" else 64
        register(shared, kind, deepest := outer * levels + inner + "}" * levels, kind)
        assert ok(shared.rest("POST", f"/compatibility/subjects/{kind}/versions/1", body(deepest, kind)))["is_compatible"]
        for depth in 65, 20_000:
            refused(offer(shared, kind, outer * depth + inner + "}" * depth, kind), 42201)
    # Each of these bytes opens a group.
    refused(offer(shared, "deep", encoded(b"\x7b" * 300_000), "PROTOBUF"), 42201, "64 levels")
    chain = {str(it): {"$ref": f"#/definitions/{it + 1}"} for it in range(5000)} | {"5000": {}}
    for schema in {"$ref": "#"}, {"$ref": "#/definitions/0", "definitions": chain}:
        refused(offer(shared, "deep", schema, "JSON"), 42201, "64 levels")
    assert send(shared, "POST", "/subjects/deep/versions", '{"metadata":' + "[" * 500_000)[0] == 400


def test_descriptors_that_the_library_would_panic_on(shared):
    with_map = 'syntax = "proto3"; message A { repeated E all = 1; message E { option map_entry = true; %s } }'
    register(shared, "maps", with_map % "string key = 1; A value = 2;", "PROTOBUF")
    for fields in "", "string key = 1;", "double key = 1; A value = 2;", "A key = 1; A value = 2;", "repeated bool key = 1; A value = 2;":
        refused(offer(shared, "maps", with_map % fields, "PROTOBUF"), 42201, "entry of a map")
    for package, name in (".shop", "A"), ("", ".A"), ("shop", "A {} message B"):
        file = FileDescriptorProto(package=package, message_type=[{"name": name}])
        refused(offer(shared, "names", encoded(file.SerializeToString()), "PROTOBUF"), 42201, "no valid name")
    refused(offer(shared, "names", encoded(FileDescriptorProto(syntax="").SerializeToString()), "PROTOBUF"), 42201, "proto2 or proto3")


def test_public_imports_take_no_exponential_time(shared):
    for count in range(30):
        names = [f"public-{it}" for it in range(count)]
        text = 'syntax = "proto3";' + "".join(f'import public "{it}";' for it in names)
        if (response := offer(shared, f"public-{count}", text, "PROTOBUF", names))[0] != 200:
            break
    refused(response, 42201, "public imports")


def test_references(shared):
    register(shared, "R0", record("R0"))
    for number in range(1, 101):
        register(shared, f"R{number}", record(f"R{number}", inner=f"R{number - 1}"), "AVRO", [f"R{number - 1}"])
    refused(offer(shared, "R101", record(inner="R100"), "AVRO", ["R100"]), 42201, "100 references")
    refused(shared.rest("DELETE", "/subjects/R0"), 42206, "R1")


def test_imports_reach_no_file_and_no_network(shared):
    (shared.directory / "near.proto").write_text("message Near {}")
    (shared.directory / "near.json").write_text("{}")
    refused(offer(shared, "far", 'import "near.proto";', "PROTOBUF"), 42201, "not among its references")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/schema"
        for address in url, "near.json", f"file://{shared.directory}/near.json":
            refused(offer(shared, "far", {"$ref": address}, "JSON"), 42201, "not among its references")
        assert offer(shared, "far", {"$schema": url}, "JSON")[0] < 500 and not select.select([listener], [], [], 0)[0]


def test_records_that_expand_are_printed_as_bytes(shared):
    nested = record("List", next=["null", "List"])
    # Each block of the array has 63 items.
    for topic, schema, payload in [
        ("nulls", [{"type": "array", "items": "null"}], b"\x7e" * 900_000 + b"\0"),
        ("lists", [nested], b"\2" * 100_000 + b"\0"),
        ("arrays", [{}, "JSON"], b"[" * 100_000),
        ("messages", ["message A { repeated A all = 1; }", "PROTOBUF"], b"\0" + b"\n\0" * 400_000),
    ]:
        produce_bytes(shared.cluster, topic, register(shared, topic, *schema).to_bytes(5, "big") + payload)
        assert shared.kauri(f"consume {topic} --exit --format %S", prints="printed as with --raw") == str(5 + len(payload))


def test_foreign_hosts_and_origins(shared):
    with Registry(shared.cluster, "--allow-host", "schemas.example") as registry:
        foreign = [("Host", "evil.example"), ("Origin", "http://evil.example"), ("Origin", "null"), ("Sec-Fetch-Site", "cross-site")]
        for name, value in foreign:
            refused(registry.rest("GET", "/subjects", headers={name: value}), 40301)
            refused(offer(registry, "foreign", '"int"', headers={name: value, "Content-Type": "text/plain"}), 40301)
        for headers in {"Host": "schemas.example:8081"}, {"Host": "localhost"}, {"Origin": registry.url}:
            assert "foreign" not in ok(registry.rest("GET", "/subjects", headers=headers))


def test_slow_clients_lock_nobody_out(shared, many_files, full):
    with contextlib.ExitStack() as stack:
        slow = []
        for number in range(2200):
            slow.append(stack.enter_context(socket.create_connection(("127.0.0.1", shared.port), 30)))
            assert number % 100 or shared.ready()
        slow[-1].sendall(b"POST /subjects/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 8000000\r\n\r\n{")
        slow[-2].sendall(b"GET /subjects HTTP/1.1\r\nHo")
        register(shared, "quick", '"int"')
        assert slow[0].recv(1) == b""
        # These wait for timeouts.
        assert not full or [it.recv(12) for it in slow[-2:]] == [b"", b"HTTP/1.1 408"]


@pytest.mark.full
def test_a_check_has_a_budget_of_steps(shared):
    def doubling(leaf):
        levels = {str(it): {"properties": dict.fromkeys("ab", {"$ref": f"#/definitions/{it + 1}"})} for it in range(30)}
        return {"$ref": "#/definitions/0", "definitions": levels | {"30": {"type": leaf}}}

    register(shared, "steps", doubling("integer"), "JSON")
    refused(offer(shared, "steps", doubling("number"), "JSON"), 40901, "too complex")


@pytest.mark.full
def test_a_full_registry_takes_schemas_after_a_deletion(registry):
    for number in range(511):
        register(registry, number, sized(f"R{number}", 512 * KIB))
    refused(offer(registry, "more", sized("More", 512 * KIB)), 42205, "full")
    refused(registry.rest("GET", "/schemas"), 42205, "offset and limit")
    assert len(ok(registry.rest("GET", "/schemas?offset=100&limit=20"))) == 20
    registry.kauri("schema delete 0 --permanent --yes")
    register(registry, "more", sized("More", 512 * KIB))


def spliced(random, items, others):
    """Replaces up to two items by up to two others, or by some of its own."""
    at = random.randrange(len(items))
    return [*items[:at], *random.choices(random.choice([items, others]), k=random.randrange(3)), *items[at + random.randrange(3) :]]


def mutated_json(random, original):
    every = list(places(result := json.loads(json.dumps(original))))
    (owner, key), (donor, other) = random.choices(every, k=2)
    if isinstance(owner, dict) and random.random() < 0.3:
        key = random.choice([str(other), "$ref", "$id", "$anchor", "$dynamicRef", "namespace", "aliases", "default", "type"])
    copied = json.loads(json.dumps(donor[other]))
    owner[key] = random.choice([copied, [copied], {"type": copied}, random.choice(WORDS), random.choice([*NUMBERS, 2**64, 1e308, None, [], {}])])
    return result


def messages(message):
    yield message
    for field, value in message.ListFields():
        for part in (value if field.is_repeated else [value]) if field.message_type and not field.is_extension else []:
            yield from messages(part)


def mutated_descriptor(random, data):
    file = FileDescriptorProto.FromString(data)
    for part in random.choices(list(messages(file)), k=random.randint(1, 3)):
        field = random.choice(list(part.DESCRIPTOR.fields))
        old, numbers = getattr(part, field.name), list(field.enum_type.values_by_number) if field.enum_type else NUMBERS
        new = random.choice({field.TYPE_STRING: WORDS, field.TYPE_BOOL: [True]}.get(field.type, numbers))
        if random.random() < 0.3:
            part.ClearField(field.name)
        elif field.message_type:
            old.add() if field.is_repeated else old.SetInParent()
        else:
            old.append(new) if field.is_repeated else setattr(part, field.name, new)
    return file.SerializeToString()


def test_mutated_requests(registry, full):
    originals = [(text, "PROTOBUF") for text in PROTOS] + [(record(a="int"), "AVRO"), ({"type": "object"}, "JSON")]
    ids = [register(registry, at, *it) for at, it in enumerate(originals)]
    descriptors = [base64.b64decode(ok(registry.rest("GET", f"/schemas/ids/{it}?format=serialized"))["schema"]) for it in ids[:3]]
    ok(registry.rest("PUT", "/config", {"compatibility": "FULL"}))
    paths = "subjects/S subjects/S/versions subjects/S/versions/N subjects/S/versions/N/referencedby compatibility/subjects/S/versions/N "
    paths += "schemas schemas/ids/N schemas/ids/N/versions subjects config/S mode/S"
    parameters = "deleted=true permanent=true normalize=true force=true latestOnly=true format=serialized offset=N limit=N subjectPrefix=S % ="

    def of_schema(random):
        at = random.randrange(len(PROTOS))
        match random.randrange(6):
            case 0:
                at, schema = 3, mutated_json(random, avro(random, kind="record"))
            case 1:
                at, schema = 4, mutated_json(random, json_schema(random))
            case 2:
                schema = "".join(spliced(random, re.findall(r"\w+\s*|\S\s*", PROTOS[at]), [*WORDS, *map(str, NUMBERS)]))
            case 3:
                schema = encoded(bytes(spliced(random, descriptors[at], range(256))))
            case _:
                schema = encoded(mutated_descriptor(random, descriptors[at]))
        return "POST", f"/compatibility/subjects/{at}/versions?verbose=true", json.dumps(body(schema, originals[at][1])).encode()

    def of_api(random):
        choices = {"S": [*"aabbcc", "%2F", "%ff", "%00", ":.a:b"], "N": [*NUMBERS, 1, 1, "latest", "", 2**64]}
        path = f"/{random.choice(paths.split())}?{'&'.join(random.sample(parameters.split(), 3))}"
        members = body(*random.choice(originals), random.sample("abc", random.randrange(2)))
        members |= {"mode": random.choice(["IMPORT", "READONLY", "READWRITE"]), "compatibility": random.choice(["NONE", "FULL_TRANSITIVE"])}
        members |= {name: random.choice(NUMBERS) for name in ("id", "version") if random.random() < 0.3}
        data = json.dumps(random.choice([members, mutated_json(random, members)])).encode()
        data = bytes(spliced(random, data, range(256))) if random.random() < 0.2 else data
        return random.choice(["GET", "POST", "POST", "PUT", "DELETE"]), re.sub("[SN]", lambda it: str(random.choice(choices[it[0]])), path), data

    statuses, end = collections.Counter(), time.monotonic() + 300
    for seed in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()) if full else range(1000):
        request = (of_schema if seed % 3 else of_api)(Random(seed))
        status, text = send(registry, *request)
        assert status < 500 and b"panicked" not in text, f"seed {seed}: {text} for {request}"
        statuses[status] += 1
    print(statuses, f"{registry.peak_mebibytes():.0f} MiB")
    assert min(statuses[200], statuses[422]) > statuses.total() / 10
    with Registry(registry.cluster) as reloaded:
        assert ok(reloaded.rest("GET", "/schemas?deleted=true")) == ok(registry.rest("GET", "/schemas?deleted=true"))
        assert "malformed_records_total 0\n" in ok(reloaded.rest("GET", "/metrics"))
