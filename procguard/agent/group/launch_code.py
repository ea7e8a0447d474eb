"""Identifies the command and the source files of a launch, to tell an edited relaunch from a requeue.

Only digests are stored, because an argument or a path can hold a secret.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from pathlib import Path

from procguard.agent.group.edited_sources import EditedSources
from procguard.agent.plan import JobPlan, digest
from procguard.containment.parts import REPORT
from procguard.env import TrainerSettings
from procguard.report import store
from procguard.report.console.launch import LaunchConsole
from procguard.report.facts import SOURCES_MAX, Code
from procguard.snapshots.storage.interface import Storage

LAUNCHES_READ_MAX = 50
PATH_DIGEST_CHARS = 12


class Edit(Enum):
    NONE = auto()
    """The code is that of the last launch that trained, or has completed a step itself."""
    POSSIBLE = auto()
    """The command differs, but the nodes of one job may have different arguments."""
    CERTAIN = auto()


class CodeWatch:
    """Keeps this launch's ``Code`` in its record. Use it only from the agent's thread."""

    def __init__(self, plan: JobPlan, hook_directory: Path | None, console: LaunchConsole) -> None:
        self._plan = plan
        self._console = console
        self._sources = EditedSources(hook_directory)
        self._checksums: dict[str, int] = {}
        self._code = code_of(plan, {})
        self._has_trained = False

    @REPORT.function(otherwise=Edit.NONE)
    def edit_since(self, trained: Code | None, *, has_stepped: bool) -> Edit:
        """Compare this launch with the last one that ``trained``. Call this periodically."""
        if entries := self._sources.new_entries():
            self._checksums |= {path: checksum for path, _, checksum in entries}
            self._code = code_of(self._plan, self._checksums)
        self._has_trained |= has_stepped
        # A restart may load an edit that never completes a step.
        if self._console.recorder is not None and (has_stepped or not self._has_trained):
            self._console.recorder.set_facts(code=self._code)
        if self._has_trained or trained is None:
            return Edit.NONE
        if any(trained.sources.get(path, own) != own for path, own in self._code.sources.items()):
            return Edit.CERTAIN
        if trained.command == self._code.command:
            return Edit.NONE
        return Edit.POSSIBLE if self._plan.max_nodes > 1 else Edit.CERTAIN


def code_of(plan: JobPlan, checksums: Mapping[str, int]) -> Code:
    """``checksums`` has the source files that the workers have loaded so far, by path."""
    launch_id = TrainerSettings.read().launch_id
    # A scheduler may put the script into a new directory for each start.
    script, *arguments = plan.script or ("", *plan.command)
    sources = islice(checksums.items(), SOURCES_MAX)
    return Code(
        command=digest([os.path.basename(script), *arguments]),
        launch_id=digest([launch_id]) if launch_id else "",
        sources={digest([path])[:PATH_DIGEST_CHARS]: checksum for path, checksum in sources},
    )


def last_trained_code(storage: Storage) -> Code | None:
    """Return the code of the newest launch that has completed a step, or None if it is unknown."""
    with suppress(OSError):
        for name in reversed(store.launch_names(storage)[-LAUNCHES_READ_MAX:]):
            record = store.read_launch(storage, name)
            if record is not None and record.first_commit_at is not None:
                return record.facts.code
    return None
