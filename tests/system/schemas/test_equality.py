"""A schema is found after Java's libraries have parsed and printed it. One that differs a little is not."""

import itertools
import json
from random import Random

import pytest
from jsonschema.validators import validator_for

from generators import avro, avro_mutant, avro_names, json_schema
from harness.programs import java, run
from subjects import body, ok, refused, register

pytestmark = pytest.mark.full
COUNT = 200


def printed(kind, texts):
    """For each text, Java's prints by their names."""
    lines = run(*java("jars confluent", "Prints", kind), stdin="".join(f"{it}\n" for it in texts))
    return [json.loads(line) for line in lines.splitlines()]


def check(registry, subject, kind, text, prints, misses):
    assert "error" not in prints, text
    expected = register(registry, subject, text, kind)
    for name, again in prints.items():
        query = "?normalize=true" if name == "normalized" else ""
        status, found = registry.rest("POST", f"/subjects/{subject}{query}", body(again, kind))
        assert status == 200 and found["id"] == expected, f"{found} for {text}\n{name}: {again}"
        assert ok(registry.rest("POST", f"/subjects/{subject}/versions{query}", body(again, kind)))["id"] == expected
    for miss, query in itertools.product(misses, ["", "?normalize=true"]):
        refused(registry.rest("POST", f"/subjects/{subject}{query}", body(miss, kind)), 40403)


def shuffled(random, items):
    return random.sample(list(items), len(items))


def any_order(random, schema):
    return json.dumps(json.loads(json.dumps(schema), object_pairs_hook=lambda members: dict(shuffled(random, members))))


def decorated(random, part, outer=""):
    """An Avro type with more attributes, and with its names in any spelling."""
    if isinstance(part, list):
        return [decorated(random, it, outer) for it in part]
    if isinstance(part, str):
        return random.choice([part, {"type": part}, {"type": part, "doc": "d"}]) if part.islower() else part.removeprefix(f"{outer}.")
    part = part | random.choice([{}, {"doc": "größe"}, {"doc": ""}, {"x": {"b": 1e23, "a": [10**17 + 1, None]}}])
    if "name" in part:
        namespace, _, name = part["name"].rpartition(".")
        outer = namespace or outer
        part |= random.choice([{}, {"name": name, "namespace": outer}, {"name": f"{outer}.{name}".lstrip(".")}])
        part |= random.choice([{}, {"aliases": []}, {"aliases": ["Z", "x.Y"]}])
    if "symbols" in part:
        part |= random.choice([{}, {"default": part["symbols"][-1]}])
    if "fields" in part:
        part["fields"] = [decorated_field(random, it, outer) for it in part["fields"]]
    return part | {key: decorated(random, part[key], outer) for key in ("items", "values") if key in part}


def decorated_field(random, field, outer):
    field = field | random.choice([{}, {"order": "ascending"}, {"order": "ignore"}, {"aliases": ["z", "y"]}, {"doc": "d", "x": 0.10}])
    if field["type"] in ("float", "double"):
        field["default"] = random.choice([0, 0.1, 2e23, 2**53 + 1, "NaN"])
    return field | {"type": decorated(random, field["type"], outer)}


def test_avro(shared):
    random = Random(1)
    schemas = [avro(random, kind="record") for _ in range(3 * COUNT)]
    texts = [any_order(random, decorated(random, it)) for it in schemas]
    valid = [(text, prints) for text, prints in zip(texts, printed("AVRO", texts)) if "error" not in prints]
    assert len(valid) >= COUNT
    for at, (text, prints) in enumerate(valid):
        schema = json.loads(text)
        first, *others = schema["fields"]
        changes = [{"doc": "other"}, {"aliases": ["Other"]}, {"x": 1}, {"fields": [first | {"order": "descending"}, *others]}]
        changes += [{"fields": [*others, first]}] if others and "{" not in json.dumps(first["type"]) else []
        check(shared, f"avro-{at}", "AVRO", text, prints, [schema | it for it in changes])


def test_avro_mutants_are_equal_only_if_java_prints_them_alike(shared):
    random = Random(2)
    schemas = [avro(random, kind="record") for _ in range(3 * COUNT)]
    mutants = [avro_mutant(random, it) for it in schemas]
    prints = [printed("AVRO", map(json.dumps, it)) for it in (schemas, mutants)]
    for at, (schema, mutant, one, other) in enumerate(zip(schemas, mutants, *prints)):
        names = list(avro_names(mutant))
        if "error" not in one | other and len(names) == len(set(names)):
            register(shared, f"mutant-{at}", schema)
            status, _ = shared.rest("POST", f"/subjects/mutant-{at}", body(mutant))
            assert (status == 200) == (one == other), json.dumps([schema, mutant])


def test_json_schema(shared):
    random = Random(1)
    schemas = [json_schema(random) | {"title": "größe", "default": [100.0, 1e-7, 10**20]} for _ in range(2 * COUNT)]
    schemas = [it for it in schemas if validator_for(it)(validator_for(it).META_SCHEMA).is_valid(it)]
    texts = [any_order(random, it) for it in schemas]
    assert len(texts) >= COUNT
    for at, (schema, text, prints) in enumerate(zip(schemas, texts, printed("JSON", texts), strict=True)):
        changes = [{"title": "Größe"}, {"default": [100, 1e-7, 10**20 + 1]}, {"default": schema["default"][::-1]}]
        check(shared, f"json-{at}", "JSON", text, prints, [schema | it for it in changes])


def message(random, name, options, depth=1):
    numbers = iter(shuffled(random, range(1, 20)))

    def field(*labels):
        kind = random.choice(["int32", "string", "bytes", "double", "A", "shop.B", ".shop.Kind"])
        number = next(numbers)
        return f"{random.choice(labels)} {kind} field_{number} = {number} {random.choice(options)};"

    parts = [field("", "repeated") for _ in range(3)]
    parts += [f"oneof {it} {{ {field('')} {field('')} }}" for it in ("one", "two")]
    parts += ["enum Inner { ZERO = 0; TWO = 2; ONE = 0x1; }", 'reserved "old";', "reserved 31, 20 to 30;"]
    # Java moves a map before the messages beside it, which changes their indexes.
    parts += [message(random, it, options, depth - 1) for it in "NM"] if depth else ["map<string, B> by_name = 40;"]
    return f"message {name} {{ {' '.join(random.sample(parts, random.randint(1, len(parts))))} }}"


@pytest.mark.parametrize("options", [[""], ["", "[deprecated = true]", '[(b).c = 1.50, (a) = { y: "2" x: ["1"] }]']], ids=["plain", "options"])
def test_protobuf(shared, options):
    random = Random(1)
    others = ["enum Kind { NONE = 0; SOME = 1; }", "option java_package = 'shop';"]
    files = [shuffled(random, [*others, *(message(random, it, options) for it in "AB")]) for _ in range(COUNT)]
    head = '/* A comment. */ syntax = "proto3"; package shop; '
    texts = [head + " ".join(it) for it in files]
    for at, (parts, text, prints) in enumerate(zip(files, texts, printed("PROTOBUF", texts), strict=True)):
        if any(options):
            # The descriptors of this release lack the options of fields.
            del prints["from its descriptor"]
        misses = [head + " ".join(parts[::-1]), text.replace("SOME = 1", "SOME = 2"), text.replace("1.50", "1.51"), text.replace("bytes", "string")]
        check(shared, f"protobuf-{len(options)}-{at}", "PROTOBUF", text, prints, set(misses) - {text})
