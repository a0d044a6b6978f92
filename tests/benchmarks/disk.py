"""The latency of plain writes with fsync: the lower bound for any system that waits for fsync."""

import os
import tempfile
import time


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
