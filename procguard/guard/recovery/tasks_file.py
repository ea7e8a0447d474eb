"""Passes a worker the tasks (application-defined work items) that the supervisor assigned to it.

The task IDs go in an environment variable, and the full tasks in a JSON file.
"""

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
"""The size limit of ``PROCGUARD_TASKS``, which is omitted if longer. Linux allows 128 KiB per variable."""

_log = logging.getLogger(__name__)


def tasks_environment(
    worker_id: str, path: Path | None, tasks: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Write the tasks to ``path``, and return the environment variables that refer to them."""
    line = json.dumps([task.get("task_id") for task in tasks])
    environment = {TASKS_VARIABLE: line} if len(line) <= TASKS_VARIABLE_BYTES_MAX else {}
    if path is not None and _write_if_changed(path, json.dumps(list(tasks), indent=1)):
        environment[TASKS_FILE_VARIABLE] = str(path)
    if not environment:
        _log.error(
            "Starting %s without its tasks: the list is too long for PROCGUARD_TASKS, and there is no "
            "tasks file",
            worker_id,
        )
    return environment


def _write_if_changed(path: Path, text: str) -> bool:
    """Return False if the write fails. Skips an unchanged file, which saves 1 ms per restart."""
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
