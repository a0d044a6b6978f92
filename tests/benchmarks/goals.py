"""What the measurements of mirrors and restores share."""

import json

RECORD_BYTES = 1024


def goal(result, wanted, is_met):
    print(f"{result}; goal: {wanted}, {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def bench(cluster, topic, records):
    """The seconds that `kauri bench produce` takes for this many records."""
    report = json.loads(cluster.kauri(f"bench produce --topic {topic} --records {records} --size {RECORD_BYTES} --json"))
    assert (report["records"], report["failures"]) == (records, 0), report
    return report["seconds"]
