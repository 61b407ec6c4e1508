#!/usr/bin/env python3
"""Draws each given NAME.jsonl as NAME.svg.

    python3 etcd/benches/plot.py docs/plots/*.jsonl

Each file has one JSON object per line, and the first has the plot's title and conditions. There are
two kinds of plot:

- A timeline. gateway/timeline.rs writes its file, and describes the format.
- A bar chart, whose first line also has the names of its `rows`. Every further line is a panel,
  with one number per row for each system. No program writes these files, so `source` says where
  their numbers come from. Update them together with the tables in etcd/docs/performance.md.
"""

import json
import sys
from pathlib import Path

import matplotlib.pyplot as plt

plt.style.use("tableau-colorblind10")
# Keep text as text, and make the output reproducible, so that the files stay small and diffs
# meaningful.
plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "kvstore"})


def draw_timeline(header, lines):
    figure, axes = plt.subplots(figsize=(10, 5), layout="constrained")
    axes.set(title=header["title"], xlabel=header["x"]["label"], ylabel=header["y"]["label"])
    axes.set(xscale="log" if header["x"]["log"] else "linear", yscale="log" if header["y"]["log"] else "linear")
    for series in (line for line in lines if "series" in line):
        style = {"marker": series["marker"], "linestyle": "", "color": "black"} if "marker" in series else {}
        axes.plot(*zip(*series["points"]), label=series["series"], linewidth=1.5, **style)
    for row, mark in enumerate(line for line in lines if "mark" in line):
        axes.axvline(mark["at"], color="gray", linewidth=0.8)
        axes.text(mark["at"], 0.96 - 0.04 * row, f" {mark['mark']}", transform=axes.get_xaxis_transform())
    if not header["y"]["log"]:
        axes.set_ylim(bottom=0)
    axes.grid(color="0.9")
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    return figure


def draw_bars(header, panels):
    rows = range(len(header["rows"]))
    size = (10, 1.4 + 0.55 * len(rows))
    figure = plt.figure(figsize=size, layout="constrained")
    figure.suptitle(header["title"])
    for axes, panel in zip(figure.subplots(1, len(panels), sharey=True, squeeze=False)[0], panels):
        height = 0.8 / len(panel["bars"])
        for index, (system, values) in enumerate(panel["bars"].items()):
            positions = [row - 0.4 + (index + 0.5) * height for row in rows]
            bars = axes.barh(positions, values, height, label=system)
            axes.bar_label(bars, [f"{value:,}" for value in values], padding=3, fontsize=9)
        axes.set(xlabel=panel["panel"], yticks=rows, yticklabels=header["rows"])
        axes.yaxis.set_inverted(True)
        axes.locator_params(axis="x", nbins=5)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        # Leave space for the label of the longest bar.
        axes.margins(x=0.2)
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    return figure


def draw(source):
    header, *lines = map(json.loads, source.read_text().splitlines())
    figure = (draw_bars if "rows" in header else draw_timeline)(header, lines)
    figure.supxlabel(header["conditions"], fontsize=7, color="0.3", wrap=True)
    target = source.with_suffix(".svg")
    figure.savefig(target, metadata={"Date": None})
    print(target)


if __name__ == "__main__":
    sources = [Path(name) for name in sys.argv[1:]]
    if not sources:
        sys.exit("usage: plot.py FILE... (the .jsonl files in docs/plots)")
    for source in sources:
        draw(source)
