"""Loss of a small GPT with a fixed global batch: in one process, on three replicas, and with failures.

Also compares the step time without failures with that of torch's DDP, and draws the three curves.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import click

from benchmarks.fleet import lighthouse
from benchmarks.forked import CONTEXT, Forked
from benchmarks.loss_curve_rank import (
    REPLICAS,
    STEPS_DOWN,
    STEPS_PER_TURN,
    Run,
    restart_replica,
    train_alone,
    train_ddp,
    train_replica,
)
from benchmarks.report import Case, Target, median, new_report

PLOT = Path(__file__).parent.parent / "docs" / "img" / "loss-curve.svg"
LOSS_DIFFERENCE_PPM, TIME_RATIO = 100.0, 1.05
LONG_HEARTBEAT_TIMEOUTS = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")


class Step(NamedTuple):
    samples: list[int]
    loss: float
    replicas: int


def records(run: Run, pattern: str) -> list[dict[str, Any]]:
    files = sorted(run.directory.glob(f"{pattern}.jsonl"))
    return [
        json.loads(line) | {"file": file.stem} for file in files for line in file.read_text().splitlines()
    ]


def committed(run: Run) -> list[Step]:
    """Combine the replicas' records for each step, using the attempt that was committed last."""
    commits = sorted(records(run, "commits-*"), key=lambda commit: commit["quorum"])
    members = {commit["step"]: commit["members"] for commit in commits}
    parts: dict[int, dict[str, Any]] = {step: {} for step in range(run.steps)}
    for each in records(run, "[0-9]"):
        if each.get("members") == members.get(each["step"]):
            parts[each["step"]][each["file"]] = each
    return [
        Step(
            sorted(i for p in step.values() for i in p["samples"]),
            sum(p["loss"] for p in step.values()),
            len(step),
        )
        for step in parts.values()
    ]


def train(alone: Run, steady: Run, failing: Run) -> None:
    with Forked() as forked:
        forked.start(train_alone, alone)
        forked.wait()
        turns = CONTEXT.Barrier(2 * REPLICAS)
        for index in range(REPLICAS):
            forked.start(train_ddp, steady, index, turns)
            forked.start(train_replica, steady, index, turns)
        forked.wait()
        for index in range(REPLICAS):
            forked.start(train_replica, failing, index)
        for number in range(len(failing.kills)):
            if forked.wait((failing.directory / f"restart-{number + 1}").exists):
                forked.start(restart_replica, failing, number % REPLICAS)
        forked.wait()


def draw(curves: dict[str, list[Step]], kills: list[int], path: Path) -> None:
    import matplotlib as mpl
    from matplotlib.figure import Figure

    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "benchmarks"})
    figure = Figure((7.2, 4.2), layout="constrained")
    losses, replicas = figure.subplots(2, sharex=True, height_ratios=(5, 1))
    styles = [("#c9ced4", 6.0, "-"), ("#3465a4", 2.2, "-"), ("#5fe0ad", 1.0, "--")]
    for (name, steps), (color, width, dashes) in zip(curves.items(), styles, strict=True):
        losses.plot([step.loss for step in steps], dashes, color=color, linewidth=width, label=name)
    for number, step in enumerate(kills):
        losses.axvline(
            step, color="#c4572e", linewidth=0.8, linestyle=":", label=None if number else "kill -9"
        )
    counts = [step.replicas for step in list(curves.values())[-1]]
    replicas.step(range(len(counts)), counts, where="post", color="#1a7f5a")
    replicas.set(xlabel="Step", ylabel="Replicas", yticks=[REPLICAS - 1, REPLICAS])
    replicas.set_ylim(REPLICAS - 1.4, REPLICAS + 0.4)
    losses.set_ylabel("Training loss")
    losses.set_title("Loss of a small GPT with a fixed global batch (CPU, fp32)", fontsize=11, loc="left")
    losses.legend(framealpha=1)
    for axes in (losses, replicas):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option(
    "--steps", type=click.IntRange(4 * STEPS_PER_TURN), default=200, show_default=True, help="Per run."
)
@click.option("--kills", type=click.IntRange(1), default=10, show_default=True, help="Kills and rejoins.")
@click.option("--plot", type=Path, default=PLOT, help="Output file. Default: docs/img/loss-curve.svg.")
def main(*, as_json: bool, steps: int, kills: int, plot: Path) -> None:
    """Check that failures do not change the loss curve."""
    interval = steps // (kills + 1)
    if interval < 2 * STEPS_DOWN:
        raise click.UsageError(f"{kills} kills need at least --steps {2 * STEPS_DOWN * (kills + 1)}")
    report = new_report("loss_curve")
    with tempfile.TemporaryDirectory() as directory, lighthouse(*LONG_HEARTBEAT_TIMEOUTS) as address:
        alone, steady, failing = (Run(Path(directory, name), steps, address) for name in ("a", "b", "c"))
        failing = failing._replace(kills=tuple(interval * (number + 1) for number in range(kills)))
        for run in (alone, steady, failing):
            run.directory.mkdir()
        train(alone, steady, failing)
        killed = sorted(int(file.name.split("-")[1]) for file in failing.directory.glob("killed-*"))
        curves = {
            "one PyTorch process": committed(alone),
            "three replicas": committed(steady),
            f"three replicas, {len(killed)} kills": committed(failing),
        }
        # The first step of a turn includes waking up, and the first turn is a warmup.
        times = {
            name: [
                each["ms"] for each in records(steady, file)[STEPS_PER_TURN:] if each["step"] % STEPS_PER_TURN
            ]
            for name, file in (("torch DDP", "ddp-0"), ("ProcGuard", "commits-0"))
        }
    reference, *others = curves.values()
    pairs = [pair for curve in others for pair in zip(curve, reference, strict=True)]
    counts = [step.replicas for step in others[-1]]
    rejoins = sum(counts[step - 1] < counts[step] for step in range(killed[0] + 1, steps)) if killed else 0
    report.cases += [Case.of(f"step, {name}", REPLICAS, values) for name, values in times.items()]
    for name, curve in curves.items():
        report.cases.append(Case.of(f"last loss, {name}", curve[0].replicas, [curve[-1].loss], unit="nats"))
    difference = max(abs(ours.loss / theirs.loss - 1) for ours, theirs in pairs)
    report.targets += [
        Target.at_least("the number of kills followed by a rejoin", kills, rejoins),
        Target.at_most(
            "the number of steps whose samples differ from a single process",
            0,
            sum(a.samples != b.samples for a, b in pairs),
        ),
        Target.at_most(
            "the largest loss difference in parts per million", LOSS_DIFFERENCE_PPM, difference * 1e6
        ),
        Target.at_most(
            "median step time relative to DDP",
            TIME_RATIO,
            median(times["ProcGuard"]) / median(times["torch DDP"]),
        ),
    ]
    draw(curves, killed, plot)
    report.show(as_json)


if __name__ == "__main__":
    main()
