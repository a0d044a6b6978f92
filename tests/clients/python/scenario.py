"""The records that every Python client writes, and the check of the records that it reads."""

import os
import time

BOOTSTRAP = os.environ["KAURI_BOOTSTRAP"]
PARTITIONS = 3
RECORDS = 60  # per partition and producer mode
START_MS = int(time.time() * 1000) - 3_600_000  # an hour ago: retention could delete much older records
STEP_MS = 1_000

# (name, compression, acks, idempotent)
MODES = [
    ("none", "none", "all", False),
    ("gzip", "gzip", "all", False),
    ("snappy", "snappy", "all", False),
    ("lz4", "lz4", "all", False),
    ("zstd", "zstd", "all", False),
    ("acks-0", "none", "0", False),
    ("acks-1", "none", "1", False),
    ("idempotent", "lz4", "all", True),
]


class Record:
    def __init__(self, key, value, headers, timestamp):
        self.key = key
        self.value = value
        self.headers = headers
        self.timestamp = timestamp

    def fields(self):
        return (self.key, self.value, self.headers, self.timestamp)


def topic_name(client):
    return f"{client}-{os.getpid()}-{time.time_ns()}"


def records(mode_number, mode, partition):
    """The records of one producer mode, in order. Timestamps grow over all modes."""
    result = []
    for number in range(RECORDS):
        # kafka-python refuses a record with neither key nor value.
        key = None if number % 7 == 3 and number % 11 != 5 else f"{mode}/{partition}/{number}".encode()
        if number % 11 == 5:
            value = None
        elif number % 11 == 6:
            value = b""
        else:
            value = f"{mode} {partition} {number} ".encode() * (1 + number * 5 % 97)
        headers = []
        if number % 3 == 0:
            headers = [("mode", mode.encode()), ("number", str(number).encode()), ("mode", b"again"), ("nothing", b"")]
        timestamp = START_MS + (mode_number * RECORDS + number) * STEP_MS
        result.append(Record(key, value, headers, timestamp))
    return result


def expected(partition):
    return [
        record
        for number, (mode, _, _, _) in enumerate(MODES)
        for record in records(number, mode, partition)
    ]


def compare(partition, found):
    """`found` are (offset, Record) of a whole partition."""
    wanted = expected(partition)
    check(len(found) == len(wanted), f"partition {partition}: {len(found)} records instead of {len(wanted)}")
    for number, ((offset, record), want) in enumerate(zip(found, wanted)):
        check(offset == number, f"partition {partition}: offset {offset} instead of {number}")
        check(record.fields() == want.fields(), f"partition {partition} offset {offset}: {record.fields()} instead of {want.fields()}")


def check(holds, sentence):
    if not holds:
        raise SystemExit(f"FAILED: {sentence}")
