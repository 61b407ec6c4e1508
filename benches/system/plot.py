#!/usr/bin/env python3
"""Draws each given NAME.jsonl as NAME.svg. gateway/timeline.rs writes these files and describes their format.

    python3 benches/system/plot.py docs/plots/*.jsonl
"""

import json
import sys
from pathlib import Path

import matplotlib.pyplot as plt

plt.style.use("tableau-colorblind10")
# Keep text as text, and make the output reproducible, so that the files stay small and diffs
# meaningful.
plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "kvstore"})


def draw(source):
    header, *lines = map(json.loads, source.read_text().splitlines())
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
    figure.supxlabel(header["conditions"], fontsize=7, color="0.3", wrap=True)
    target = source.with_suffix(".svg")
    figure.savefig(target, metadata={"Date": None})
    print(target)


if __name__ == "__main__":
    sources = [Path(name) for name in sys.argv[1:]]
    if not sources:
        sys.exit("usage: plot.py FILE... (.jsonl files from `make compare`)")
    for source in sources:
        draw(source)
