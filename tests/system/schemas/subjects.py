"""What the tests of the registry share: schemas, requests, and records as bytes."""

import base64
import json


def record(name="Order", /, **fields):
    """An Avro schema."""
    return {"type": "record", "name": name, "fields": [{"name": name, "type": kind} for name, kind in fields.items()]}


def encoded(data):
    return base64.b64encode(data).decode()


def body(schema, kind="AVRO", references=()):
    """Each reference is version 1 of the subject with its name."""
    references = [{"name": name, "subject": name, "version": 1} for name in references]
    return {"schema": schema if isinstance(schema, str) else json.dumps(schema), "schemaType": kind, "references": references}


def ok(response):
    assert response[0] == 200, response
    return response[1]


def refused(response, code, text=""):
    status, error = response
    assert status == int(str(code)[:3]) and error["error_code"] == code and text in error["message"], response


def offer(registry, subject, *schema, headers=None):
    """The response to a new version. `schema` has the arguments of `body`."""
    return registry.rest("POST", f"/subjects/{subject}/versions", body(*schema), headers)


def register(registry, subject, *schema):
    return ok(offer(registry, subject, *schema))["id"]


def produce_bytes(cluster, topic, *values):
    cluster.kauri(f"produce {topic} --json", stdin="".join(json.dumps({"value": {"base64": encoded(it)}, "partition": 0}) + "\n" for it in values))


def consume(registry, topic):
    return [json.loads(line) for line in registry.kauri(f"consume {topic} --exit").splitlines()]


def places(document):
    """Each container within JSON, with each of its keys."""
    for key in document if isinstance(document, dict) else range(len(document)) if isinstance(document, list) else ():
        yield document, key
        yield from places(document[key])
