"""Combines the records of a job's launches into its report, which is also the JSON output. Does no I/O.

A *launch* is one run of ``procguard-run``. Its record has the losses within it. This module adds the losses
between two launches, which are the downtime and the repeated steps, and groups all incidents by cause.

Suppose that steps take 1 s, a launch is killed at step 100, and the next one commits its first step 60 s
later. Those 60 s join the *observed* time, of which the goodput is the *productive* share:

- If it has resumed from step 90, then 59 s are lost as "restart", and ten productive seconds as "repeated".
- If it has resumed from step 102, the killed launch had trained beyond its last record. Only 57 s are lost.

An incident's ``lost_s`` is its whole pause, and ``share_s`` its part if several overlap. ``back_s`` is
the time until its recovery. A *departure* is a graceful exit, and a *rewind* is the user's return to an
earlier checkpoint between two launches.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from procguard.report.accounting import closed
from procguard.report.facts import CHECKPOINTS_MAX, Mode, Saved
from procguard.report.record import (
    CATEGORIES,
    INCIDENTS_MAX,
    SPANS_MAX,
    VERSION,
    Incident,
    Kind,
    LaunchRecord,
    Outcome,
    Span,
    goodput,
)
from procguard.system.text import printable

RESUMED_WITHIN_S = 3600.0
"""The time between two launches is lost only if the job resumed within this time."""
DEPARTURE_COST_S_MIN = 1.0
"""A graceful departure is listed as a root cause if it cost at least this much."""
_ENDINGS: dict[Outcome | None, tuple[Kind, str]] = {
    None: ("failure", "all launchers were killed or lost"),
    "failed": ("failure", "the launch failed"),
    "stopped": ("departure", "stopped on request"),
}
_DETAILS = re.compile(r"(?<![0-9.])[0-9.]+ (ms|s|min)\b|\bstep [0-9]+| \(stacks: .*|, stacks: .*")
"""Durations, steps and paths of logs, as in "no progress for [31.5 s] at [step 7]"."""
_RANKS = re.compile(r"^ranks? [0-9, -]*[0-9]( on \S+| \(\S+\))? | \(rank [0-9]+\)$|(?<= \()rank [0-9]+: ")
"""The rank and host, as in "[rank 3 on node-1 ]raised KeyError"."""
_NUMBER = re.compile(r"(?<!\.py:)(?<![0-9])(?:0x[0-9a-fA-F]+|[0-9]+(?:\.[0-9]+)*)")
"""Sizes, indices and addresses, but not source lines, as in "index [12] is out of range (train.py:40)"."""


class Launch(Struct, omit_defaults=True):
    began_at: float
    ended_at: float
    outcome: Outcome | None
    """None if the launch is still running or was killed."""
    first_step: int
    step: int
    history: list[tuple[float, int]] = []
    """The step over time. The JSON omits it for the record of an earlier release."""


class RootCause(Struct):
    cause: str
    line: str
    count: int = 0
    lost_s: float = 0.0
    hosts: list[str] = []


class Report(Struct):
    version: int
    directory: str
    step: int
    failures: int
    goodput: float | None
    observed_s: float
    lost_s: float
    """The time for which the whole job paused or repeated steps."""
    lost_by_category: dict[str, float]
    reduced_s: float
    """The time that the job trained without some replicas, weighted by their share.

    Together with ``lost_s``, this is all of ``observed_s`` that the goodput does not count.
    """
    steps_lost: int
    causes: list[RootCause]
    host_failures: list[tuple[str, int]]
    """Most failures first."""
    launches: list[Launch]
    incidents: list[Incident]
    spans: list[Span]
    pauses: list[tuple[float, float]]
    warnings: list[str]
    script: str = ""
    versions: dict[str, str] = {}
    mode: Mode = ""
    checkpoints: list[Saved] = []
    """The most recent ones, oldest first, including those that have been deleted since."""
    checkpoints_written: int | None = None
    """None if only earlier releases have recorded the job."""


def mode_of(records: Sequence[LaunchRecord]) -> Mode:
    """Return ``replicas`` if any launch had them. Earlier releases show that only by naming a replica."""
    for record in records:
        names = [*record.members, *(incident.replica for incident in record.incidents)]
        if record.facts.mode == "replicas" or record.replicas > 1 or any(names):
            return "replicas"
    return "one_world"


def losses(report: Report) -> dict[str, float]:
    """Return the seconds of everything that lowers the goodput, by label."""
    paused = {CATEGORIES[key]: seconds for key, seconds in report.lost_by_category.items()}
    if report.mode == "one_world":
        paused[CATEGORIES["restart"]] += paused.pop(CATEGORIES["healing"])
        return paused
    return paused | {"Fewer replicas": report.reduced_s}


class _Totals:
    """The sums over a job's launches, to which the methods add the losses between two of them."""

    def __init__(self, records: Sequence[LaunchRecord]) -> None:
        self.lost = {name: sum(record.lost_s.get(name, 0.0) for record in records) for name in CATEGORIES}
        self.productive_s: float = sum(record.productive_s for record in records)
        self.observed_s: float = sum(record.observed_s for record in records)
        self.steps_lost: int = sum(record.steps_lost for record in records)

    @property
    def lost_s(self) -> float:
        return sum(self.lost.values())

    def add_relaunch(self, before: LaunchRecord, after: LaunchRecord, ending_keys: set[str]) -> None:
        """Add the loss between two launches, and charge it to the incidents that ended the first."""
        steps_back = 0 if after.first_step is None else before.step - after.first_step
        repeated_steps = max(0, steps_back)
        unrecorded_steps = max(0, -steps_back)
        if before.is_rewound and repeated_steps:  # the user's choice is an incident of its own
            rewind = _rewind_incident(before, after, repeated_steps)
            before.incidents.append(rewind)
            self._add_repeats(repeated_steps, rewind.lost_s)
            repeated_steps = 0
        if before.outcome == "finished":  # training a finished job further is not a recovery
            return
        earlier_s = self.lost_s
        last_commit_at = before.accounted_at or 0.0
        gap_s = (after.first_commit_at or 0.0) - last_commit_at
        if 0 < gap_s < RESUMED_WITHIN_S:
            # The gap ends with the next launch's first commit, so it includes one useful step.
            useful_s = min(gap_s, after.step_s + unrecorded_steps * before.step_s)
            self.lost["restart"] += gap_s - useful_s
            self.observed_s += gap_s
            self.productive_s += useful_s
        if repeated_steps:
            self._add_repeats(repeated_steps, min(repeated_steps * before.step_s, before.productive_s))
        _charge_relaunch(before, after, ending_keys, self.lost_s - earlier_s, repeated_steps)

    def add_failed_launch(self, record: LaunchRecord) -> None:
        """Count all of a relaunch that has failed without a step as lost, and charge its incidents."""
        lost_s = max(0.0, record.updated_at - record.began_at)
        self.lost["restart"] += lost_s
        self.observed_s += lost_s
        share_s = lost_s / max(1, len(record.incidents))
        record.incidents = [
            replace(incident, lost_s=lost_s, share_s=share_s) for incident in record.incidents
        ]

    def _add_repeats(self, steps: int, seconds: float) -> None:
        self.steps_lost += steps
        self.lost["repeated"] += seconds
        self.productive_s -= seconds


def build_report(directory: str, stored: Sequence[LaunchRecord | None]) -> Report:
    """Return the report of a job, given the records of its launches.

    ``stored`` is in order, has None for each unreadable launch, and has at least one record.
    """
    records = [closed(record, record.outcome, record.updated_at) for record in stored if record is not None]
    totals = _Totals(records)
    trained = [record for record in records if record.first_commit_at is not None]
    # The incidents from which each launch had not recovered. ``closed`` has removed that pause from its copy.
    last_keys = {record.began_at: record.pause.keys for record in stored if record and record.pause}
    for before, after in pairwise(trained):
        totals.add_relaunch(before, after, last_keys.get(before.began_at, set()))
    for record in _uncounted_failed_launches(records):
        totals.add_failed_launch(record)
    if trained:
        totals.steps_lost += _charge_unsaved_steps(trained[-1])
    incidents = [
        listed for record in records for listed in record.all_incidents if _is_listed(listed, record)
    ]
    del incidents[:-INCIDENTS_MAX]
    failures = sum(record.failures for record in records)
    hosts: Counter[str] = Counter()
    for record in records:
        hosts.update(record.host_failures)
    warnings = list(_warnings(records))
    if unreadable := len(stored) - len(records):
        warnings.append(f"Launches that are omitted as damaged or from a newer release: {unreadable}.")
    if unlisted := failures - sum(incident.kind == "failure" for incident in incidents):
        warnings.append(f"Earlier failures that are counted but not listed: {unlisted}.")
    if mode_of(records) == "replicas" and not totals.lost["stragglers"]:  # only one world measures them
        del totals.lost["stragglers"]
    facts = (trained or records)[-1].facts
    written = [record.facts.checkpoints_written for record in records if record.facts.mode]
    return Report(
        version=VERSION,
        directory=directory,
        step=(trained or records)[-1].step,
        failures=failures,
        goodput=goodput(totals.productive_s, totals.observed_s),
        observed_s=totals.observed_s,
        lost_s=totals.lost_s,
        lost_by_category=totals.lost,
        reduced_s=max(0.0, totals.observed_s - totals.productive_s - totals.lost_s),
        steps_lost=totals.steps_lost,
        causes=_causes(incidents),
        host_failures=hosts.most_common(),
        launches=list(_launches(records)),
        incidents=incidents,
        spans=[span for record in records for span in record.spans][-SPANS_MAX:],
        pauses=[pause for record in records for pause in record.pauses][-SPANS_MAX:],
        warnings=warnings,
        script=facts.script,
        versions=facts.versions,
        mode=mode_of(records),
        checkpoints=[saved for record in records for saved in record.facts.checkpoints][-CHECKPOINTS_MAX:],
        checkpoints_written=sum(written) if written else None,
    )


def _uncounted_failed_launches(records: Sequence[LaunchRecord]) -> Iterator[LaunchRecord]:
    """Yield the relaunches with failures and no step, unless they are part of a gap that counts as lost."""
    before: LaunchRecord | None = None
    failed: list[LaunchRecord] = []
    for record in records:
        if record.first_commit_at is not None:
            if before is not None:
                gap_s = record.first_commit_at - (before.accounted_at or 0.0)
                if before.outcome == "finished" or gap_s >= RESUMED_WITHIN_S:
                    yield from failed
            before = record
            failed = []
        elif before is not None and record.failures and record.outcome != "finished":
            failed.append(record)
    yield from failed


def _warnings(records: Sequence[LaunchRecord]) -> Iterator[str]:
    for number, record in enumerate(records, 1):
        prefix = f"Launch {number}: " if len(records) > 1 else ""
        if record.start_error:
            yield f"{prefix}No workers were started: {printable(record.start_error)}"
        yield from (prefix + printable(text) for text in record.warnings.values())


def _is_listed(incident: Incident, launch: LaunchRecord) -> bool:
    """Return False for a stall that a failure has superseded, and for a node that left a finished job."""
    is_after_end = launch.outcome == "finished" and incident.step == launch.step and incident.back_s is None
    return not (incident.is_superseded or (incident.kind == "departure" and is_after_end))


def _launches(records: Sequence[LaunchRecord]) -> Iterator[Launch]:
    step = 0
    for record in records:
        # A launch that never trained has left the job where it was.
        if record.first_step is None:
            first = step
            step = record.step or step
        else:
            first = record.first_step
            step = record.step
        yield Launch(record.began_at, record.updated_at, record.training_outcome, first, step, record.history)


def _charge_unsaved_steps(last: LaunchRecord) -> int:
    """Count the steps beyond a failed job's checkpoint. Their time is lost once a relaunch repeats them."""
    if last.outcome != "failed" or last.facts.checkpoint is None:
        return 0
    steps = last.facts.steps_at_risk(last.step)
    if last.incidents and (ending := last.incidents[-1]).back_s is None:
        last.incidents[-1] = replace(ending, steps_lost=ending.steps_lost + steps)
    return steps


def _rewind_incident(before: LaunchRecord, after: LaunchRecord, steps: int) -> Incident:
    """Describe the steps that a rewind has abandoned, which may span several launches."""
    lost_s = min(steps * (before.step_s or after.step_s), before.earlier_launches_s + before.productive_s)
    return Incident(
        f"{before.feeds[-1]}/rewind",
        "departure",
        before.updated_at,
        before.step,
        replica="",
        hosts=(),
        cause=f"rewound to step {after.first_step}",
        back_s=max(0.0, (after.first_commit_at or 0.0) - before.updated_at),
        back_step=before.step - steps + 1,
        steps_lost=steps,
        lost_s=lost_s,
        share_s=lost_s,
    )


def _charge_relaunch(
    before: LaunchRecord, after: LaunchRecord, keys: set[str], lost_s: float, steps: int
) -> None:
    """Charge the loss between two launches to the incidents that ended the first, which are in ``keys``."""
    ending = [
        index
        for index, incident in enumerate(before.incidents)
        if incident.key in keys and not incident.is_superseded
    ]
    if not ending:  # the launch has recorded no reason, so derive one from its outcome
        kind, cause = _ENDINGS[before.outcome]
        if kind == "failure":
            before.failures += 1
        ending = [len(before.incidents)]
        at = before.accounted_at or before.updated_at
        key = f"{before.feeds[-1]}/end"  # the name of a feed of events is unique to its launch
        before.incidents.append(Incident(key, kind, at, before.step, replica="", hosts=(), cause=cause))
    for index in ending:
        charged = before.incidents[index]
        before.incidents[index] = replace(
            charged,
            back_s=max(0.0, (after.first_commit_at or 0.0) - charged.at),
            back_step=None if after.first_step is None else after.first_step + 1,
            lost_s=charged.lost_s + lost_s,
            share_s=charged.share_s + lost_s / len(ending),
            steps_lost=charged.steps_lost + steps,
        )


def _causes(incidents: Sequence[Incident]) -> list[RootCause]:
    """Group the incidents by cause, the most expensive first. A stall that ended in a failure counts once."""
    causes: dict[tuple[str, str], RootCause] = {}
    texts: dict[tuple[str, str], list[str]] = {}
    for incident in filter(_counts_as_cause, incidents):
        text = incident.root_cause or incident.cause
        key = _group_key(text, incident.line)
        cause = causes.setdefault(key, RootCause(text, incident.line))
        texts.setdefault(key, []).append(text)
        cause.count += 1
        cause.lost_s += incident.share_s
        cause.hosts = sorted({*cause.hosts, *incident.hosts})
    for key, cause in causes.items():
        cause.cause = _common_text(texts[key])
    return sorted(causes.values(), key=lambda cause: -cause.lost_s)


def _counts_as_cause(incident: Incident) -> bool:
    if incident.kind == "departure":
        return incident.share_s >= DEPARTURE_COST_S_MIN
    return incident.kind != "stall" or bool(incident.share_s)


def _group_key(text: str, line: str) -> tuple[str, str]:
    """Return a cause without what varies between its occurrences, and its source line unless it has that."""
    pattern = _NUMBER.sub("0", _RANKS.sub("", _DETAILS.sub("", text)))
    place, _, _ = line.partition(" ")
    return pattern, "" if f"({place})" in text else line


def _common_text(texts: Sequence[str]) -> str:
    """Return the first of a group's causes, without a rank that varies, and with N for a number that does.

    "rank 0 raised KeyError: 12" and "rank 3 raised KeyError: 40" become "raised KeyError: N".
    """
    ranks = {tuple(found[0] for found in _RANKS.finditer(_DETAILS.sub("", text))) for text in texts}
    if len(ranks) > 1:
        texts = [_RANKS.sub("", text) for text in texts]
    if len({_DETAILS.sub("", text) for text in texts}) == 1:
        return texts[0]
    # The nth column has the nth number of every text.
    columns = zip(*map(_NUMBER.findall, texts), strict=False)
    return _NUMBER.sub(lambda found: found[0] if len(set(next(columns, ()))) == 1 else "N", texts[0])
