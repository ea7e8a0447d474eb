"""How a worker of a launcher learns its tasks: as one of the guard's own machine does."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from procguard.system.files import replace_file

TASKS_VARIABLE = "PROCGUARD_TASKS"
TASKS_FILE_VARIABLE = "PROCGUARD_TASKS_FILE"
TASKS_VARIABLE_BYTES_MAX = 100_000
"""Linux takes 128 KiB for one variable; a worker with longer a list has the file alone."""

_log = logging.getLogger(__name__)


def tasks_environment(path: Path, tasks: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Write the tasks to ``path``; returns the variables that tell the worker of them."""
    line = json.dumps([task.get("task_id") for task in tasks])
    environment = {TASKS_VARIABLE: line} if len(line) <= TASKS_VARIABLE_BYTES_MAX else {}
    try:
        replace_file(path, json.dumps(list(tasks), indent=1).encode())
        environment[TASKS_FILE_VARIABLE] = str(path)
    except OSError as error:
        _log.error("%s: cannot be written (%s); tasks are passed only in PROCGUARD_TASKS", path, error)
    return environment
