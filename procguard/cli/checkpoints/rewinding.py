"""``procguard checkpoints rewind``: makes the next launch continue from an earlier checkpoint.

A script can run several *trainings* in turn, each with its own directory. Workers *claim* a directory while
they use it. This command claims them all, so that no job starts while it renames the newer checkpoints.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from uuid import uuid4

import click

from procguard.cli.checkpoints.common import directory_argument, opened, problem_of, steps_in
from procguard.cli.job_directory import CLOCK_SKEW_S_MAX, POLL_S, STALE_S, JobDirectory
from procguard.errors import CheckpointError, UsageError
from procguard.report import store
from procguard.snapshots.directory import CheckpointDirectory, rewinding
from procguard.snapshots.format import Job
from procguard.snapshots.handover import markers
from procguard.snapshots.owners import claim
from procguard.snapshots.storage.locations import Location, locate, storage_at
from procguard.snapshots.trainings.files import directory_of, job_of, training_numbers
from procguard.system.text import join_names, printable


@click.command()
@directory_argument
@click.option("--step", type=click.IntRange(0), required=True, help="The checkpoint to continue from.")
def rewind(location: str, step: int) -> None:
    """Make the next launch continue from an earlier checkpoint.

    Stop the job first. Newer checkpoints, and those of the script's later trainings, are renamed to
    *.rewound-*. Nothing is deleted. If this command is interrupted, run it again.
    """
    with opened(location) as directory:
        if directory.path != locate(location):
            raise UsageError(f"{location!r} is a single checkpoint; pass {str(directory.path)!r}")
        steps_in(directory, location, step)
        try:
            _rewind(directory, step)
        except OSError as error:
            raise CheckpointError(
                f"cannot rewind {location!r}: {error}; fix that, and run this command again"
            ) from None
    click.echo(f"The next launch continues from step {step}.")


def _rewind(directory: CheckpointDirectory, step: int) -> None:
    job, own_number = job_of(directory.path)
    trainings = {number: CheckpointDirectory(directory_of(job, number)) for number in training_numbers(job)}
    later = [training for number, training in trainings.items() if number > own_number]
    owner = Job("procguard checkpoints rewind", (uuid4().hex,))
    # A worker that restarts must not find its directory claimed, so the launchers are checked first.
    _reject_running_launchers(job, list(trainings.values()))
    with ExitStack() as claims:
        for training in trainings.values():
            claims.enter_context(closing(claim(training.path, owner)))
        if problem := problem_of(directory, step):
            raise CheckpointError(f"step {step} is {problem}; choose another with --step")
        # Record the rewind first. After an interruption, a second run might find nothing newer.
        if directory.steps()[0] > step or any(training.steps() for training in later):
            store.mark_rewound(storage_at(job))
            rewinding.record_rewind(storage_at(job))
        label = rewinding.new_label()
        for training in reversed(later):
            _show(training, rewinding.reset_training(training, label))
        _show(directory, rewinding.rewind_training(directory, step, label))


def _reject_running_launchers(location: Location, trainings: list[CheckpointDirectory]) -> None:
    """A launcher without workers owns no directory, but still holds snapshots that it would resume or save.

    Only its next write tells it from a launcher that was killed.
    """
    job = JobDirectory(str(location))
    is_recent = job.record is not None and time.time() - job.record.updated_at < CLOCK_SKEW_S_MAX
    # The signs of a launcher are the lighthouse's lease, an unfinished report, and handover markers.
    if not (job.held_lease or (job.is_unfinished and is_recent) or any(map(markers, trainings))):
        return

    def writes() -> object:
        job.refresh()
        return (
            job.record,
            job.lease,
            [(markers(training), training.staging_versions()) for training in trainings],
        )

    before = writes()
    deadline = time.monotonic() + STALE_S
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        if writes() != before:
            raise UsageError(
                f"a job is running in {job.name!r}; stop it first, with SIGTERM or with "
                f"`procguard drain --whole-job --checkpoint-dir {job.name}`"
            )


def _show(training: CheckpointDirectory, steps: list[int]) -> None:
    if steps:
        noun = "step" if len(steps) == 1 else "steps"
        click.echo(f"Set aside {noun} {join_names([*map(str, steps)])} in {printable(str(training.path))}.")
