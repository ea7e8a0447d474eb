"""Compares a finished run with ProcGuard's guarantees. Pure. Each check yields its violations."""

from __future__ import annotations

import bisect
import itertools
import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from stress.nemesis.plan import Feature, Limitation, Plan
from stress.nemesis.record import Episode, Event, Kind, Record

TOLERANCE = 1e-8
STOPPED = 143
REPEATED_MAX = 2
"""The maximum number of steps that a job may lose if it takes a snapshot in every step."""
REPEATED_BY_DEFAULT_MAX = 20
"""That maximum with default settings, with which the cost of a snapshot or a mirror decides its interval."""
_COUNT = re.compile(r"(?<![\w:.,-])(?<!replica )\d+(?:,\d{3})*(?![\w-]|[:.]\d)", re.IGNORECASE)
"""A number that is not part of a timestamp, an address or a replica's name."""


@dataclass(frozen=True)
class Run:
    """The data of a finished run. ``reference(step)`` returns the expected flattened weights."""

    plan: Plan
    record: Record
    journal: Sequence[Event]
    console: bytes
    reference: Callable[[int], Sequence[float]]
    corrupted_reference: Callable[[int], Sequence[float]] | None = None
    """A reference that repeats the falsified gradients, if any were committed."""

    def events(self, *kinds: Kind) -> list[Event]:
        """Return the events of these kinds, oldest first."""
        return sorted((event for event in self.journal if event.kind in kinds), key=lambda event: event.time)

    def closing_events(self, *kinds: Kind) -> list[Event]:
        """Return the events of the last episode. Earlier steps may have been rolled back."""
        return [event for event in self.events(*kinds) if event.time >= self.record.episodes[-1].began]

    def episode_at(self, time: float) -> Episode:
        """Return the episode that was current at ``time``."""
        return [episode for episode in self.record.episodes if episode.began <= time][-1]


def violations(run: Run) -> list[str]:
    """Return all violations in the run."""
    checks = (check_weights, check_rollbacks, check_last_copy, check_stalls, check_result, check_exits)
    return [*(problem for check in checks for problem in check(run)), *run.record.problems]


def unexpected(found: list[str], limitation: Limitation | None) -> list[str]:
    """Return the violations that a known limitation does not explain. Its absence is one."""
    if limitation is None:
        return found
    if not any(limitation.symptom in each for each in found):
        return [*found, f"the expected failure did not occur; remove it from the schedule: {limitation.name}"]
    return [each for each in found if limitation.symptom not in each]


def check_weights(run: Run) -> Iterator[str]:
    """Every rank's weights equal the reference after every commit, and at the end."""
    began, ended = _nan_period(run)
    events = [
        each for each in run.events("commit", "final") if not (began < each.time < ended and _has_nan(each))
    ]
    # After a rollback, the corrupted step can have the number of an earlier, correct one.
    corrupted_at = min((event.began for event in events if event.corrupted), default=math.inf)
    before, after = run.reference, run.corrupted_reference or run.reference
    is_exact = Feature.ONE_WORLD in run.plan.features
    tolerance, source = (0.0, "torchrun's") if is_exact else (TOLERANCE, "plain PyTorch")
    wrong = [
        event
        for event in events
        if not _matches(event, (before if event.time < corrupted_at else after)(event.step), tolerance)
    ]
    if wrong:
        first = wrong[0]
        yield (
            f"{run.episode_at(first.time).fault}: the weights of replica {first.replica}, rank {first.rank} "
            f"differ from {source} at step {first.step} ({len(wrong)} mismatches in all)"
        )


def _nan_period(run: Run) -> tuple[float, float]:
    """Return when one world got an injected NaN and when it restarted, or an empty period."""
    if Feature.ONE_WORLD not in run.plan.features or not any("nan-" in each for each in run.plan.faults):
        return 0.0, 0.0
    began = min((event.time for event in run.events("obeyed")), default=math.inf)
    return began, min((event.time for event in run.events("start") if event.time > began), default=began)


def _has_nan(event: Event) -> bool:
    return any(None in piece for _, piece in event.weights)


def _matches(event: Event, expected: Sequence[float], tolerance: float) -> bool:
    values = [(start + index, value) for start, piece in event.weights for index, value in enumerate(piece)]
    return bool(values and expected) and all(
        value is not None and abs(value - expected[index]) <= tolerance for index, value in values
    )


def rollbacks(run: Run) -> Iterator[tuple[Event, int]]:
    """Yield each commit that repeats a completed step, together with the step that the job had reached.

    A step is complete once all its members have committed it. If only some have, the step before it is
    complete. A suspended rank can log a commit much later, so a commit is compared only with those that were
    logged before its step began.
    """
    times, reached = [-math.inf], [0]
    committers: dict[int, set[int]] = {}
    for commit in run.events("commit"):
        if commit.step <= reached[max(0, bisect.bisect_left(times, commit.began) - 1)]:
            yield commit, reached[-1]
            times, reached, committers = [-math.inf], [commit.step - 1], {}
        committers.setdefault(commit.step, set()).add(commit.replica)
        is_complete = len(committers[commit.step]) >= commit.members
        times.append(commit.time)
        reached.append(max(reached[-1], commit.step if is_complete else commit.step - 1))


def check_rollbacks(run: Run) -> Iterator[str]:
    """A rollback requires that all replicas were killed, must stop at a checkpoint, and must be reported."""
    for commit, reached in rollbacks(run):
        episode, resumed = run.episode_at(commit.time), commit.step - 1
        what = f"{episode.fault}: the job went back from step {reached} to step {resumed}"
        saved = [event.step for event in run.events("checkpoint") if event.time < episode.began]
        if not episode.destroys_state:
            yield f"{what}, although the fault spared replicas {sorted(episode.holders - episode.killed)}"
        elif Feature.ONE_WORLD in run.plan.features:
            if reached - resumed > REPEATED_BY_DEFAULT_MAX:
                yield f"{what}, instead of resuming from a recent snapshot"
        elif Feature.BUILT_IN in run.plan.features:
            if reached - resumed > REPEATED_MAX:
                yield f"{what}, although it takes a snapshot in every step"
        elif resumed < max(saved, default=0):
            yield f"{what}, although step {max(saved)} was saved"
        elif not episode.relaunched and not _reports_loss(run, episode, reached - resumed):
            yield f"{what}, and the console does not report {reached - resumed} lost steps"


def _reports_loss(run: Run, episode: Episode, steps: int) -> bool:
    """Return whether the console reports this many lost steps, give or take the step in progress."""
    lines = run.console[episode.console_offset :].decode(errors="replace").splitlines()
    own = (line for line in lines if re.search(r"\blost\b", line, re.I) and not line.startswith("#####"))
    counts = (int(count.replace(",", "")) for line in own for count in _COUNT.findall(line))
    return any(count and abs(count - steps) <= 1 for count in counts)


def check_last_copy(run: Run) -> Iterator[str]:
    """Of the replicas that a fault spared, at least one is not restarted, even if there is a checkpoint."""
    starts = run.events("start")
    for episode in run.record.episodes:
        earlier = {event.replica for event in starts if event.time < episode.began}
        during = (event for event in starts if episode.began <= event.time <= (episode.ended or math.inf))
        spared, restarted = episode.holders - episode.killed, earlier & {event.replica for event in during}
        if spared and spared <= restarted and not episode.relaunched:
            yield f"{episode.fault}: replicas {sorted(spared)} held the last state and were all restarted"


def check_stalls(run: Run) -> Iterator[str]:
    """The job keeps committing, except while a fault makes that impossible."""
    for before, after in itertools.pairwise(event.time for event in run.events("commit")):
        excused = sum(max(0.0, min(after, end) - max(before, start)) for start, end in run.record.pauses)
        if (stall := after - before - excused) > run.plan.settings.max_stall_s:
            yield f"{run.episode_at(after).fault}: no step was committed for {stall:.0f} s"


def finished_at(run: Run) -> float | None:
    """Return when the first replica held the final model on all its ranks, if one did."""
    ranks: dict[int, set[int]] = {}
    for event in run.events("final"):
        if event.step == run.record.last_step:
            ranks.setdefault(event.replica, set()).add(event.rank)
            if len(ranks[event.replica]) == (event.world_size or run.plan.layout.ranks):
                return event.time
    return None


def check_result(run: Run) -> Iterator[str]:
    """The job ends at its last step, and no older checkpoint replaces a newer one."""
    last = run.record.last_step
    if last is not None:
        if finished_at(run) is None:
            yield f"end: no replica finished at step {last}"
        if beyond := [event.step for event in run.closing_events("commit", "final") if event.step > last]:
            yield f"end: the job trained to step {max(beyond)} instead of {last}"
    saved = [event.step for event in run.events("checkpoint")]
    if saved and saved[-1] < max(saved):
        yield f"end: the checkpoint of step {saved[-1]} replaced that of step {max(saved)}"


def check_exits(run: Run) -> Iterator[str]:
    """``procguard-run`` exits with 0 after training, with 143 after a stop, and never earlier."""
    last = (event.time for event in run.closing_events("commit") if event.step == run.record.last_step)
    trained_at = min(last, default=math.inf)
    for each in run.record.exits:
        what = f"{run.episode_at(each.time).fault}: node {each.node} exited with {each.code}"
        if each.cause == "killed":
            continue
        if each.cause == "stopped":
            if each.code != STOPPED:
                yield f"{what} instead of {STOPPED} after a requested stop"
        elif each.time < trained_at:
            has_only_failed = run.plan.layout.replicas_on(each.node) <= run.record.disabled
            if each.code == 0 or not has_only_failed:
                yield f"{what} before training had finished"
        elif each.code != 0:
            yield f"{what} although training had finished"
