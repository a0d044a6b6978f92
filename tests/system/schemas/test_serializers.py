"""The serializers of confluent-kafka, franz-go and KafkaJS, our codecs, `kauri produce` and `kauri consume` read each other's records.

The programs for Go, Node and Rust respond to each line of JSON with one. The action `write` registers the files of a Case and returns a
record in Base64, and `read` returns the value of such a record. Go can also `compile` a descriptor, in place of protoc.
"""

import base64
import collections
import json
import subprocess
import uuid
from datetime import UTC, date, datetime, time
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pool, json_format, message_factory

from harness import ROOT, TOOLS
from harness.programs import secret
from subjects import consume, encoded, produce_bytes, record

# The second file refers to the first.
Case = collections.namedtuple("Case", "format files value message indexes", defaults=[None, None])


def file(name, schema):
    return {"name": name, "text": schema if isinstance(schema, str) else json.dumps(schema)}


def proto(name, text):
    return file(f"shop/{name}.proto", f'syntax = "proto3"; package shop; {text}')


ORDER = {"id": -7, "tags": {"to": "Whangārei"}, "note": "fragile", "price": {"cents": 1999}}
AVRO = [
    file("shop.Money", record("shop.Money", cents="int")),
    file("order", record("shop.Order", id="long", tags={"type": "map", "values": "string"}, note=["null", "string"], price="shop.Money")),
]
JSON = [
    file("money.json", {"$id": "money.json", "type": "object", "properties": {"cents": {"type": "integer"}}, "required": ["cents"]}),
    file("order", {"title": "Order", "type": "object", "properties": {"id": {"type": "integer"}, "price": {"$ref": "money.json"}}}),
]
MONEY = proto("money", "message Money { int32 cents = 1; }")
# The entry of a map is a nested message too, so Line has the index 1.
MESSAGES = """import "shop/money.proto";
    message Order { sint32 id = 1; map<string, string> tags = 2; optional string note = 3; Money price = 4; }
    message Refund { map<int32, Money> parts = 1; message Line { repeated int32 counts = 1; Reason reason = 2; } }
    enum Reason { UNKNOWN = 0; BROKEN = 1; }"""
IMPORTS = """import "shop/money.proto"; import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
    message Payment { google.protobuf.Timestamp at = 1; google.protobuf.StringValue by = 2; Money price = 3; }"""
PROTOBUF = [MONEY, proto("order", MESSAGES)]
PAYMENT = {"at": "2026-01-31T09:00:00.250Z", "by": "card", "price": {"cents": 5}}
CASES = {
    "avro": Case("AVRO", AVRO, ORDER),
    "json": Case("JSON", JSON, ORDER),
    "protobuf": Case("PROTOBUF", PROTOBUF, ORDER, "Order", [0]),
    "second": Case("PROTOBUF", PROTOBUF, {"parts": {"3": {"cents": 5}}}, "Refund", [1]),
    "nested": Case("PROTOBUF", PROTOBUF, {"counts": [1, 300], "reason": "BROKEN"}, "Refund.Line", [1, 1]),
    "well-known": Case("PROTOBUF", [MONEY, proto("payment", IMPORTS)], PAYMENT, "Payment", [0]),
}
# KafkaJS skips leading zeros instead of reading the indexes of a message, and loads no import but the references.
# The program with our codecs has only that type.
ONLY_ORDERS = ["kafkajs", "codecs"]


class Remote(subprocess.Popen):
    def __init__(self, *command):
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def call(self, action, **request):
        print(json.dumps({"action": action} | request), file=self.stdin, flush=True)
        response = json.loads(self.stdout.readline())
        assert isinstance(response, str) or "error" not in response, response
        return base64.b64decode(response) if isinstance(response, str) else response

    def write(self, topic, case):
        return self.call("write", topic=topic, **case._asdict())

    def read(self, topic, case, data):
        return self.call("read", record=encoded(data), format=case.format, files=case.files)


class Confluent:
    """The reader has a client of its own, so that it fetches the schemas."""

    def __init__(self, url, go):
        self.writer, self.reader = (SchemaRegistryClient({"url": url}) for _ in range(2))
        self.pool = descriptor_pool.Default()
        for files in [MONEY], PROTOBUF, CASES["well-known"].files:
            self.pool.AddSerializedFile(go.call("compile", files=files))

    def message(self, case):
        return message_factory.GetMessageClass(self.pool.FindMessageTypeByName(f"shop.{case.message}"))

    def write(self, topic, case):
        (used, own), context = case.files, SerializationContext(topic, MessageField.VALUE)
        if case.message:
            return ProtobufSerializer(self.message(case), self.writer)(json_format.ParseDict(case.value, self.message(case)()), context)
        self.writer.register_schema(f"{topic}-money", Schema(used["text"], case.format))
        schema = Schema(own["text"], case.format, [SchemaReference(used["name"], f"{topic}-money", 1)])
        serializer = AvroSerializer if case.format == "AVRO" else JSONSerializer
        return serializer(schema_str=schema, schema_registry_client=self.writer)(case.value, context)

    def read(self, topic, case, data):
        context = SerializationContext(topic, MessageField.VALUE)
        if case.message:
            return json_format.MessageToDict(ProtobufDeserializer(self.message(case), schema_registry_client=self.reader)(data, context))
        deserializer = AvroDeserializer if case.format == "AVRO" else JSONDeserializer
        return deserializer(schema_str=None, schema_registry_client=self.reader)(data, context)


class Commands:
    def __init__(self, registry):
        self.registry = registry

    def write(self, topic, case):
        (used, own), kauri = case.files, self.registry.kauri
        register = f"schema register --format {case.format.lower()} {topic}"
        kauri(f"{register}-money", secret("money", used["text"]))
        kauri(f"{register}-value", secret("order", own["text"]), "--reference", f"{used['name']}={topic}-money:1")
        kauri(f"produce {topic} --schema", *(["--message", case.message] if case.message else []), stdin=json.dumps(case.value))
        value = json.loads(kauri(f"consume {topic} --exit --raw --json"))["value"]
        return value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])

    def read(self, topic, case, data):
        produce_bytes(self.registry.cluster, "all", data)
        return consume(self.registry, "all --last 1")[0]


@pytest.fixture(scope="module")
def clients(shared):
    with Remote(TOOLS / "franz-go-serde", shared.url) as go, Remote("node", ROOT / "tests/clients/node/serde.js", shared.url) as node:
        with Remote("kauri-streams-tests", "codecs", shared.url) as codecs:
            yield {"confluent": Confluent(shared.url, go), "franz-go": go, "kafkajs": node, "kauri": Commands(shared), "codecs": codecs}


@pytest.mark.parametrize("name", CASES)
def test_each_client_reads_the_records_of_each(clients, name):
    case, able = CASES[name], [it for it in clients if it not in ONLY_ORDERS or CASES[name].value == ORDER]
    for writer in able:
        topic = f"{writer}-{name}"
        written = clients[writer].write(topic, case)
        for reader in able:
            # KafkaJS writes no indexes either, and only Kauri does without them.
            needs_indexes = case.message and writer == "kafkajs" and reader in ("confluent", "franz-go")
            data = written[:5] + b"\0" + written[5:] if needs_indexes else written
            assert clients[reader].read(topic, case, data) == case.value, f"{reader} reads {writer}"


def test_logical_types_of_avro(clients):
    moment, identifier = datetime(2026, 1, 31, 9, 0, 0, 250_000, UTC), "123e4567-e89b-12d3-a456-426614174000"
    decimal = {"logicalType": "decimal", "precision": 12, "scale": 2}
    # The type, and the value for Python, for Kauri and for Go.
    fields = {
        "price": ({"type": "bytes"} | decimal, Decimal("-19.99"), -19.99, "-1999/100"),
        "total": ({"type": "fixed", "name": "Total", "size": 6} | decimal, Decimal("-1.28"), -1.28, "-32/25"),
        "day": ({"type": "int", "logicalType": "date"}, date(1969, 12, 31), -1, "1969-12-31T00:00:00Z"),
        "time": ({"type": "int", "logicalType": "time-millis"}, time(0, 0, 1), 1000, 10**9),
        "millis": ({"type": "long", "logicalType": "timestamp-millis"}, moment, 1769850000250, "2026-01-31T09:00:00.25Z"),
        "micros": ({"type": "long", "logicalType": "timestamp-micros"}, moment, 1769850000250000, "2026-01-31T09:00:00.25Z"),
        "uuid": ({"type": "string", "logicalType": "uuid"}, uuid.UUID(identifier), identifier, identifier),
        "bytes": ("bytes", b"\0\xff", "AP8=", "AP8="),
    }
    types, *values = (dict(zip(fields, column)) for column in zip(*fields.values()))
    files = [AVRO[0], file("order", record(**types))]
    cases = {name: Case("AVRO", files, value) for name, value in zip(["confluent", "kauri", "franz-go"], values)}
    for writer in "confluent", "kauri":
        data = clients[writer].write(f"{writer}-logical", cases[writer])
        for reader, case in cases.items():
            assert clients[reader].read(f"{writer}-logical", case, data) == case.value, f"{reader} reads {writer}"
