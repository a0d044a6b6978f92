"""A team moves in from Apicurio's registry, and its producers change only the address."""

import json

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.serialization import SerializationContext

from harness import TOOLS
from harness.programs import java, run
from harness.servers import Server, http
from subjects import ok

FIELDS = [{"type": {"type": "long"}, "name": "id"}]
KEYS = [
    {"namespace": "shop", "type": "record", "name": "Key", "fields": FIELDS},
    {"fields": FIELDS, "name": "erp.2024.Key", "type": "record", "connect.name": "Key"},
    {"type": "record", "name": "Key", "doc": "Größe", "fields": [*FIELDS, {"default": 0, "name": "rate", "type": "double"}]},
]


class Apicurio(Server):
    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}/apis/ccompat/v6"
        [jar] = TOOLS.glob("apicurio/server/*-runner.jar")
        return ["java", "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={self.port}", "-jar", jar]

    def ready(self):
        return http("GET", f"{self.url}/subjects")[0] == 200


def java_keys(url, topic, registers):
    lines = "".join(f"{topic}-{number}-key\t{json.dumps(schema)}\n" for number, schema in enumerate(KEYS))
    return run(*java("jars confluent", "Keys", url, "register" if registers else "look-up"), stdin=lines).split()


def python_keys(url, topic, registers):
    client = SchemaRegistryClient({"url": url})
    settings = {"auto.register.schemas": registers, "subject.name.strategy.type": "TOPIC"}
    serializers = [AvroSerializer(client, json.dumps(schema), conf=dict(settings)) for schema in KEYS]
    if topic == "python":
        serializers.append(JSONSerializer('{"$schema": "http://json-schema.org/draft-07/schema#", "type": "object", "title": "Key"}', client, conf=dict(settings)))
    return [write({"id": 7}, SerializationContext(f"{topic}-{number}", "key")).hex() for number, write in enumerate(serializers)]


@pytest.mark.full
def test_producers_write_the_same_keys_after_an_import(registry):
    with Apicurio() as old:
        of_java = java_keys(old.url, "java", registers=True)
        of_python = python_keys(old.url, "python", registers=True)
        # This registry gives the two producers of one topic an id each, if they spell its schema differently.
        of_both = [keys(old.url, "both", registers=True) for keys in (java_keys, python_keys)]
        registry.kauri("schema import --from", old.url, prints="both-0-key has one schema under the ids")
    imported = ok(registry.rest("GET", "/schemas"))
    for registers in False, True:
        assert java_keys(registry.url, "java", registers) == of_java
        assert python_keys(registry.url, "python", registers) == of_python
        assert [keys(registry.url, "both", registers) for keys in (java_keys, python_keys)] == of_both
        # A service that is rewritten in the other language keeps its keys too.
        assert [key[:10] for key in python_keys(registry.url, "java", registers)] == of_java
    assert ok(registry.rest("GET", "/schemas")) == imported
