"""File-based communication between a replica group's agent and its supervisor.

The supervisor is ``procguard-run --replicas``, which starts one agent per group. Each agent runs its group's
workers, and each start of those workers is an *attempt*.
"""

from __future__ import annotations

import json
import time
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import get_args

from procguard.agent.narration.facts import Fact
from procguard.agent.replicas.budget import RestartBudget
from procguard.client.departure import INTERRUPTION_SUFFIX
from procguard.wire.messages import LeaveReason

STATUS_PATH_VARIABLE = "PROCGUARD_REPLICA_STATUS"
BUDGET_VARIABLE = "PROCGUARD_REPLICA_RESTARTS"
"""Environment variable that limits consecutive restarts without progress, in place of ``--max-restarts``."""
NODES_VARIABLE = "PROCGUARD_REPLICA_JOB_NODES"
FINISHED_MARKER = "finished"
"""While this file exists, the job counts as ended and agents do not restart their workers."""
_FACT_TYPES = {kind.__name__: kind for kind in get_args(Fact)}


class SupervisorLink:
    """Reads and writes one group's status file. Does nothing if ``path`` is None (there is no supervisor)."""

    def __init__(self, path: Path | None, budget: RestartBudget | None = None, job_nodes: int = 0) -> None:
        self.job_nodes = job_nodes
        self._path = path
        self._budget = budget
        self._reported: tuple[int, int | None, bool] | None = None

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> SupervisorLink:
        """Create the link from environment variables, and remove them so that workers do not inherit them."""
        path, limit = environment.pop(STATUS_PATH_VARIABLE, ""), environment.pop(BUDGET_VARIABLE, "")
        return cls(
            Path(path) if path else None,
            RestartBudget(int(limit), reset_on_progress=True) if limit else None,
            int(environment.pop(NODES_VARIABLE, "") or 0),
        )

    @property
    def is_present(self) -> bool:
        return self._path is not None

    @property
    def restarts_need_snapshot(self) -> bool:
        """Whether restarts were not requested, and are only the default of ``--checkpoint-dir``."""
        return self._budget is not None and self._path is None

    @property
    def has_job_ended(self) -> bool:
        return self._path is not None and self._path.with_name(FINISHED_MARKER).exists()

    def has_restart_left(self, *, has_stepped: bool) -> bool:
        return self._budget is None or self._budget.has_room(after_progress=has_stepped)

    def forbids_restart(self, *, has_stepped: bool, has_failed: bool) -> str:
        """Return why the workers must not be restarted, or an empty string if they may be.

        Args:
            has_stepped: The last attempt committed a training step. This resets the restart count.
            has_failed: The last attempt failed. Only failures count toward the restart limit.
        """
        if self.has_job_ended:
            return "not restarting, because the job has ended"
        if self._budget is None:
            return ""
        if has_stepped:
            self._budget.record_progress()
        if has_failed and not self._budget.try_consume():
            return f"{self._budget.limit} consecutive restarts committed no step (see --max-restarts)"
        return ""

    def report(self, attempt: int, step: int | None, *, has_final_result: bool = False) -> None:
        """Write the agent's status. ``has_final_result`` is False if a restart could change the outcome."""
        if self._path is not None and self._reported != (attempt, step, has_final_result):
            self._reported = attempt, step, has_final_result
            with suppress(OSError):
                partial = self._path.with_suffix(".partial")
                partial.write_text(json.dumps(self._reported), encoding="utf-8")
                partial.replace(self._path)

    def set_stop_reason(self, reason: LeaveReason | None) -> None:
        """Tell the workers why the agent is about to signal them. None clears the reason."""
        if self._path is not None:
            with suppress(OSError):
                path = self._path.with_suffix(INTERRUPTION_SUFFIX)
                path.write_text("" if reason is None else reason.name, encoding="utf-8")

    def send_fact(self, fact: Fact) -> bool:
        """Pass a fact to the supervisor's console. Return False if that fails."""
        assert self._path is not None
        path = self._path.with_suffix(f".{time.monotonic_ns():020}.fact")
        with suppress(OSError):
            partial = path.with_suffix(".partial")
            partial.write_text(json.dumps([type(fact).__name__, *fact]), encoding="utf-8")
            partial.replace(path)
            return True
        return False

    def take_facts(self) -> list[Fact]:
        assert self._path is not None
        taken = []
        with suppress(OSError):
            for path in sorted(self._path.parent.glob(f"{self._path.stem}.*.fact")):
                kind, *fields = json.loads(path.read_bytes())
                path.unlink()
                taken.append(_FACT_TYPES[kind](*fields))
        return taken

    def clear(self) -> None:
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    def read(self) -> tuple[int, int | None, bool]:
        """Return the last reported ``(attempt, step, has_final_result)``."""
        with suppress(OSError, ValueError):
            if self._path is not None:
                attempt, step, has_final_result = json.loads(self._path.read_bytes())
                return attempt, None if step is None else max(0, step), has_final_result
        return 0, None, False
