"""Measures a mirror from one warm Kafka broker into three Kauri nodes: its throughput, its lag and its memory."""

import bisect
import collections
import json
import statistics
import time

import clusters
from goals import RECORD_BYTES, bench, goal
from harness import TOOLS, peak_bytes, until, wire
from harness.clusters import Commands
from harness.mirror import Mirror, MirrorKafka, MirrorKauri
from harness.programs import Program
from harness.wire import LATEST

PARTITIONS = 6


class WarmKafka(Commands, clusters.Kafka):
    """Has the JVM options of production, unlike the brokers of other tests."""

    def settings(self):
        return super().settings() | MirrorKafka.PROPERTIES | {"offsets.topic.replication.factor": 1}


class Ends:
    """Asks for the end offsets of a topic on lasting connections, so that measuring costs little."""

    def __init__(self, cluster, topic):
        self.cluster, self.topic, self.leaders = wire.Cluster(cluster.bootstrap), topic, {}

    def read(self):
        """The end offsets by partition, or nothing while a leader is missing."""
        if not self.leaders:
            led = collections.defaultdict(list)
            for it in self.cluster.topic(self.topic).Partitions:
                led[it.LeaderId].append({"PartitionIndex": it.PartitionIndex, "Timestamp": LATEST})
            self.leaders = {} if -1 in led else {wire.Connection(self.cluster.brokers[node]): it for node, it in led.items()}
        found = []
        for leader, partitions in self.leaders.items():
            found += leader.call("ListOffsets", 6, ReplicaId=-1, Topics=[{"Name": self.topic, "Partitions": partitions}]).Topics[0].Partitions
        if any(it.ErrorCode for it in found):
            self.leaders, found = {}, []
        return {it.PartitionIndex: it.Offset for it in found}


def produce(cluster, topic, records, partitions=PARTITIONS):
    """Creates the topic, and returns the seconds that `kauri bench produce` took."""
    wire.Cluster(cluster.bootstrap).create(topic, partitions)
    return bench(cluster, topic, records)


def copy(source, destination, topic, pause):
    """Returns the seconds from the start of the process until all is copied, and the process's peak memory in MB."""
    wanted, ends, began = until("the source's ends", Ends(source, topic).read), Ends(destination, topic), time.monotonic()
    running = Mirror(source, destination).start(f"run --topics {topic}")
    while ends.read() != wanted:
        assert running.process.poll() is None and time.monotonic() < began + 600, running
        time.sleep(pause)
    seconds, megabytes = time.monotonic() - began, peak_bytes(running.process.pid) / 1e6
    running.stop()
    return seconds, megabytes


def throughput(source, destination, records, runs):
    produce(source, "large", records)
    rates = {"kauri bench produce": [], "kauri mirror run": []}
    # The first round warms up all sides.
    for _ in range(1 + runs):
        rates["kauri bench produce"].append(records * RECORD_BYTES / 1e6 / produce(destination, "bench", records))
        destination.kauri("topic delete bench")
        rates["kauri mirror run"].append(records * RECORD_BYTES / 1e6 / copy(source, destination, "large", 0.05)[0])
        destination.kauri("topic delete large")
    source.kauri("topic delete large")
    for name, values in rates.items():
        print(f"{name}: median {statistics.median(values[1:]):.0f} MB/s of {[round(it) for it in values[1:]]}")
    produced, mirrored = (statistics.median(values[1:]) for values in rates.values())
    return goal(f"the mirror has {mirrored / produced:.2f} times the throughput", "0.7 or more", mirrored >= 0.7 * produced)


def lag(source, destination, megabytes_per_second, seconds):
    """The lag of a sample is the time until the copy has the ends that the source had. It includes the sampling interval."""
    produce(source, "live", 1000)
    running, sides = Mirror(source, destination).start("run --topics live"), [Ends(source, "live"), Ends(destination, "live")]
    running.until("it has caught up", lambda: sides[1].read() == sides[0].read() != {})
    rate = megabytes_per_second * 10**6 // RECORD_BYTES
    load = Program("kauri", "bench", "produce", "--topic=live", f"--rate={rate}", f"--duration={seconds}s", "--json", *source.admin())
    theirs, ours, is_loading = [], [], True
    while is_loading or ours[-1][1] != theirs[-1][1]:
        assert time.monotonic() < (theirs[-1][0] if theirs else float("inf")) + 120, running
        if is_loading:
            # The last sample follows the end of the load.
            is_loading = load.process.poll() is None
            theirs.append((time.monotonic(), until("the source's ends", sides[0].read)))
        ends = until("the ends here", sides[1].read)
        ours.append((time.monotonic(), ends))
        time.sleep(0.02)
    load.wait()
    running.stop()
    lags = []
    for at, wanted in theirs:
        has_arrived = lambda sample: sample[0] > at and all(sample[1][index] >= end for index, end in wanted.items())  # noqa: E731
        lags.append(ours[bisect.bisect_left(ours, True, key=has_arrived)][0] - at)
    written = json.loads(load.matches("^{.*")[-1][0])["megabytes_per_second"]
    p50, p99 = (statistics.quantiles(lags, n=100, method="inclusive")[it] for it in (49, 98))
    return goal(f"lag at {written:.1f} MB/s in {len(lags)} samples: p50 {p50:.3f} s, p99 {p99:.3f} s", "p99 under 1 s", p99 < 1)


def memory(source, destination, records, partitions):
    produce(source, "wide", records, partitions)
    seconds, megabytes = copy(source, destination, "wide", 0.5)
    node = destination.peak_megabytes()
    result = f"{partitions} partitions in {seconds:.0f} s: the mirror's peak memory is {megabytes:.0f} MB, the largest node's {node:.0f} MB"
    return goal(result, "at most a node's", megabytes <= node)


def test_mirror_speed(full):
    count = (2 << 30 if full else 16 << 20) // RECORD_BYTES
    with WarmKafka("Kafka", TOOLS / "apache-kafka", range(1)) as kafka:
        with MirrorKauri() as kauri:
            met = [throughput(kafka, kauri, count, 3 if full else 1)]
            met.append(lag(kafka, kauri, *((20, 30) if full else (2, 3))))
        # New nodes, so that their peak is that of this copy.
        with MirrorKauri() as kauri:
            met.append(memory(kafka, kauri, count, 1000 if full else 50))
    assert all(met) or not full, "a goal was missed"
