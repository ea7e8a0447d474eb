"""Decides when a job of replica groups has finished, and which groups are then obsolete. Pure.

A group that restarts after the others have finished has no peer to heal from, so it would train again alone.
But a successful exit does not always end the job: a drained replica also exits with 0. The job has finished
when a group has succeeded and no other group trains past that group's last step.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

SETTLE_S = 3.0
"""Steps that become known this soon after a success may have been taken together with that group."""


class GroupStatus(msgspec.Struct, frozen=True):
    """A group as one of its nodes sees it. ``step`` is the latest one in its current attempt."""

    has_restarted: bool = False
    step: int | None = None
    exit_code: int | None = None


class Completion:
    """Follows the statuses of all groups, keyed by any unique name."""

    def __init__(self) -> None:
        self._succeeded_at: dict[str, float] = {}
        self._final_steps: dict[str, int | None] = {}
        """Of the successes that count as the end of the job."""
        self._groups: dict[str, GroupStatus] = {}
        self._advanced_at: dict[str, float] = {}

    @property
    def has_finished(self) -> bool:
        """Whether failed groups must stay down."""
        return bool(self._final_steps)

    def step(self, groups: Mapping[str, GroupStatus], now: float) -> list[str]:
        """Update the statuses. Returns the running groups that should be stopped."""
        for name, group in groups.items():
            if group.step is not None and group.step != self._groups.get(name, GroupStatus()).step:
                self._advanced_at[name] = now
            if group.exit_code == 0 and name not in self._succeeded_at:
                self._succeeded_at[name], self._final_steps[name] = now, group.step
        self._groups.update(groups)
        for name, final in list(self._final_steps.items()):
            if final is not None and any(step > final for step in self._steps_since(name).values()):
                del self._final_steps[name]
        return [name for name, group in self._groups.items() if self._is_obsolete(name, group)]

    def _steps_since(self, success: str) -> dict[str, int]:
        since = self._succeeded_at[success] + SETTLE_S
        steps = {name: group.step for name, group in self._groups.items() if group.step is not None}
        return {name: step for name, step in steps.items() if self._advanced_at[name] > since}

    def _is_obsolete(self, name: str, group: GroupStatus) -> bool:
        """A group in its first attempt is never stopped, nor is one that is saving the final model."""
        if group.exit_code is not None or not group.has_restarted:
            return False
        return any(
            final is not None and (group.step is None or name in self._steps_since(success))
            for success, final in self._final_steps.items()
        )
