"""Turns the results of one race into benchmarks.md and its plot. Every figure and verdict comes from those results."""

import statistics

from clusters import KAFKA, KAFKA_FSYNC, KAURI, SIX_NODES

JAVA = "Java producer, defaults"
LARGE = "Java producer, batches of 256 KiB"
LZ4 = "Java producer, batches of 256 KiB, lz4"
BROKER_LZ4 = "Java producer, batches of 256 KiB, lz4 in the broker"
GZIP = "Java producer, gzip"
ZSTD = "Java producer, zstd"
PARTITIONS = "Java producer, 300 partitions"
JAVA_READS = "Java producer and consumer"
MANY = "16 Java producers"
MANY_PARTITIONS = "16 Java producers, 300 partitions"
RESTED = "16 Java producers, 300 partitions, after a minute of rest"
MANY_READ = "16 Java producers, 3 consumer groups"
MANY_READ_PARTITIONS = "16 Java producers, 3 consumer groups, 300 partitions"
HOSTS = "Two nodes on each host, 16 Java producers, 12 partitions"
LIBRDKAFKA = "librdkafka producer"
LIBRDKAFKA_READS = "librdkafka producer and consumer"
THROUGHPUT = "Our own client, 1 KiB"
SINGLE = "One node, Java producer, 100 B"
STEADY = "Java producer and consumer, 20,000 records/s"
ONE_BY_ONE = "One record at a time"
SUSTAINED_LARGE = "A minute with retention, batches of 256 KiB"
SUSTAINED_MANY = "A minute with retention, 16 Java producers"
CAPPED_LARGE = "Capped disks, batches of 256 KiB"
CAPPED_MANY = "Capped disks, 16 Java producers"
BEHIND = "A consumer a minute behind"
KILL = "kill -9 of a node"
CLIENT_PAUSES = "garbage collection in the client"
CLIENT_CPU = "client CPU"
CLIENT_COMPILER = "compilation in the client"
IDLE = "idle"
# These explain a result, and no system wins or loses in them.
EXPLANATIONS = [CLIENT_PAUSES, CLIENT_CPU, CLIENT_COMPILER, IDLE]
SUMMARY = [MANY, MANY_PARTITIONS, MANY_READ, MANY_READ_PARTITIONS, JAVA, PARTITIONS, JAVA_READS, LARGE, LZ4, BROKER_LZ4, GZIP, ZSTD]
SUMMARY += [LIBRDKAFKA, LIBRDKAFKA_READS, THROUGHPUT, SUSTAINED_LARGE, SUSTAINED_MANY, CAPPED_LARGE, CAPPED_MANY]
# More of these is better, and less of all others.
RATES = ["MB/s", "records/s"]
COLOURS = {KAURI: "#1b7f5c", KAFKA: "#444444", KAFKA_FSYNC: "#999999"}
NOTES = {
    RESTED: "A false alarm makes the failure detector lenient for 30 s, which would spare a run that follows at once. "
    "Kafka warms up between these runs, and the client is still warming too.",
    THROUGHPUT: "NATS has one stream instead of partitions, and its own client. A read from disk bypasses the page cache of this "
    "machine, but no cache of a server or a hypervisor.",
    BROKER_LZ4: "The producer does not compress, and the topic has `compression.type=lz4`.",
    HOSTS: "Six nodes share the two cores as three do. This shows how the work divides among shards, and not what throughput six cores give.",
    ONE_BY_ONE: "Records of 1 KiB, each sent after the last was acknowledged. Kauri and Kafka get them from librdkafka, NATS from its own client.",
    SUSTAINED_LARGE: "The topic keeps about 1 GiB, in segments of 128 MiB. The clock stops after `sync`. Kafka may delete a segment "
    "before the kernel has written it.",
    CAPPED_LARGE: "As the minute with retention, on ext4 with a journal. Each node may write 60 MB/s in 1,500 operations; the three share one "
    "loop device with the sum of that. Kafka has only one round of warming, so its CPU is not comparable, and may limit it before the disk does.",
    BEHIND: "Our own client writes 20,000 records of 1 KiB per second, and after a minute reads the first half of them.",
}
METHOD = """\
- Three nodes and the clients share the machine and its disk. Every record has three replicas, and `acks=all`. Records are JSON of
  about 450 bytes, and topics have 6 partitions, unless a title says otherwise.
- **Kauri syncs every record on a majority before it acknowledges. Kafka does not sync**, and has `min.insync.replicas=2`.
  "Kafka with fsync" is the same warm cluster, and its topic has `flush.messages=1`: the nearest to Kauri's durability.
  NATS runs with its default, and with `sync_interval: always`. [clusters.py](../../tests/benchmarks/clusters.py) has all settings.
- The clusters of Kauri and Kafka stay running and take turns, run by run. The two of NATS take turns afterwards.
  [The Java clients](../../tests/benchmarks/Load.java) stay in one warm JVM, which collects its garbage before each run.
- A cell shows the median and the range of its runs. A cell without a range is a single run. Runs last seconds, so Kafka's
  writes mostly stay in the page cache, and one stall can decide a p99.
- Bytes are those of the values before compression. Server CPU is that of all nodes, without the kernel's own threads.
  Memory is the largest resident size of any node during a run, without the page cache. It includes what earlier runs left.
- A run at a given rate is an open loop: latency starts when a record is due.
- Compare ratios within one race. The absolute figures of a virtual machine change from hour to hour."""


def medians(results, title, figure):
    return {system: statistics.median(runs) for system, runs in results["workloads"][title]["figures"][figure]["runs"].items()}


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def cell(runs):
    if not runs:
        return ""
    return number(statistics.median(runs)) + (f" ({number(min(runs))}–{number(max(runs))})" if len(runs) > 1 else "")


def row(*cells):
    return f"| {' | '.join(cells)} |"


def losses(results):
    """One row for each workload and system that has a better median than Kauri in some figure."""
    for title, workload in results["workloads"].items():
        lost = {}
        for name, figure in workload["figures"].items():
            if name in EXPLANATIONS:
                continue
            values = medians(results, title, name)
            ours = values.pop(KAURI, None)
            for system, theirs in values.items():
                if system != SIX_NODES and ours is not None and (ours < theirs if figure["unit"] in RATES else ours > theirs):
                    lost.setdefault(system, []).append(f"{name} {number(ours)} / {number(theirs)} {figure['unit']}")
        yield from (row(title, system, "; ".join(figures)) for system, figures in lost.items())


def section(results, title):
    workload = results["workloads"][title]
    systems = list(workload["commands"])
    rivals = [system for system in systems if system != KAURI and KAURI in systems]
    heads = ["", *systems, *(f"Kauri ÷ {system}" for system in rivals)]
    lines = ["", f"### {title}", "", *([NOTES[title], ""] if title in NOTES else []), row(*heads), row(*["---"] * len(heads))]
    for name, figure in workload["figures"].items():
        values = medians(results, title, name)
        ratios = [f"{values[KAURI] / values[system]:.2f}" if values.get(system) else "" for system in rivals]
        lines.append(row(f"{name} ({figure['unit']})", *(cell(figure["runs"].get(system)) for system in systems), *ratios))
    commands = dict.fromkeys(command for commands in workload["commands"].values() for command in commands)
    return lines + (["", "```sh", *commands, "```"] if commands else [])


def plot(results, directory):
    # Imported here, so that --help works before anything is installed.
    import matplotlib.figure

    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race", "axes.spines.top": False, "axes.spines.right": False})
    summary = matplotlib.figure.Figure((10, 2.4), layout="constrained")
    panels = [
        (MANY, "produce", "16 Java producers, MB/s\n(more is better)"),
        (MANY, "server CPU", "Server CPU, s per GB\n(less is better)"),
        (STEADY, "p99", "p99 at 20,000 records/s, ms\n(less is better)"),
    ]
    labels = {KAURI: "Kauri with fsync", KAFKA: "Kafka without", KAFKA_FSYNC: "Kafka with fsync"}
    for axes, (title, name, heading) in zip(summary.subplots(1, 3), panels):
        if title not in results["workloads"]:
            continue
        values = {system: value for system, value in medians(results, title, name).items() if system in labels}
        bars = axes.barh([labels[system] for system in values], list(values.values()), color=[COLOURS[system] for system in values])
        axes.bar_label(bars, fmt=number, padding=3)
        axes.set(xticks=[], xmargin=0.25, ylim=(2.6, -0.6))
        axes.set_title(heading, fontsize=10)
        axes.spines.bottom.set_visible(False)
    summary.savefig(directory / "summary.svg", metadata={"Date": None})


def against_kafka(results):
    """The table of throughput, CPU and memory, if Kafka took part."""
    if KAFKA not in results["versions"]:
        return []
    heads = ["Workload", "Kauri, MB/s", "Throughput", "Server CPU", "Memory", "Throughput, with fsync", "Server CPU, with fsync"]
    lines = ["## Against a warm Kafka", "", "Kauri ÷ Kafka. In the last two columns Kafka has `flush.messages=1`.", ""]
    lines += [row(*heads), row(*["---"] * len(heads))]
    for title in filter(results["workloads"].get, SUMMARY):
        speed, cpu, memory = (medians(results, title, figure) for figure in ["produce", "server CPU", "memory of one node"])
        ratios = [f"{it[KAURI] / it[KAFKA]:.2f}" for it in [speed, cpu, memory]]
        ratios += [f"{it[KAURI] / it[KAFKA_FSYNC]:.2f}" if KAFKA_FSYNC in it else "" for it in [speed, cpu]]
        lines.append(row(title, number(speed[KAURI]), *ratios))
    return [*lines, ""]


def warming(results):
    for it in results["warming"]:
        nodes, costs = "one node" if it["nodes"] == 1 else "three nodes", ", ".join(map(number, it["costs"]))
        yield f"- Kafka with {nodes} was warmed for {it['seconds']} s. Its CPU per byte in the rounds, in s/GB: {costs}."


def write(results, directory):
    plot(results, directory / "benchmarks")
    lines = [
        "# Benchmarks",
        "",
        f"`tests/benchmarks/race` wrote this page on {results['date']}, from [one race](benchmarks/results.json) of {results['minutes']:.0f} minutes. "
        "To repeat it: `tests/benchmarks/race`.",
        *(["It was interrupted between two of its parts (three nodes, capped disks, six nodes, one node, NATS) and resumed."] if results.get("resumed") else []),
        *(["**It ran with `--quick`: the runs are too short to compare anything.**"] if results["quick"] else []),
        "",
        f"The machine: {results['machine']}. An append of 4 KiB with fsync takes {results['fsync_ms']:.2f} ms.",
        f"Three threads that append 3 MiB and sync write {results['disk_megabytes']:.0f} MB/s. Three nodes of Kauri write each byte to this disk three times under a heavy load of long runs, and otherwise six times.",
        *(["**That is a cheap fsync.** A slower one adds to Kauri's latency, and not to Kafka's."] if results["fsync_ms"] < 1 else []),
        "",
        "![Throughput, CPU and tail latency](benchmarks/summary.svg)",
        "",
        *against_kafka(results),
        "## Where Kauri loses",
        "",
        "Every median in which another system did better, however slightly.",
        "",
        row("Workload", "Against", "Kauri / the other system"),
        row("---", "---", "---"),
        *losses(results),
        "",
        "## Method",
        "",
        METHOD,
        *warming(results),
        *(f"- {system} is commit {commit}." for system, commit in results["commits"].items()),
        *(f"- {system}: {version}" for system, version in results["versions"].items()),
        "",
        "## All figures",
    ]
    for title in results["workloads"]:
        lines += section(results, title)
    (directory / "benchmarks.md").write_text("\n".join(lines) + "\n")
