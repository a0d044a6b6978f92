"""The throughput of `kauri bench` on one and on three nodes, with acks=all and fsync.

Each run has a new cluster, so the disk holds no more than one run writes. The disks of test machines are often virtual,
with an unusually cheap fsync: name the machine beside every figure.
"""

import itertools
import json
import statistics

import pytest

from harness.clusters import Kauri

# The least MB/s of the full form, by nodes, record size and partitions.
FLOORS = {(1, 1024, 1): 100, (3, 1024, 1): 30}


@pytest.mark.parametrize("nodes, size, partitions", list(itertools.product([1, 3], [100, 1024], [1, 6])))
def test_throughput(nodes, size, partitions, full):
    runs, seconds = (5, 5) if full else (1, 2)
    produced, consumed = [], []
    for _ in range(runs):
        with Kauri(nodes) as cluster:
            for reports, words in (produced, f"produce --size {size} --partitions {partitions} --seconds {seconds}"), (consumed, "consume"):
                reports.append(json.loads(cluster.kauri(f"bench {words} --topic bench --json").splitlines()[-1]))
    written, read = ([it["megabytes_per_second"] for it in reports] for reports in (produced, consumed))
    megabytes, records = statistics.median(written), statistics.median(it["records_per_second"] for it in produced)
    print(f"produce median {records:.0f} records/s, {megabytes:.1f} MB/s of {[round(it) for it in written]}; consume {statistics.median(read):.1f} MB/s")
    assert not full or megabytes >= FLOORS.get((nodes, size, partitions), 0)
