"""Decides when the standby imports, which attempts are on trial, and why a restart was slow. Does no I/O.

The *standby* is a process that imports the script's packages in advance. An attempt is *warm* if its workers
are forked from the standby, and *cold* otherwise.

A warm attempt is *on trial* until its first step. If it fails or hangs by then, the standby may be the cause,
so the job retries it with new processes. The trial also covers workers that exit later because they have
found a ``difference``. The recovery policy decides which attempts are cold.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from procguard.agent.plan import JobPlan
from procguard.agent.workers.preload_plan import Plan
from procguard.wire.recovery_messages import Decision

STANDBY_BYTES = 1 << 30
"""The spare memory that a standby needs in order to start. It is released once no memory is spare."""
BUSY_SHARE = 0.2
"""The fraction of the time for which the standby runs while it competes for a CPU."""
WAITING_SHARE_MAX = 0.15
IMPORT_S_MIN = 2.0
"""A restart with shorter imports is not worth the user's attention."""


class Duty(Enum):
    """What the standby should do."""

    IMPORT = auto()
    PAUSE = auto()
    """Keep what is loaded, and use no CPU time."""
    RELEASE = auto()
    """Free the memory until there is room again."""


class Facts(NamedTuple):
    """The state of the current attempt and of its node."""

    has_stepped: bool = False
    has_snapshot: bool = False
    may_restart: bool = True
    spare_bytes: int = STANDBY_BYTES
    """The free host memory beyond a reserve. Negative if the reserve is in use."""
    next_buffer_bytes: int = 0
    """The size of a snapshot buffer that the workers have not allocated yet, for all of them together."""
    difference: str = ""
    """How warm workers have found themselves to differ from the first attempt, before they exited."""


def uses_standby(plan: JobPlan) -> bool:
    """Return whether the job may get a standby, in which case its workers must record their imports."""
    if plan.warm_restart is not None:
        return bool(plan.warm_restart)
    may_restart = plan.max_restarts > 0 or _may_replace_nodes(plan)
    return may_restart and plan.diagnosis and not plan.replicas


def _may_replace_nodes(plan: JobPlan) -> bool:
    return plan.max_nodes > 1 and bool(plan.checkpoint_dir)


def rest_s(elapsed_s: float, waited_s: float) -> float:
    """Return how long to suspend a standby that spent ``waited_s`` of ``elapsed_s`` waiting for a CPU."""
    return elapsed_s * (1 / BUSY_SHARE - 1) if waited_s > WAITING_SHARE_MAX * elapsed_s else 0.0


class WarmPolicy:
    """The decisions of one node.

    Attributes:
        has_snapshot: whether any attempt on this node has taken a snapshot.
        decision: the recovery policy's choices for the current attempt. Set it before the workers start.
    """

    def __init__(self, plan: JobPlan) -> None:
        self._plan = plan
        self._facts = Facts()
        self.is_default = plan.warm_restart is None
        """Whether the user has not asked for a standby, which then must not take resources from training."""
        self.has_snapshot = False
        self.decision = Decision()
        self._has_memory = False
        self._began_on_trial = False
        self._has_begun = False

    def observe(self, facts: Facts) -> None:
        self._facts = facts
        had_snapshot = self.has_snapshot
        self.has_snapshot |= facts.has_snapshot
        # Starting a standby needs ``STANDBY_BYTES``, but keeping it needs 0, because its memory is already
        # missing from ``spare_bytes``. One may be running after a snapshot or on a spare node (see ``duty``),
        # or if these workers were forked from it.
        may_have_standby = had_snapshot or self._began_on_trial or not self._has_begun
        if self._has_memory and may_have_standby:
            self._has_memory = facts.spare_bytes >= 0
        else:
            needed_bytes = STANDBY_BYTES
            if facts.next_buffer_bytes <= facts.spare_bytes:  # a snapshot buffer that fits has priority
                needed_bytes += facts.next_buffer_bytes
            self._has_memory = facts.spare_bytes >= needed_bytes

    def attempt_began(self, *, is_warm: bool) -> None:
        self._has_begun = True
        self._facts = Facts()
        self._began_on_trial = is_warm and self.tries_attempts

    @property
    def duty(self) -> Duty:
        if not self.is_default:
            return Duty.IMPORT
        if self.decision.frees_memory or not self._has_memory:
            return Duty.RELEASE
        # A spare node disturbs no training. It imports only what the other nodes' standbys have published.
        if not self._has_begun:
            return Duty.IMPORT
        # Import only for a job that a restart would resume, and not while its workers are starting.
        may_restart = self._facts.may_restart or _may_replace_nodes(self._plan)
        return Duty.IMPORT if self.has_snapshot and self._facts.has_stepped and may_restart else Duty.PAUSE

    @property
    def obstacle(self) -> str:
        """Why the next attempt must be cold, or an empty string."""
        if self.decision.frees_memory and self.is_default:
            return "a node has run out of memory"
        return "a warm attempt has failed" if self.decision.is_cold else ""

    @property
    def tries_attempts(self) -> bool:
        """Whether warm attempts are put on trial.

        A script without snapshots may never report the step that ends a trial. A default standby exists only
        in a job with snapshots, even if this node is a former spare that has taken none.
        """
        return not self._plan.replicas and (self.is_default or self.has_snapshot)

    @property
    def is_on_trial(self) -> bool:
        return self._began_on_trial and (not self._facts.has_stepped or bool(self._facts.difference))


def explain_restart(
    restart_s: float, import_s: Mapping[str, float], plan: Plan | None, cold_cause: str
) -> str:
    """Return why the imports took so long and what would help, or nothing if the next restart may be fast.

    Args:
        restart_s: the time from the start of the workers to their first step.
        import_s: the time that the slowest worker has spent importing, by package.
        plan: what the standby had preloaded, or None after a cold start.
        cold_cause: a lasting reason for cold starts with its fix, if there is one.
    """
    total_s = min(sum(import_s.values()), restart_s)
    if total_s < max(IMPORT_S_MIN, restart_s / 2):
        return ""
    package = max(import_s, key=import_s.__getitem__)
    cause = cold_cause or (_why_not_preloaded(package, plan) if plan else "")
    return cause and f"The restart spent {total_s:.1f} of {restart_s:.1f} s importing, because {cause}"


def _why_not_preloaded(package: str, plan: Plan) -> str:
    if plan.is_own(package):
        return f"{package} is your own code. If it does not change, install it and pass --preload {package}"
    if package in plan.unlisted:
        return f"{package} is not known to be safe to preload. If it is, pass --preload {package}"
    reasons = (reason for name, reason in plan.unsafe.items() if name.partition(".")[0] == package)
    if reason := plan.unsafe.get(package) or next(reasons, ""):
        return f"{reason}. The standby can preload {package} only without that"
    for patch, modules in plan.patches.items():
        if package in modules:
            return f"{patch.text}. If possible, import {package} before that"
    return ""
