"""Passes a worker its assigned tasks: their IDs in an environment variable, and the full tasks in a file."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from procguard.system.files import replace_file

TASKS_VARIABLE = "PROCGUARD_TASKS"
TASKS_FILE_VARIABLE = "PROCGUARD_TASKS_FILE"
TASKS_VARIABLE_BYTES_MAX = 100_000
"""The size limit of ``PROCGUARD_TASKS``. A longer task list is passed only in the file.

Linux limits one environment variable to 128 KiB.
"""

_log = logging.getLogger(__name__)


def tasks_environment(
    worker_id: str, path: Path | None, tasks: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Write the tasks to ``path``, and return the environment variables that refer to them."""
    line = json.dumps([task.get("task_id") for task in tasks])
    environment = {TASKS_VARIABLE: line} if len(line) <= TASKS_VARIABLE_BYTES_MAX else {}
    if path is not None and _write(path, json.dumps(list(tasks), indent=1)):
        environment[TASKS_FILE_VARIABLE] = str(path)
    if not environment:
        _log.error(
            "Starting %s without its tasks: the list is too long for PROCGUARD_TASKS, and there is no "
            "tasks file",
            worker_id,
        )
    return environment


def _write(path: Path, text: str) -> bool:
    """Write the file and return whether that worked. Skipping an unchanged file saves 1 ms per restart."""
    try:
        with suppress(FileNotFoundError, ValueError):
            if path.read_text(encoding="utf-8") == text:
                return True
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, text.encode())
    except OSError as error:
        _log.error("%s: cannot be written (%s); tasks are passed only in PROCGUARD_TASKS", path, error)
        return False
    return True
