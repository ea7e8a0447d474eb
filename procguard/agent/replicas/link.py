"""The files through which a replica group's agent and its supervisor communicate.

An *attempt* is one start of the group's workers.
"""

from __future__ import annotations

import json
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path

from procguard.agent.replicas.budget import RestartBudget
from procguard.client.departure import INTERRUPTION_SUFFIX
from procguard.wire.messages import LeaveReason

VARIABLE = "PROCGUARD_REPLICA_STATUS"
BUDGET_VARIABLE = "PROCGUARD_REPLICA_RESTARTS"
"""Environment variable that limits consecutive restarts that commit no step. Replaces ``--max-restarts``."""
FINISHED = "finished"
"""A marker file beside the status files. While it exists, the job counts as ended: no worker restarts."""


class SupervisorLink:
    """One group's status file. ``path`` is None if the agent has no supervisor, and no file is written."""

    def __init__(self, path: Path | None, budget: RestartBudget | None = None) -> None:
        self._path = path
        self._budget = budget
        self._reported: tuple[int, int | None, bool] | None = None

    @classmethod
    def take(cls, environment: MutableMapping[str, str]) -> SupervisorLink:
        """Create the link from its environment variables, and remove them so that workers inherit neither."""
        path, limit = environment.pop(VARIABLE, ""), environment.pop(BUDGET_VARIABLE, "")
        return cls(Path(path) if path else None, RestartBudget(int(limit), refills=True) if limit else None)

    @property
    def is_present(self) -> bool:
        return self._path is not None

    @property
    def limits_restarts(self) -> bool:
        return self._budget is not None

    def forbids_restart(self, *, has_stepped: bool, has_failed: bool) -> str:
        """Return why the workers must not be restarted after an attempt, or an empty string.

        Args:
            has_stepped: whether the attempt committed a step, which resets the count of restarts.
            has_failed: whether the attempt failed, so that a restart counts toward the limit.
        """
        if self._path is not None and self._path.with_name(FINISHED).exists():
            return "not restarting, because the job has ended"
        if self._budget is None:
            return ""
        if has_stepped:
            self._budget.stepped()
        if has_failed and not self._budget.take():
            return f"{self._budget.limit} consecutive restarts committed no step (see --max-restarts)"
        return ""

    def report(self, attempt: int, step: int | None, *, has_result: bool = False) -> None:
        """Publish the agent's attempt, its newest step, and whether it is exiting with a final result."""
        if self._path is not None and self._reported != (attempt, step, has_result):
            self._reported = attempt, step, has_result
            with suppress(OSError):
                partial = self._path.with_suffix(".partial")
                partial.write_text(json.dumps(self._reported), encoding="utf-8")
                partial.replace(self._path)

    def interrupt(self, reason: LeaveReason | None) -> None:
        """Publish why the agent is about to signal the trainers. Pass None to clear the reason."""
        if self._path is not None:
            with suppress(OSError):
                path = self._path.with_suffix(INTERRUPTION_SUFFIX)
                path.write_text("" if reason is None else reason.name, encoding="utf-8")

    def clear(self) -> None:
        """Forget the status of the previous agent."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    def read(self) -> tuple[int, int | None, bool]:
        """Return the ``attempt``, ``step`` and ``has_result`` that the agent last passed to ``report``."""
        with suppress(OSError, ValueError):
            if self._path is not None:
                attempt, step, has_result = json.loads(self._path.read_bytes())
                return attempt, None if step is None else max(0, step), has_result
        return 0, None, False
