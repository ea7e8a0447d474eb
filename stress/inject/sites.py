"""Derives from the code's structure what an error may cost, and judges a job's outcome. No I/O."""

from __future__ import annotations

from typing import NamedTuple

STEPS = 16
KILLED_AT = 10
OBSERVES = "observes"
SAVES = "saves"
TRAINS = "restores or trains"
OBSERVING_PACKAGES = (
    "report/",
    "adapters/auto/trackers/",
    "agent/status/",
    "lighthouse/incidents/",
    "adapters/torch/one_world/nan/",
)
"""Their code observes wherever it is called from, so a missing boundary shows as a wrong outcome."""


class Site(NamedTuple):
    """A function, as called behind the boundary of ``part``, in the processes that ``scope`` selects."""

    function: str
    part: str
    boundary_kind: str
    scope: str = "everywhere"

    @property
    def kind(self) -> str:
        return self.boundary_kind or (OBSERVES if self.function.startswith(OBSERVING_PACKAGES) else TRAINS)


class Step(NamedTuple):
    worker: int
    attempt: int
    number: int
    weights: list[float]


class Outcome(NamedTuple):
    exit_codes: list[int] | None
    """One per launcher, or None after a timeout."""
    console: str
    steps: list[Step]
    reached: list[Site]


def problem_of(kind: str, outcome: Outcome, reference: Outcome) -> str:
    """Return what is wrong with a job that has had an error in code of this kind, or an empty string."""
    if problem := training_problem(kind, outcome, reference):
        return problem
    return (
        ""
        if "ProcGuard had an internal error" in outcome.console
        else "the error is not reported as ProcGuard's"
    )


def training_problem(kind: str, outcome: Outcome, reference: Outcome) -> str:
    expected = {step.number: step.weights for step in reference.steps}
    if any(step.weights != expected.get(step.number) for step in outcome.steps):
        return "the weights are wrong"
    if outcome.exit_codes is None:
        return "the job hangs"
    last_step = max((step.number for step in outcome.steps), default=0)
    has_failed = any(outcome.exit_codes)
    if not has_failed and last_step < STEPS:
        return "the job succeeds without its last steps"
    first_attempt = max((step.number for step in outcome.steps if not step.attempt), default=0)
    if kind == SAVES:
        # If nothing can be saved, the kill or the final checkpoint may end the job.
        has_continued = first_attempt >= KILLED_AT and last_step in (KILLED_AT, STEPS)
        return "" if has_continued else "training does not continue"
    if first_attempt >= KILLED_AT and any(step.attempt and step.number == 1 for step in outcome.steps):
        return "the job starts over"
    if kind == OBSERVES and has_failed:
        return "the job fails"
    if kind == OBSERVES and any(step.attempt > 1 for step in outcome.steps):
        return "the workers restart"
    return ""
