"""The restart points of the table, and the comparison of a cell with plain PyTorch."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import closing
from enum import Enum
from functools import partial
from threading import Event
from typing import NamedTuple
from unittest.mock import patch

import pytest

from procguard.snapshots import keeper
from tests.adapters.table.runs import TIMEOUT, Record, Run
from tests.adapters.table.task import STEPS, STEPS_PER_EPOCH, Recipe, reference
from tests.adapters.table.wrong_results import OUTLASTS_ITS_PEER, WRONG_RESULTS, KnownWrongResult

EXPLICIT_FORM = re.compile(r"loader\.epochs\(|manager\.steps\(")
EARLY, BOUNDARY, MIDDLE = 2, 2 * STEPS_PER_EPOCH, 2 * STEPS_PER_EPOCH + 1
"""Step counts: in the first epoch, after the second epoch, and in the third epoch."""
OUTLASTING_WAIT_S = 15


class Promise(Enum):
    EXPLICIT = "right, and no run warns about the loop"
    RIGHT = "right, with or without a warning"
    RIGHT_WHILE_UNFINISHED = "right, or as in WRONG_RESULTS if the job had finished"
    """For a loop that asks for an epoch before it checks whether any is left."""
    AMBIGUOUS = "right, or as in WRONG_RESULTS"


class Script(NamedTuple):
    name: str
    train: Callable[[Run], None]
    promise: Promise
    recipe: Recipe

    def __call__(self, run):
        self.train(run)


class Slice(NamedTuple):
    """A run, and the steps of the job that it must have trained."""

    record: Record
    start: int
    stop: int
    end: str = "finished"


def hints_in(record):
    return [text for text in record.warnings if EXPLICIT_FORM.search(text)]


def discard(at, script, directory, job):
    return [Slice(Run(fault="discard", at=at).execute(script), 0, STEPS)]


def resume(stops, script, directory, job):
    """Stop gracefully after each of ``stops`` steps, and run the script again."""
    slices, start = [], 0
    for stop in stops:
        run = Run(seed=start, fault="stop", at=stop - start, checkpoint_dir=directory)
        slices.append(Slice(run.execute(script), start, stop, "stopped"))
        start = stop
    return [*slices, Slice(Run(seed=1, checkpoint_dir=directory).execute(script), start, STEPS)]


def rerun(script, directory, job):
    first, second = (Run(seed=seed, checkpoint_dir=directory).execute(script) for seed in (0, 1))
    return [Slice(first, 0, STEPS), Slice(second, STEPS, STEPS)]


def snapshot(at, script, directory, job):
    """Crash in the step after ``at``, and resume from the launcher's snapshot."""
    options = {"checkpoint_dir": directory, "snapshot_every": 1}
    with closing(keeper.SnapshotKeeper()) as node, patch.dict(os.environ, node.environment):
        first = Run(fault="crash", at=at, **options).execute(script)
        second = Run(seed=1, **options).execute(script)
    # The crash may come before the newest snapshot is complete.
    start = at - 1 if len(second.steps) == STEPS - at + 1 else at
    return [Slice(first, 0, at, "crashed"), Slice(second, start, STEPS)]


def heal(at, script, directory, job, wait_s=None):
    """Crash one of two replicas in the step after ``at``, and restart it while the other one waits."""
    with closing(job()) as replicas:
        start = partial(replicas.start, script, replicas=2, min_replica_size=2)
        moment = {"at": at, "peer_file": str(directory.with_name("survivor-has-updated"))}
        survivor, crashed = start(0, **moment), start(1, fault="crash", **moment)()
        restarted = start(1, seed=1, wait_s=wait_s)()
        slices = [Slice(crashed, 0, at, "crashed"), Slice(restarted, at, STEPS)]
        # If the restarted replica went wrong, the survivor would wait until its timeout.
        return slices if difference(slices, script.recipe) else [*slices, Slice(survivor(), 0, STEPS)]


def join(caught_up_at, joins_at, script, directory, job):
    """A second replica catches up with a running job, which advances during that replica's rehearsal.

    The first replica repeats those two steps until the second one is there. The batch size must be fixed.
    """
    is_running, has_caught_up, may_join = Event(), Event(), Event()

    def first_may_step(run):
        if len(run.record.steps) == caught_up_at:
            is_running.set()
            return has_caught_up.is_set()
        if len(run.record.steps) == joins_at:
            may_join.set()
            return len(run.find_manager().members()) == 2
        return True

    def second_may_step(run):
        has_caught_up.set()
        return may_join.wait(TIMEOUT.total_seconds())

    with closing(job()) as replicas:
        first = replicas.start(script, 0, replicas=2, may_step=first_may_step)
        assert is_running.wait(TIMEOUT.total_seconds())
        second = replicas.start(script, 1, replicas=2, seed=1, may_step=second_may_step)()
        assert second.end == "finished", second.end
        return [Slice(first(), 0, STEPS), Slice(second, joins_at, STEPS)]


JOINS = {
    "join_in_same_epoch": partial(join, BOUNDARY, MIDDLE),
    "join_in_later_epoch": partial(join, STEPS_PER_EPOCH + 1, MIDDLE),
}
RESTARTS = {
    "discard_last_step_of_epoch": partial(discard, BOUNDARY - 1),
    "resume_in_first_epoch": partial(resume, [EARLY]),
    "resume_mid_epoch": partial(resume, [MIDDLE]),
    "resume_at_boundary": partial(resume, [BOUNDARY]),
    "resume_twice": partial(resume, [STEPS_PER_EPOCH + 1, STEPS - 1]),
    "rerun_finished_job": rerun,
    "snapshot_at_boundary": partial(snapshot, BOUNDARY),
    "heal_mid_epoch": partial(heal, MIDDLE),
    "heal_at_boundary": partial(heal, BOUNDARY),
    "heal_in_last_step": partial(heal, STEPS - 1),
}


MAIN_RESTARTS = (
    *("discard_last_step_of_epoch", "resume_mid_epoch", "resume_at_boundary"),
    *("heal_mid_epoch", "heal_at_boundary"),
)
RESUMES = ("resume_in_first_epoch", "resume_mid_epoch", "resume_at_boundary")


def cells(scripts, restarts):
    return [cell(script, restart) for script in scripts for restart in restarts]


def cell(script, restart):
    marks = []
    if wrong := WRONG_RESULTS.get(script.name, {}).get(restart):
        reason = f"ProcGuard cannot tell what this loop means: {wrong}"
        marks.append(pytest.mark.xfail(reason=reason, raises=KnownWrongResult, strict=True))
    return pytest.param(script, restart, id=f"{script.name}-{restart}", marks=marks)


def difference(slices, recipe):
    """Return how the runs differ from plain PyTorch, or None."""
    steps, weights = reference(recipe)
    for number, (record, start, stop, end) in enumerate(slices, 1):
        if record.end != end:
            return f"run {number} should have {end}, but after {len(record.steps)} steps: {record.end}"
        if len(record.steps) != stop - start:
            return f"run {number} trained {len(record.steps)} steps instead of {stop - start}"
        if record.steps != steps[start:stop]:
            return f"run {number} trained on {record.steps} instead of {steps[start:stop]}"
        if end == "finished" and record.weights != pytest.approx(weights, abs=1e-5):
            return f"run {number} trained on the right samples, but its weights differ"
    return None


def check(script, restart, directory, job):
    """Run one cell. ``job()`` returns the ``Threads`` or ``Processes`` for a job with several replicas."""
    expected = WRONG_RESULTS.get(script.name, {}).get(restart)
    options = {"wait_s": OUTLASTING_WAIT_S} if expected == OUTLASTS_ITS_PEER else {}
    slices = (RESTARTS | JOINS)[restart](script, directory / "checkpoints", job, **options)
    problem = difference(slices, script.recipe)
    hints = [hints_in(each.record) for each in slices]
    if not (re.search(expected, problem or "") if expected else problem is None):
        pytest.fail(
            f"{problem or 'right'}\nExpected: {expected or 'right'}\nWarnings: {hints}", pytrace=False
        )
    assert len(set(hints[0])) == len(hints[0]), f"the first run repeated a warning: {hints[0]}"
    if expected:
        is_past_end = script.promise is Promise.RIGHT_WHILE_UNFINISHED and restart == "rerun_finished_job"
        assert script.promise is Promise.AMBIGUOUS or is_past_end
        assert hints[0], "the first run did not warn"
        assert difference(slices[:1], script.recipe) is None
        raise KnownWrongResult(problem)
    if script.promise is Promise.EXPLICIT:
        assert not any(hints)
        assert restart != "rerun_finished_job" or not slices[0].record.warnings
