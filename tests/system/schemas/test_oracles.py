"""Compares the registry with Java's Avro, Python's jsonschema, and the descriptors that protoc has made."""

import base64
import collections
import functools
import importlib
import json
import pathlib
from random import Random

from google.protobuf.descriptor_pb2 import FileDescriptorProto
from jsonschema.validators import validator_for

from generators import SCALARS, avro, avro_mutant, avro_names, document, json_mutant, json_schema
from harness import ROOT
from harness.programs import java, run
from subjects import body, encoded, offer, ok, record, refused, register

TEXT_FOR_DECIMAL = "one side has text, and the other the bytes of a decimal"


def pairs(random, original, mutant):
    """Endless pairs of a reader and a writer that differ. Either may be the mutant."""
    while True:
        schema = original(random)
        family = [schema, *(mutant(random, schema) for _ in range(6))]
        yield from ((reader, writer) for writer in family[:2] for reader in family if reader != writer)


def judge(registry, kind):
    """A function that returns the registry's verdict on a pair."""

    @functools.cache
    def subject(writer):
        register(registry, name := f"{kind}-{subject.cache_info().misses}", writer, kind)
        return name

    def verdict(reader, writer):
        return ok(registry.rest("POST", f"/compatibility/subjects/{subject(json.dumps(writer))}/versions/1?verbose=true", body(reader, kind)))

    return verdict


def test_avro_pairs_get_the_verdict_of_java(shared, full):
    count, verdict = 5000 if full else 200, judge(shared, "AVRO")
    endless = pairs(Random(1), functools.partial(avro, kind="record"), avro_mutant)
    # Avro's specification refuses a second definition of a name. Java and Kauri differ in which ones they take.
    endless = (pair for pair in endless if all(len(names := list(avro_names(it))) == len(set(names)) for it in pair))
    candidates = [next(endless) for _ in range(2 * count)]
    lines = "".join("\t".join(map(json.dumps, pair)) + "\n" for pair in candidates)
    valid = [it for it in zip(candidates, run(*java("avro jars", "Verdicts"), stdin=lines).split()) if it[1] != "INVALID"][:count]
    stricter = 0
    for pair, expected in valid:
        found = verdict(*pair)
        # Java takes a decimal for text, which would falsify it. Without the logical type the verdicts must agree.
        if expected == "COMPATIBLE" and found["messages"] and all(TEXT_FOR_DECIMAL in it for it in found["messages"]):
            found, stricter = verdict(*json.loads(json.dumps(pair).replace('"logicalType": "decimal", ', ""))), stricter + 1
        assert found["is_compatible"] == (expected == "COMPATIBLE"), f"{found} for {json.dumps(pair)}"
    print(counts := collections.Counter(expected for _, expected in valid), f"{stricter} refused for a decimal")
    assert counts.total() == count and min(counts["COMPATIBLE"], counts["INCOMPATIBLE"]) > count / 5


def test_avro_keeps_scales_and_units(shared):
    decimal, millis = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, {"type": "long", "logicalType": "timestamp-millis"}
    register(shared, "units", record(price=decimal, at=millis))
    refused(offer(shared, "units", record(price=decimal | {"scale": 3})), 40901, "field `price`")
    refused(offer(shared, "units", record(price="string")), 40901, TEXT_FOR_DECIMAL)
    refused(offer(shared, "units", record(at=millis | {"logicalType": "timestamp-micros"})), 40901, "field `at`")


def test_a_compatible_json_schema_accepts_the_documents_of_the_writer(shared, full):
    count, verdict, random, counts = 5000 if full else 200, judge(shared, "JSON"), Random(1), collections.Counter()
    documents = SCALARS + list({json.dumps(it): it for it in (document(random) for _ in range(500))}.values())

    def without_idle_additional_items(part):
        """The keyword has no effect beside a boolean `items`, but jsonschema raises a TypeError."""
        return {key: it for key, it in part.items() if key != "additionalItems" or not isinstance(part.get("items"), bool)}

    @functools.lru_cache(10)
    def accepted(text):
        """The positions of the documents, or None for an invalid schema."""
        draft = validator_for(schema := json.loads(text))
        if draft(draft.META_SCHEMA).is_valid(schema):
            schema = json.loads(text, object_hook=without_idle_additional_items)
            return {at for at, is_valid in enumerate(map(draft(schema).is_valid, documents)) if is_valid}

    endless = pairs(random, json_schema, json_mutant)
    while counts.total() < count:
        pair = next(endless)
        read, written = (accepted(json.dumps(it)) for it in pair)
        if read is None or not written:
            continue
        if verdict(*pair)["is_compatible"]:
            assert written <= read, f"only the second accepts {documents[min(written - read)]!r}: {json.dumps(pair)}"
            counts["wider" if written < read else "as wide"] += 1
        else:
            counts["refused without a document" if written <= read else "refused"] += 1
    print(counts)
    assert counts["wider"] + counts["as wide"] > count / 4 and min(counts["wider"], counts["refused"]) > count / 10


def built_in():
    """Python's descriptors, without those that need editions."""
    confluent = "confluent_kafka.schema_registry.confluent"
    for package in "google.protobuf", "google.type", confluent, f"{confluent}.type", f"{confluent}.types":
        for path in sorted(pathlib.Path(*importlib.import_module(package).__path__).glob("*_pb2.py")):
            file = FileDescriptorProto.FromString(importlib.import_module(f"{package}.{path.stem}").DESCRIPTOR.serialized_pb)
            if file.syntax != "editions":
                yield file


def serialized(registry, subject, text):
    path = f"/schemas/ids/{register(registry, subject, text, 'PROTOBUF')}?format=serialized"
    return FileDescriptorProto.FromString(base64.b64decode(ok(registry.rest("GET", path))["schema"]))


def without(message, *names):
    """Clears these fields at all depths."""
    for field, value in message.ListFields():
        if field.name in names:
            message.ClearField(field.name)
        elif field.message_type:
            for part in value if field.is_repeated else [value]:
                without(part, *names)
    return message


def test_printing_and_parsing_keeps_each_built_in_descriptor(registry, other):
    for at, file in enumerate(built_in()):
        text = ok(registry.rest("GET", f"/schemas/ids/{register(registry, at, encoded(file.SerializeToString()), 'PROTOBUF')}"))["schema"]
        assert text.startswith("syntax = ")
        again = serialized(other, at, text)
        again.name = file.name
        # Python leaves out most names for JSON. descriptor.proto has options that came with editions.
        ignored = ["json_name", *(["options"] if file.name.endswith("/descriptor.proto") else [])]
        assert str(without(again, *ignored)) == str(without(file, *ignored))
    assert at >= 30


def test_built_in_imports_agree_with_the_real_files(shared):
    source = (ROOT / "platform/schema/src/protobuf/built_in.proto").read_text()
    ours = dict(part.split("\n", 1) for part in source.split("\n// ")[1:])
    for at, file in enumerate(built_in()):
        types = enumerate([*file.message_type, *file.enum_type] if not file.name.endswith("/descriptor.proto") else [], 1)
        fields = " ".join(f".{file.package}.{it.name} f{number} = {number};" for number, it in types)
        register(shared, f"uses-{at}", f'syntax = "proto3"; import "{file.name}"; message User {{ {fields} }}', "PROTOBUF")
        # Those of google/protobuf come with prost-reflect.
        if file.package != "google.protobuf":
            package = f"package {file.package};" if file.package else ""
            own = serialized(shared, f"own-{at}", f'syntax = "proto3"; {package} {ours.pop(file.name)}')
            own.name = file.name
            assert str(without(own, "json_name", "options")) == str(without(file, "json_name", "options"))
    assert not ours
