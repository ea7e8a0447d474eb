"""Decides when the standby imports, and when a warm attempt is retried cold. Does no I/O.

A warm attempt is *on trial* until its first step. If it fails or hangs by then, the standby may be the cause,
so the job retries it with new processes and stays cold.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from procguard.agent.plan import JobPlan

STANDBY_BYTES = 1 << 30
"""The spare memory that a standby needs in order to start. It is released once no memory is spare."""
HANG_FACTOR, HANG_S_MIN = 2.0, 60.0
"""An attempt on trial hangs if it is idle for this many times as long as a cold start took."""
SPARE_HANG_S = 600.0
"""The limit on a node that has not seen a cold start."""
BUSY_SHARE = 0.2
"""The fraction of the time for which the standby runs while it competes for a CPU."""
WAITING_SHARE_MAX = 0.15


class Duty(Enum):
    """What the standby should do."""

    IMPORT = auto()
    PAUSE = auto()
    """Keep what is loaded, and use no CPU time."""
    RELEASE = auto()
    """Free the memory until there is room again."""
    STAY_COLD = auto()


class Facts(NamedTuple):
    """The state of the current attempt and of its node."""

    has_stepped: bool = False
    has_begun_resume: bool = False
    has_snapshot: bool = False
    may_restart: bool = True
    idle_s: float = 0.0
    spare_bytes: int = STANDBY_BYTES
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
    """

    def __init__(self, plan: JobPlan) -> None:
        self._plan, self._facts = plan, Facts()
        self.is_default = plan.warm_restart is None
        self.has_snapshot = False
        self._stays_cold = self._has_memory = self._is_warm = False
        self._began_at: float | None = None
        self._cold_start_s: float | None = None

    def observe(self, facts: Facts, now: float) -> None:
        is_first_step = facts.has_stepped and not self._facts.has_stepped
        if is_first_step and not self._is_warm and self._began_at is not None:
            self._cold_start_s = max(self._cold_start_s or 0.0, now - self._began_at)
        self._facts, had_snapshot = facts, self.has_snapshot
        self.has_snapshot |= facts.has_snapshot
        may_have_standby = had_snapshot or self._is_warm or self._began_at is None
        if self._has_memory and may_have_standby:
            self._has_memory = facts.spare_bytes >= 0
        else:
            fits = facts.next_buffer_bytes <= facts.spare_bytes
            self._has_memory = facts.spare_bytes >= STANDBY_BYTES + fits * facts.next_buffer_bytes

    def attempt_began(self, now: float, *, is_warm: bool) -> None:
        self._began_at, self._facts = now, Facts()
        self._is_warm = is_warm and self.tries_attempts

    def stay_cold(self) -> None:
        """Call when any node has retried an attempt cold."""
        self._stays_cold = True

    @property
    def duty(self) -> Duty:
        if self._stays_cold:
            return Duty.STAY_COLD
        if not self.is_default:
            return Duty.IMPORT
        if not self._has_memory:
            return Duty.RELEASE
        if self._began_at is None:  # a spare finds imports only if the other nodes have a standby
            return Duty.IMPORT
        may_restart = self._facts.may_restart or _may_replace_nodes(self._plan)
        return Duty.IMPORT if self.has_snapshot and self._facts.has_stepped and may_restart else Duty.PAUSE

    @property
    def obstacle(self) -> str:
        """Why the next attempt must be cold, or an empty string."""
        if self._stays_cold:
            return "a warm attempt has failed"
        # Two failed resumes discard a snapshot, so a cold retry could not start from the same one.
        if self.is_default and self._facts.has_begun_resume and not self._facts.has_stepped:
            return "the last attempt did not complete a step"
        return ""

    @property
    def tries_attempts(self) -> bool:
        """Whether warm attempts are put on trial. A script without snapshots may never report a step."""
        return not self._plan.replicas and (self.is_default or self.has_snapshot)

    @property
    def is_on_trial(self) -> bool:
        return self._is_warm and (not self._facts.has_stepped or bool(self._facts.difference))

    @property
    def is_hung(self) -> bool:
        limit_s = SPARE_HANG_S if self._cold_start_s is None else HANG_FACTOR * self._cold_start_s
        return self.is_on_trial and self._facts.idle_s > max(HANG_S_MIN, limit_s)
