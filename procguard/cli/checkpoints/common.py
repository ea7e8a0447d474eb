"""The arguments, errors and progress display that the checkpoint commands share.

A script can run several *trainings* in turn. The first saves in the job's directory, and each later one in a
subdirectory ``training-N``.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import click

from procguard.errors import CheckpointError, ProcGuardError, UsageError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Damaged
from procguard.snapshots.inspection import OnProgress, StoredCheckpoint, checkpoints_at
from procguard.snapshots.storage.locations import locate
from procguard.snapshots.trainings.files import directory_of, training_numbers
from procguard.system.files import is_dir
from procguard.system.text import format_bytes, join_names, printable

TERMINAL_PROGRESS_S = 0.5
LOG_PROGRESS_S = 5.0

directory_argument = click.argument("location", metavar="DIR")
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")


def trainings_in(location: str) -> dict[int, str]:
    """Return the directory of each training, by its number."""
    with opened(location):
        job = locate(location)
        return {number: str(directory_of(job, number)) for number in training_numbers(job)} | {1: location}


def mention_later_trainings(location: str) -> None:
    places = list(trainings_in(location).values())
    if len(places) > 1:
        click.echo(
            f"Warning: this job has {len(places)} trainings, and this is the first. For the last, pass "
            f"{printable(places[-1])}. `procguard checkpoints list` shows all of them.",
            err=True,
        )


@contextmanager
def opened(text: str) -> Iterator[CheckpointDirectory]:
    """Errors can quote the checkpoint's content, so their control characters are escaped."""
    location = locate(text)
    try:
        if isinstance(location, Path) and not is_dir(location):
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


def steps_in(directory: CheckpointDirectory, location: str, wanted: int | None) -> list[int]:
    if not (steps := directory.steps()):
        raise CheckpointError(f"{location!r} has no checkpoints; pass the job's checkpoint_dir")
    if wanted is not None and wanted not in steps:
        choices = join_names([str(step) for step in steps])
        raise UsageError(
            f"{location!r} has no checkpoint of step {wanted}; pass --step with one of {choices}"
        )
    return steps if wanted is None else [wanted]


def problem_of(directory: CheckpointDirectory, step: int) -> str | None:
    try:
        with (
            closing(StoredCheckpoint(directory, step)) as stored,
            progress(f"Verifying step {step}") as show,
        ):
            stored.verify(show)
    except (ProcGuardError, OSError) as error:
        return f"{'damaged' if isinstance(error, Damaged) else 'unreadable'}: {error}"
    return None


def print_json(**fields: object) -> None:
    click.echo(json.dumps(fields, indent=2))


@contextmanager
def progress(label: str, describe: Callable[[int], str] = format_bytes) -> Iterator[OnProgress]:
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
