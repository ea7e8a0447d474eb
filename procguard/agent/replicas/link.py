"""The files through which a replica group's agent and its supervisor inform each other."""

from __future__ import annotations

import json
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path

VARIABLE = "PROCGUARD_REPLICA_STATUS"
FINISHED = "finished"
"""Exists next to the status files while the job counts as finished."""


class SupervisorLink:
    """One group's status file. Without a path, the agent has no supervisor and nothing happens."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._reported: tuple[int, int | None] | None = None

    @classmethod
    def take(cls, environment: MutableMapping[str, str]) -> SupervisorLink:
        """Remove the variable from the environment, so that workers do not inherit it."""
        path = environment.pop(VARIABLE, "")
        return cls(Path(path) if path else None)

    @property
    def is_present(self) -> bool:
        return self._path is not None

    @property
    def has_job_finished(self) -> bool:
        """Whether another group has completed the training."""
        return self._path is not None and self._path.with_name(FINISHED).exists()

    def report(self, attempt: int, step: int | None) -> None:
        """Publish the group's attempt, counted from 1, and its latest step in that attempt."""
        if self._path is not None and self._reported != (attempt, step):
            self._reported = attempt, step
            with suppress(OSError):
                partial = self._path.with_suffix(".partial")
                partial.write_text(json.dumps(self._reported), encoding="utf-8")
                partial.replace(self._path)

    def clear(self) -> None:
        """Forget the status of an agent that was killed."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)

    def read(self) -> tuple[int, int | None]:
        """Return what the agent last published."""
        with suppress(OSError, ValueError):
            if self._path is not None:
                attempt, step = json.loads(self._path.read_bytes())
                return attempt, step
        return 0, None
