"""Measures the throughput and the processor time of TLS beside plaintext."""

import statistics
import subprocess
import time

from harness import cpu_seconds
from harness.clusters import Kauri


def test_tls_speed(full):
    """Each run has a new cluster. With TLS, the links between nodes are encrypted too."""
    megabytes, rounds = (1000, 5) if full else (10, 1)
    records, size = megabytes * 1000, 1000

    def measure(secure):
        with Kauri(is_secure=secure) as cluster:

            def processor_seconds():
                return sum(cpu_seconds(node["pid"]) for node in cluster.nodes)

            cluster.kauri("topic create speed --partitions 3")
            figures = []
            for words in [f"bench produce --topic speed --records {records} --size {size}", f"consume speed --count {records}"]:
                before, started = processor_seconds(), time.monotonic()
                command = ["kauri", *words.split(), *cluster.admin()]
                result = subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=600)
                if result.returncode != 0:
                    raise RuntimeError(f"kauri {words}: {result.stderr}")
                figures += [megabytes / (time.monotonic() - started), (processor_seconds() - before) / megabytes * 1000]
            return figures

    def row(name, figures):
        print(f"{name:18}" + "".join(f"{figure:18.2f}" for figure in figures), flush=True)

    print(f"3 nodes, 3 partitions with 3 replicas, {megabytes} MB in records of {size} bytes; CPU time of all nodes together")
    print(" " * 18 + "".join(f"{name:>18}" for name in ["produce MB/s", "CPU s/GB", "consume MB/s", "CPU s/GB"]))
    runs = {"plaintext": [], "TLS": []}
    for number in range(rounds):
        for name in list(runs)[:: -1 if number % 2 else 1]:
            runs[name].append(measure(name == "TLS"))
            row(name, runs[name][-1])
    plaintext, tls = ([statistics.median(column) for column in zip(*rows)] for rows in runs.values())
    row("median, plaintext", plaintext)
    row("median, TLS", tls)
    row("TLS / plaintext", [one / other if other else float("nan") for one, other in zip(tls, plaintext)])
