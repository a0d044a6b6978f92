"""The latency of plain writes with fsync: the lower bound for any system that waits for fsync."""

import os
import tempfile
import time

STALL_MS = 50


def sync_latencies(seconds, writes_per_second, size):
    """Milliseconds from the time each synced append was due until it ended, sorted; and how many stalls occurred."""
    block, latencies, stalls = os.urandom(size), [], 0
    with tempfile.TemporaryFile(buffering=0) as file:
        start = time.monotonic()
        for number in range(seconds * writes_per_second):
            due = start + number / writes_per_second
            time.sleep(max(0, due - time.monotonic()))
            began = time.monotonic()
            file.write(block)
            os.fdatasync(file.fileno())
            ended = time.monotonic()
            latencies.append((ended - due) * 1e3)
            stalls += (ended - began) * 1e3 > STALL_MS
    return sorted(latencies), stalls
