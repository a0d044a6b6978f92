"""Raw requests.

`Connection.request` takes bytes. Everything else encodes by the schemas in Apache Kafka's own jar (`need kafka`), and
fields have the names of those schemas.
"""

import functools
import json
import re
import socket
import struct
import types
import zipfile

import harness
from harness import TOOLS

NUMBERS = {"bool": "?", "int8": "b", "int16": "h", "uint16": "H", "int32": "i", "int64": "q", "float64": "d"}
# COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR, CONCURRENT_TRANSACTIONS
RETRIABLE = (14, 15, 16, 51)
PRODUCE, FETCH, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 1, 3, 17, 18, 36
EARLIEST, LATEST = -2, -1

until = functools.partial(harness.until, seconds=40, interval=0.05)


@functools.cache
def schema(name):
    jar = next((TOOLS / "apache-kafka").glob("kafka-clients-*.jar"))
    text = zipfile.ZipFile(jar).read(f"common/message/{name}.json").decode()
    return json.loads(re.sub(r"(?m)^\s*//.*$", "", text))


@functools.cache
def includes(versions, version):
    first, _, last = versions.rstrip("+").partition("-")
    return versions != "none" and int(first) <= version <= (version if versions.endswith("+") else int(last or first))


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


class Codec:
    """One version of a message. It writes no tagged fields, and skips those that it reads."""

    def __init__(self, name, version):
        self.schema, self.version = schema(name), version
        self.is_flexible = includes(self.schema["flexibleVersions"], version)
        self.structs = {it["name"]: it["fields"] for it in self.schema.get("commonStructs", [])}

    def fields(self, field):
        fields = field.get("fields") or self.structs[field["type"].removeprefix("[]")]
        return [it for it in fields if includes(it["versions"], self.version) and "tag" not in it]

    def is_nullable(self, field):
        return includes(field.get("nullableVersions", "none"), self.version)

    def default(self, field):
        kind, default = field["type"], field.get("default")
        if default == "null":
            return None
        if kind in NUMBERS:
            return default in (True, "true") if kind == "bool" else int(str(default or 0), 0)
        return {"string": default or "", "uuid": bytes(16)}.get(kind, [])

    def length(self, count, code):
        return varint(count + 1) if self.is_flexible else struct.pack(">" + code, count)

    def encode(self, values, field=None, kind=None):
        field = field or self.schema
        kind = kind or field["type"]
        if kind in NUMBERS:
            return struct.pack(">" + NUMBERS[kind], values)
        if kind == "uuid":
            return values
        code = "h" if kind == "string" else "i"
        if values is None:
            return self.length(-1, code)
        if kind in ("string", "bytes", "records"):
            data = values.encode() if kind == "string" else bytes(values)
            return self.length(len(data), code) + data
        if kind.startswith("[]"):
            return self.length(len(values), code) + b"".join(self.encode(it, field, kind[2:]) for it in values)
        parts = (self.encode(values.get(it["name"], self.default(it)), it) for it in self.fields(field))
        return b"".join(parts) + b"\0" * self.is_flexible

    def decode(self, data):
        self.data, self.position = data, 0
        return self.read(self.schema, "message")

    def take(self, count):
        self.position += count
        return self.data[self.position - count : self.position]

    def number(self, code):
        return struct.unpack(">" + code, self.take(struct.calcsize(code)))[0]

    def varint(self):
        byte = self.number("B")
        return byte if byte < 128 else byte & 127 | self.varint() << 7

    def read(self, field, kind):
        if kind in NUMBERS:
            return self.number(NUMBERS[kind])
        if kind == "uuid":
            return self.take(16)
        if kind in ("string", "bytes", "records") or kind.startswith("[]"):
            count = self.varint() - 1 if self.is_flexible else self.number("h" if kind == "string" else "i")
            if count < 0:
                return None
            if kind.startswith("[]"):
                return [self.read(field, kind[2:]) for _ in range(count)]
            return self.take(count).decode() if kind == "string" else self.take(count)
        if kind == field["type"] and self.is_nullable(field) and self.number("b") < 0:
            return None
        values = types.SimpleNamespace(**{it["name"]: self.read(it, it["type"]) for it in self.fields(field)})
        for _ in range(self.varint() if self.is_flexible else 0):
            self.varint()
            self.take(self.varint())
        return values


def string(name):
    return struct.pack(">h", len(name)) + name.encode()


def array(elements):
    return struct.pack(">i", len(elements)) + b"".join(elements)


def frame(key, version, body=b""):
    request = struct.pack(">hhi", key, version, 0) + string("raw") + body
    return struct.pack(">i", len(request)) + request


class Connection:
    """A connection to (host, port). With an SSLContext it uses TLS, and expects the certificate of `name` or of the host."""

    def __init__(self, address, context=None, name=None, timeout=60):
        self.socket = socket.create_connection(address, timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if context:
            self.socket = context.wrap_socket(self.socket, server_hostname=name or address[0])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()

    def send_bytes(self, key, version, body=b""):
        self.socket.sendall(frame(key, version, body))

    def send(self, api, version, **fields):
        codec = Codec(api + "Request", version)
        self.send_bytes(codec.schema["apiKey"], version, b"\0" * codec.is_flexible + codec.encode(fields))

    def read(self, count):
        data = b""
        while len(data) < count:
            data += (part := self.socket.recv(count - len(data)))
            if not part:
                raise ConnectionError("the broker closed the connection")
        return data

    def read_response(self):
        """The bytes after the correlation id."""
        return self.read(*struct.unpack(">i", self.read(4)))[4:]

    def request(self, key, version, body=b""):
        self.send_bytes(key, version, body)
        return self.read_response()

    def receive(self, api, version):
        codec = Codec(api + "Response", version)
        return codec.decode(self.read_response()[codec.is_flexible :])

    def call(self, api, version, **fields):
        self.send(api, version, **fields)
        return self.receive(api, version)


class Cluster:
    def __init__(self, bootstrap):
        host, port = bootstrap.split(",")[0].split(":")
        self.any = Connection((host, int(port)))
        self.brokers = {it.NodeId: (it.Host, it.Port) for it in self.any.call("Metadata", 12, Topics=[]).Brokers}

    def until_all_brokers(self, what, condition):
        """Waits until `condition` is true with a connection to each broker, because they learn of changes one by one."""
        for connection in map(Connection, self.brokers.values()):
            until(what, lambda: condition(connection))

    def coordinator(self, key, kind=0):
        def find():
            (found,) = self.any.call("FindCoordinator", 4, KeyType=kind, CoordinatorKeys=[key]).Coordinators
            return found.ErrorCode == 0 and (found.Host, found.Port)

        return until(f"the coordinator of {key}", find)

    def topic(self, name, connection=None):
        request = {"Topics": [{"Name": name}], "AllowAutoTopicCreation": False}
        return (connection or self.any).call("Metadata", 12, **request).Topics[0]

    def create(self, name, partitions, configs=None):
        """Creates a topic, and returns its id."""
        configs = [{"Name": key, "Value": value} for key, value in (configs or {}).items()]
        topic = {"Name": name, "NumPartitions": partitions, "ReplicationFactor": -1, "Configs": configs}
        (created,) = self.any.call("CreateTopics", 7, Topics=[topic], timeoutMs=60_000).Topics
        assert created.ErrorCode == 0, created
        self.wait_for_leaders(name, partitions)
        return created.TopicId

    def wait_for_leaders(self, name, partitions):
        def is_led(connection):
            return sum(it.LeaderId >= 0 for it in self.topic(name, connection).Partitions) == partitions

        self.until_all_brokers(f"the leaders of {name}", is_led)

    def group_configs(self, group, connection=None):
        resource = {"ResourceType": 32, "ResourceName": group, "ConfigurationKeys": None}
        (result,) = (connection or self.any).call("DescribeConfigs", 4, Resources=[resource]).Results
        return {it.Name: it for it in result.Configs}

    def configure(self, group, values):
        """Sets configurations of a group, and returns the error code."""
        configs = [{"Name": name, "Value": str(value)} for name, value in values.items()]
        resource = {"ResourceType": 32, "ResourceName": group, "Configs": configs}
        (response,) = self.any.call("IncrementalAlterConfigs", 1, Resources=[resource]).Responses

        def knows(connection):
            return all(self.group_configs(group, connection)[it["Name"]].Value == it["Value"] for it in configs)

        if response.ErrorCode == 0:
            self.until_all_brokers(f"the configuration of {group}", knows)
        return response.ErrorCode
