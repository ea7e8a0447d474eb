"""``procguard checkpoints list``, ``verify`` and ``complete``.

A script can run several *trainings* in turn, each with its own directory. A *milestone* is a checkpoint that
``keep_every`` keeps permanently. ``directory.steps()`` lists the newest step first.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any

import click

from procguard.cli.checkpoints.common import (
    directory_argument,
    json_option,
    mention_later_trainings,
    opened,
    print_json,
    problem_of,
    progress,
    steps_in,
    trainings_in,
)
from procguard.errors import CheckpointError
from procguard.snapshots.format import Damaged
from procguard.snapshots.inspection import Summary, summarize
from procguard.system.text import format_bytes, printable, table


@click.command("list")
@directory_argument
@json_option
def list_checkpoints(location: str, as_json: bool) -> None:
    """Show the step, time, and size of each checkpoint, and whether the job finished."""
    trainings = trainings_in(location)
    listings = []
    for number, place in trainings.items():
        with opened(place) as directory:
            summaries = [summarize(directory, step) for step in reversed(directory.steps())]
        finished = bool(summaries) and summaries[-1].finished
        rows = [summary._asdict() for summary in summaries]
        listings.append({"directory": place, "finished": finished, "checkpoints": rows})
        if as_json:
            continue
        if len(trainings) > 1:
            click.echo(f"Training {number}, in {printable(place)}:")
        if summaries:
            cells = [("STEP", "TIME", "SIZE", "STATUS"), *map(_row, summaries)]
            click.echo("\n".join(table(cells, right=(0, 2), indent="")))
        else:
            click.echo(f"{printable(place)} has no checkpoints")
    if as_json:
        print_json(**_with_later_trainings(listings))


@click.command()
@directory_argument
@click.option("--step", type=click.IntRange(0), help="Verify only this checkpoint.")
@json_option
@click.pass_context
def verify(ctx: click.Context, location: str, step: int | None, as_json: bool) -> None:
    """Check the checksums of all checkpoints, newest first.

    Exits with code 1 if one is damaged or cannot be read.
    """
    trainings = trainings_in(location) if step is None else {1: location}
    reports: list[dict[str, Any]] = []
    for number, place in trainings.items():
        with opened(place) as directory:
            # One of several trainings, such as a pruned trial, may have no checkpoint.
            steps = steps_in(directory, place, step) if len(trainings) == 1 else directory.steps()
            results = []
            for stored_step in steps:
                error = problem_of(directory, stored_step)
                if error is not None and stored_step not in directory.steps() and step is None:
                    continue  # the running job has deleted it
                results.append({"step": stored_step, "ok": error is None, "error": error})
                if not as_json:
                    label = f"training {number}, " if len(trainings) > 1 else ""
                    click.echo(f"{label}step {stored_step}: {'ok' if error is None else printable(error)}")
        reports.append(
            {"directory": place, "ok": all(result["ok"] for result in results), "checkpoints": results}
        )
    is_ok = any(report["checkpoints"] for report in reports) and all(report["ok"] for report in reports)
    if as_json:
        print_json(**_with_later_trainings(reports) | {"ok": is_ok})
    ctx.exit(0 if is_ok else 1)


@click.command()
@directory_argument
@click.option("--step", type=click.IntRange(0), help="The checkpoint to complete. Default: the newest.")
def complete(location: str, step: int | None) -> None:
    """Add the metadata that PyTorch's dcp.load needs to a large checkpoint.

    Small checkpoints already have it. Resuming, verifying, and exporting do not need it.
    """
    mention_later_trainings(location)
    with opened(location) as directory:
        step = steps_in(directory, location, step)[0]
        try:
            with progress(f"Completing step {step}", "{} parts".format) as on_progress:
                directory.complete(step, on_progress)
        except Damaged as error:
            raise Damaged(f"step {step} is damaged: {error}; choose another with --step") from None
        except OSError as error:
            raise CheckpointError(f"cannot complete step {step} in {location!r}: {error}") from None
        click.echo(f"{printable(str(directory.path / directory.place_of(step)))} is ready for dcp.load")


def _with_later_trainings(reports: list[dict[str, Any]]) -> dict[str, Any]:
    first, *later = reports
    return first | {"later_trainings": later} if later else first


def _row(summary: Summary) -> tuple[str, ...]:
    if summary.time is None or summary.bytes is None:
        return str(summary.step), "-", "-", f"unreadable: {summary.error}"
    when = f"{datetime.fromtimestamp(summary.time).astimezone():%Y-%m-%d %H:%M:%S %Z}"
    status = {True: "job finished", False: "job not finished", None: "unknown"}[summary.finished]
    if summary.milestone:
        status += "; milestone"
    if summary.non_finite:
        status += "; the model has NaN or infinite values"
    if summary.lacks_dcp_metadata:
        status += "; dcp.load needs `procguard checkpoints complete`"
    return str(summary.step), when, format_bytes(summary.bytes), status
