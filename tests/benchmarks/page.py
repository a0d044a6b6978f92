"""Turns the results of one race into benchmarks.md and its plots. Every figure and verdict comes from those results."""

import statistics

from clusters import BASELINE, KAFKA, KAURI, NATS, NATS_FSYNC

THROUGHPUT = "1 KiB, 6 partitions"
STEADY = "20,000 records/s"
MEMORY = "Memory"
STALLS = "Five minutes at 20,000 records/s"
DISK = "The disk alone"
SHARES = [1, 20, 50, 80]
COLOURS = {KAURI: "#1b7f5c", BASELINE: "#9ccbb9", KAFKA: "#444444", NATS: "#3b76c4", NATS_FSYNC: "#a3c0e8"}
NOTES = {
    THROUGHPUT: "NATS has one stream instead of partitions, and its own client. A read from disk bypasses the page cache of this "
    "machine, but no cache of a server or a hypervisor.",
    MEMORY: "The largest resident size during the workloads above, without the page cache. NATS ran fewer workloads.",
    STALLS: "A new cluster, with no other one running. Beside it a probe appends 4 KiB and syncs, 50 times a second.",
    DISK: "No server runs. For one minute a loop appends and syncs as many bytes as three nodes of Kauri write at 20,000 records/s.",
}
METHOD = """\
- Three nodes and the client share the machine and its disk. Every record has three replicas, and `acks=all`. Records have 1 KiB
  and topics 6 partitions unless a title says otherwise.
- **Kauri syncs every record on a majority before it acknowledges. Kafka does not sync**, and has `min.insync.replicas=2`.
  NATS runs with its default, and with `sync_interval: always`. [clusters.py](../../tests/benchmarks/clusters.py) has all settings.
- The clusters of Kauri and Kafka are warmed up, stay running and take turns, run by run. The two of NATS take turns afterwards.
- A cell shows the median and the range of its runs. A cell without a range is a single run. Runs last seconds, so Kafka's
  writes mostly stay in the page cache, and one stall can decide a p99.
- `kauri bench --rate` is an open loop: latency starts when a record is due. Kafka's Java tool starts it at `send`.
- Compare ratios within one race. The absolute figures of a virtual machine change from hour to hour."""


def share_title(share):
    return f"{share} % of the slower system's maximum"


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
            values = medians(results, title, name)
            ours = values.pop(KAURI, None)
            for system, theirs in values.items():
                if ours is not None and (ours < theirs if figure["unit"] == "MB/s" else ours > theirs):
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
        ratios = [f"{values[KAURI] / values[system]:.2f}" if values[system] else "" for system in rivals]
        lines.append(row(f"{name} ({figure['unit']})", *(cell(figure["runs"].get(system)) for system in systems), *ratios))
    commands = dict.fromkeys(command for commands in workload["commands"].values() for command in commands)
    return lines + (["", "```sh", *commands, "```"] if commands else [])


def plot(results, directory):
    # Imported here, so that --help works before anything is installed.
    import matplotlib.figure

    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "race", "axes.spines.top": False, "axes.spines.right": False})
    summary, latency = (matplotlib.figure.Figure((10, 2.8), layout="constrained") for _ in range(2))
    panels = [
        (THROUGHPUT, "produce", "Produce 1 KiB, MB/s\n(more is better)"),
        (THROUGHPUT, "server CPU", "Server CPU, s per GB\n(less is better)"),
        (STEADY, "p99", "p99 at 20,000 records/s, ms\n(less is better)"),
    ]
    labels = {KAURI: "Kauri with fsync"}
    for axes, (title, name, heading) in zip(summary.subplots(1, 3), panels):
        values = {system: value for system, value in medians(results, title, name).items() if system != BASELINE}
        bars = axes.barh([labels.get(system, system) for system in values], list(values.values()), color=[COLOURS[system] for system in values])
        axes.bar_label(bars, fmt=number, padding=3)
        axes.set(xticks=[], xmargin=0.25, ylim=(3.6, -0.6))
        axes.set_title(heading, fontsize=10)
        axes.spines.bottom.set_visible(False)
    for axes, name in zip(latency.subplots(1, 3), ["p50", "p95", "p99"]):
        points = [medians(results, share_title(share), name) for share in SHARES]
        for system in points[0]:
            axes.plot(SHARES, [point[system] for point in points], "o-", color=COLOURS[system], label=labels.get(system, system))
        axes.set(title=f"{name}, ms", xlabel="% of the slower system's maximum", xticks=SHARES, ylim=(0, None))
    latency.axes[0].legend(frameon=False)
    summary.savefig(directory / "summary.svg", metadata={"Date": None})
    latency.savefig(directory / "latency.svg", metadata={"Date": None})


def write(results, directory):
    plot(results, directory / "benchmarks")
    lines = [
        "# Benchmarks",
        "",
        f"`tests/race` wrote this page on {results['date']}, from [one race](benchmarks/results.json) of {results['minutes']:.0f} minutes. "
        "To repeat it: `cargo build --release -p kauri && tests/race`.",
        *(["It was interrupted between two of its parts (Kafka, NATS, stalls) and resumed."] if results.get("resumed") else []),
        *(["**It ran with `--quick`: the runs are too short to compare anything.**"] if results["quick"] else []),
        "",
        f"The machine: {results['machine']}. An append of 4 KiB with fsync takes {results['fsync_ms']:.2f} ms.",
        *(["**That is a cheap fsync.** A slower one adds to Kauri's latency, and not to Kafka's."] if results["fsync_ms"] < 1 else []),
        "",
        "![Throughput, CPU and tail latency](benchmarks/summary.svg)",
        "",
        "![Latency by load](benchmarks/latency.svg)",
        "",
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
        *(f"- {system}: {version}" for system, version in results["versions"].items()),
        "",
        "## All figures",
    ]
    for title in results["workloads"]:
        lines += section(results, title)
    (directory / "benchmarks.md").write_text("\n".join(lines) + "\n")
