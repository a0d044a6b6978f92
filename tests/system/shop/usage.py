"""Samples and plots the memory, open files and disk space of each process."""

import collections
import contextlib
import csv
import os
import pathlib
import re
import threading
import time

import matplotlib.pyplot

from system import SERVICES

# Each figure, with the growth that is too small to mean anything.
FIGURES = {"memory, MB": 8, "open files": 8, "disk, MB": 16}
GROWTH_MAX = 1.25
Sample = collections.namedtuple("Sample", "name pid minute figures")


def disk_megabytes(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(f"{parent}/{name}").st_blocks * 512
    return total / 1e6


class Usage(threading.Thread):
    def __init__(self, shop):
        super().__init__(daemon=True)
        self.shop, self.samples, self.began = shop, [], time.monotonic()
        self.start()

    def run(self):
        database = self.shop.database
        while True:
            minute = (time.monotonic() - self.began) / 60
            processes = [(name, it.process, it.directory) for name, it in list(self.shop.processes.items())]
            # The tables grow by design. Replication slots could make the log grow.
            for name, process, directory in [*processes, ("PostgreSQL and its log", database.process, database.directory / "data/pg_wal")]:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    if process and (pages := int(pathlib.Path(f"/proc/{process.pid}/statm").read_text().split()[1])):
                        figures = [pages * os.sysconf("SC_PAGE_SIZE") / 1e6, len(os.listdir(f"/proc/{process.pid}/fd")), disk_megabytes(directory)]
                        self.samples.append(Sample(name, process.pid, minute, figures))
            self.samples.append(Sample("tier", 0, minute, [0, 0, disk_megabytes(self.shop.tier)]))
            time.sleep(5)

    def lives(self):
        """The samples of each start of each process."""
        lives = collections.defaultdict(list)
        for sample in list(self.samples):
            lives[sample.name, sample.pid].append(sample)
        return lives.values()

    def growth(self):
        """The figures of long-lived processes that peak higher in their last third than before. Steady growth gives 1.5."""
        for life in self.lives():
            if life[-1].minute - life[0].minute >= 30:
                for index, (figure, noise) in enumerate(FIGURES.items()):
                    values, split = [sample.figures[index] for sample in life], len(life) * 2 // 3
                    if (late := max(values[split:])) > GROWTH_MAX * (early := max(values[:split])) + noise:
                        yield f"{life[0].name}: {figure} grew from {early:.0f} to {late:.0f}"

    def write(self, directory):
        with open(directory / "usage.csv", "w") as file:
            rows = ([it.name, it.pid, *(round(value, 2) for value in [it.minute, *it.figures])] for it in list(self.samples))
            csv.writer(file).writerows([["process", "pid", "minute", *FIGURES], *rows])
        kinds = ["node", *SERVICES, ""]
        picture, rows = matplotlib.pyplot.subplots(len(kinds), len(FIGURES), figsize=(13, 13), sharex=True, layout="constrained")
        names = [[] for _ in kinds]
        for life in self.lives():
            name = re.sub(r"node-([4-9]|\d\d+)$", "nodes added or restored", life[0].name)
            row = next(index for index, kind in enumerate(kinds) if name.startswith(kind))
            label = None if name in names[row] else name
            names[row] += [label] if label else []
            for index, plot in enumerate(rows[row]):
                plot.plot([it.minute for it in life], [it.figures[index] for it in life], f"C{names[row].index(name)}", label=label, linewidth=1)
        for row in rows:
            row[-1].legend(fontsize=7, loc="upper left", bbox_to_anchor=(1, 1))
            for plot, figure in zip(row, FIGURES):
                plot.set(ylabel=figure, ylim=(0, max(1, plot.get_ylim()[1] * 1.05)))
        picture.supxlabel("minutes; a line ends where its process ends")
        picture.savefig(directory / "usage.png", dpi=80)
