"""Draws the recovery times of ``benchmarks.vs_torchft``."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.document.markdown import Json, find, result
from benchmarks.timeouts import SETTINGS

# Keep text as text, and make the file reproducible.
mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "benchmarks"})
COLORS = {"ProcGuard": "#1a7f5a", "torchft": "#c4572e"}
FAULTS = {"kill": "Crash", "stop": "Freeze", "hang": "Hang"}
LEFT_S, RIGHT_S = 0.03, 3000


def draw(report: Json, path: Path) -> None:
    """Draw one bar per fault, setting, and library. Without a median, a pale bar shows the lower bound."""
    figure = Figure((7.2, 4.4), layout="constrained")
    axes = figure.subplots()
    rows = list(product(FAULTS, SETTINGS))
    for row, (fault, settings) in enumerate(rows):
        for y, (library, color) in zip((row - 0.2, row + 0.2), COLORS.items(), strict=True):
            case = find(report, f"{fault}, {library}, {settings}: recovered")
            seconds = (case["p50"] or case["min"] or 1000 * case["limit_s"]) / 1000
            axes.barh(y, seconds, height=0.36, color=color, alpha=1 if case["p50"] else 0.3)
            label = f"{library}: {result(case)}"
            axes.annotate(
                label,
                (seconds if case["p50"] else LEFT_S, y),
                (4, 0),
                textcoords="offset points",
                va="center",
            )
    axes.set(xscale="log", xlim=(LEFT_S, RIGHT_S), xlabel="Seconds (log scale); pale bars are lower bounds")
    axes.xaxis.set_major_formatter("{x:,g}")
    axes.set_yticks(range(len(rows)), [f"{FAULTS[fault]}, {settings}" for fault, settings in rows])
    axes.invert_yaxis()
    axes.set_title("Median recovery time (four replicas, CPU, Gloo, loopback)", fontsize=11, loc="left")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})
