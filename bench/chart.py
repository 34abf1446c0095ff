"""Draws the ratios to other products in a report of summary.py: `chart.py REPORT.json CHART.svg`."""

import argparse
import json
from pathlib import Path
from statistics import median

from matplotlib import rc_context
from matplotlib.figure import Figure
from ratios import Ratio, interval

PEERS = ("to etcd", "to ZooKeeper", "to pgqueuer")
FASTER, SLOWER, UNDECIDED = "#0072b2", "#d55e00", "#666666"


def draw(rows: list[Ratio]) -> Figure:
    figure = Figure(figsize=(9, 1 + 0.36 * len(rows)), layout="constrained")
    axes = figure.subplots()
    for place, row in enumerate(rows):
        ratios = [ours / theirs for ours, theirs in zip(row.subject, row.reference, strict=True)]
        low, high = interval(ratios) or (min(ratios), max(ratios))
        color = FASTER if low > 1 else SLOWER if high < 1 else UNDECIDED
        axes.hlines(place, low, high, color=color, linewidth=2)
        axes.plot(median(ratios), place, "o", color=color)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log", base=2)  # half and double the rate are equally far from 1
    axes.set_xticks([0.25, 0.5, 1, 2, 4])
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.set_xlabel("raftkv's rate to the other's: median and 90 % interval")
    axes.set_yticks(range(len(rows)), [row.what.replace("`", "") for row in rows])
    axes.invert_yaxis()
    axes.grid(color="#e6e6e6")
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("report", type=Path, help="what summary.py has written with --output")
    parser.add_argument("chart", type=Path, help="the file to write; its suffix chooses the format")
    given = parser.parse_args()
    rows = [Ratio(**row) for row in json.loads(given.report.read_text())["rows"]]
    # The same report gives the same file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "raftkv"}):
        figure = draw([row for row in rows if any(peer in row.what for peer in PEERS)])
        figure.savefig(given.chart, metadata={"Date": None})


if __name__ == "__main__":
    main()
