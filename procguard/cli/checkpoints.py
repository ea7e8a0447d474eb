"""``procguard checkpoints``: lists, verifies and exports the checkpoints in a directory or bucket."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, BinaryIO
from uuid import uuid4

import click

from procguard.errors import CheckpointError, ProcGuardError, UsageError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.export import ModelExport
from procguard.snapshots.format import Damaged
from procguard.snapshots.inspection import OnProgress, StoredCheckpoint, Summary, checkpoints_at, summarize
from procguard.snapshots.storage.locations import locate
from procguard.snapshots.trainings.files import directory_of, training_numbers
from procguard.system.text import format_bytes, join_names, printable, table

TERMINAL_PROGRESS_S = 0.5
LOG_PROGRESS_S = 5.0

_directory = click.argument("location", metavar="DIR")
_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")


@click.group()
def checkpoints() -> None:
    """List, verify, complete, and export checkpoints.

    DIR is a job's checkpoint_dir, which may be the URL of a bucket, or the directory of one checkpoint. These
    commands do not need PyTorch, and only complete writes to DIR. If a script has trained several times,
    list and verify cover all of its trainings. For the others, pass a later one as DIR/training-N.
    """


@checkpoints.command("list")
@_directory
@_json
def list_checkpoints(location: str, as_json: bool) -> None:
    """Show the step, time, and size of each checkpoint, and whether the job finished."""
    trainings = _trainings_in(location)
    listings = []
    for number, place in trainings.items():
        with _opened(place) as directory:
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
        _print_json(**_with_later_trainings(listings))


@checkpoints.command()
@_directory
@click.option("--step", type=click.IntRange(0), help="Verify only this checkpoint.")
@_json
@click.pass_context
def verify(ctx: click.Context, location: str, step: int | None, as_json: bool) -> None:
    """Check the checksums of all checkpoints, newest first.

    Exits with code 1 if one is damaged or cannot be read.
    """
    trainings = _trainings_in(location) if step is None else {1: location}
    reports: list[dict[str, Any]] = []
    for number, place in trainings.items():
        with _opened(place) as directory:
            # One of several trainings, such as a pruned trial, may have no checkpoint.
            steps = _steps(directory, place, step) if len(trainings) == 1 else directory.steps()
            results = []
            for stored_step in steps:
                error = _problem_of(directory, stored_step)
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
        _print_json(**_with_later_trainings(reports) | {"ok": is_ok})
    ctx.exit(0 if is_ok else 1)


@checkpoints.command()
@_directory
@click.option("--step", type=click.IntRange(0), help="The checkpoint to complete. Default: the newest.")
def complete(location: str, step: int | None) -> None:
    """Add the metadata that PyTorch's dcp.load needs to a large checkpoint.

    Small checkpoints already have it. Resuming, verifying, and exporting do not need it.
    """
    _mention_later_trainings(location)
    with _opened(location) as directory:
        step = _steps(directory, location, step)[0]
        try:
            with _progress(f"Completing step {step}", "{} parts".format) as on_progress:
                directory.complete(step, on_progress)
        except Damaged as error:
            raise Damaged(f"step {step} is damaged: {error}; choose another with --step") from None
        except OSError as error:
            raise CheckpointError(f"cannot complete step {step} in {location!r}: {error}") from None
        click.echo(f"{printable(str(directory.path / directory.place_of(step)))} is ready for dcp.load")


@checkpoints.command()
@_directory
@click.argument("output", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--step", type=click.IntRange(0), help="The checkpoint to export. Default: the newest.")
@click.option("--rank", type=click.IntRange(0), help="Export this rank's model, such as one pipeline stage.")
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@_json
def export(
    location: str, output: Path, *, step: int | None, rank: int | None, force: bool, as_json: bool
) -> None:
    """Write the model's weights to FILE as safetensors.

    Shards are merged, and the keys are those of the model without DDP and torch.compile.
    """
    output = output.expanduser()
    if os.path.lexists(output) and not (force and output.is_file()):
        raise UsageError(f"{str(output)!r} exists; choose another name, or pass --force to replace a file")
    if not output.parent.is_dir():
        raise UsageError(
            f"{str(output.parent)!r} is not a local directory; create it, or choose another FILE"
        )
    _mention_later_trainings(location)
    with _opened(location) as directory:
        step = _steps(directory, location, step)[0]
        try:
            with closing(StoredCheckpoint(directory, step)) as checkpoint:
                model = ModelExport(checkpoint, rank)
                with _new_file(output) as file, _progress(f"Exporting step {step}") as on_progress:
                    model.write(file, on_progress)
                    size = file.tell()
        except Damaged as error:
            raise Damaged(f"step {step} is damaged: {error}; choose another with --step") from None
        except OSError as error:
            raise CheckpointError(f"cannot export step {step} to {str(output)!r}: {error}") from None
    if skipped := sorted(model.skipped):
        names = printable(join_names(skipped))
        click.echo(f"Warning: omitted {names}: not tensors. Load the file with strict=False.", err=True)
    if output.suffix != ".safetensors":
        hint = "Load it with safetensors.torch.load_file(), not torch.load()"
        click.echo(f"Warning: {printable(output.name)} is a safetensors file. {hint}.", err=True)
    if as_json:
        _print_json(step=step, file=str(output), tensors=len(model.tensors), bytes=size, skipped=skipped)
    else:
        content = f"{len(model.tensors)} tensors, {format_bytes(size)}"
        click.echo(f"Exported step {step} to {printable(str(output))} ({content})")


def _trainings_in(location: str) -> dict[int, str]:
    """Return the directory of each training, by its number."""
    with _opened(location):
        job = locate(location)
        return {number: str(directory_of(job, number)) for number in training_numbers(job)} | {1: location}


def _with_later_trainings(reports: list[dict[str, Any]]) -> dict[str, Any]:
    first, *later = reports
    return first | {"later_trainings": later} if later else first


def _mention_later_trainings(location: str) -> None:
    places = list(_trainings_in(location).values())
    if len(places) > 1:
        click.echo(
            f"Warning: this job has {len(places)} trainings, and this is the first. For the last, pass "
            f"{printable(places[-1])}. `procguard checkpoints list` shows all of them.",
            err=True,
        )


@contextmanager
def _opened(text: str) -> Iterator[CheckpointDirectory]:
    """Errors can quote the checkpoint's content, so their control characters are escaped."""
    location = locate(text)
    try:
        if isinstance(location, Path) and not location.is_dir():
            raise UsageError(f"{text!r} is not a directory; pass the job's checkpoint_dir")
        yield checkpoints_at(location)
    except UsageError as error:
        raise UsageError(printable(str(error))) from None
    except CheckpointError as error:
        raise CheckpointError(printable(str(error))) from None
    except BrokenPipeError:
        raise  # click exits quietly
    except OSError as error:
        raise CheckpointError(printable(f"cannot read {text!r}: {error}")) from None


def _steps(directory: CheckpointDirectory, location: str, wanted: int | None) -> list[int]:
    if not (steps := directory.steps()):
        raise CheckpointError(f"{location!r} has no checkpoints; pass the job's checkpoint_dir")
    if wanted is not None and wanted not in steps:
        choices = join_names([str(step) for step in steps])
        raise UsageError(
            f"{location!r} has no checkpoint of step {wanted}; pass --step with one of {choices}"
        )
    return steps if wanted is None else [wanted]


def _problem_of(directory: CheckpointDirectory, step: int) -> str | None:
    try:
        with (
            closing(StoredCheckpoint(directory, step)) as stored,
            _progress(f"Verifying step {step}") as show,
        ):
            stored.verify(show)
    except (ProcGuardError, OSError) as error:
        return f"{'damaged' if isinstance(error, Damaged) else 'unreadable'}: {error}"
    return None


def _row(summary: Summary) -> tuple[str, ...]:
    if summary.time is None or summary.bytes is None:
        return str(summary.step), "-", "-", f"unreadable: {summary.error}"
    when = f"{datetime.fromtimestamp(summary.time).astimezone():%Y-%m-%d %H:%M:%S %Z}"
    status = {True: "job finished", False: "job not finished", None: "unknown"}[summary.finished]
    status += "; the model has NaN or infinite values" * summary.non_finite
    status += "; dcp.load needs `procguard checkpoints complete`" * summary.lacks_dcp_metadata
    return str(summary.step), when, format_bytes(summary.bytes), status


def _print_json(**fields: object) -> None:
    click.echo(json.dumps(fields, indent=2))


@contextmanager
def _new_file(path: Path) -> Iterator[BinaryIO]:
    """Create or replace a file atomically, so that a failed export leaves nothing behind."""
    temporary = path.with_name(f".procguard-{uuid4().hex[:8]}.partial")
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def _progress(label: str, describe: Callable[[int], str] = format_bytes) -> Iterator[OnProgress]:
    """Show progress on stderr: in one line on a terminal, and otherwise in a new line every few seconds."""
    is_terminal = sys.stderr is not None and sys.stderr.isatty()
    interval_s = TERMINAL_PROGRESS_S if is_terminal else LOG_PROGRESS_S
    began = shown_at = time.monotonic()

    def show(done: int, total: int) -> None:
        nonlocal shown_at
        if (now := time.monotonic()) - shown_at >= interval_s:
            shown_at = now
            line = f"{label}: {100 * done // total}% of {describe(total)}"
            click.echo(f"\r{line}" if is_terminal else line, nl=not is_terminal, err=True)

    try:
        yield show
    finally:
        if is_terminal and shown_at != began:
            click.echo("\r\x1b[K", nl=False, err=True)
