"""The latency and the throughput of plain writes with fsync: the bounds for any system that waits for fsync."""

import contextlib
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor


def sync_latencies(seconds, writes_per_second, size):
    """Milliseconds from the time each synced append was due until it ended, sorted."""
    block, latencies = os.urandom(size), []
    with tempfile.TemporaryFile(buffering=0) as file:
        start = time.monotonic()
        for number in range(seconds * writes_per_second):
            due = start + number / writes_per_second
            time.sleep(max(0, due - time.monotonic()))
            file.write(block)
            os.fdatasync(file.fileno())
            latencies.append((time.monotonic() - due) * 1e3)
    return sorted(latencies)


def synced_megabytes(seconds):
    """MB/s of three threads that each append 3 MiB and sync."""

    def append(file):
        while time.monotonic() - start < seconds:
            file.write(block)
            os.fdatasync(file.fileno())
        return file.tell()

    block, start = os.urandom(3 << 20), time.monotonic()
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile(buffering=0)) for _ in range(3)]
        return sum(pool.map(append, files)) / (time.monotonic() - start) / 1e6
