"""Decides whether ``auto_prepare`` runs a job as one world, and where each of its trainings is saved."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import USAGE
from procguard.system.logs import once_per_console

if TYPE_CHECKING:
    from procguard.snapshots.storage.locations import Location

CHECKPOINTER_OPTIONS = frozenset(
    [
        "checkpoint_dir",
        "checkpoint_every",
        "keep_checkpoints",
        "keep_every",
        "snapshot_every",
        "snapshot_buffers",
        "stop_signals",
        "timeout",
    ]
)

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


@dataclass
class Training:
    """One call of a trainer.

    Attributes:
        options: its checkpoint settings, named as in ``Checkpointer``.
        earlier_steps: those of the script's earlier trainings. The launcher needs a step that keeps rising.
        steps: how far this one has come.
        parts: further parts of its state, by name. Add them before the framework's loop begins.
        is_repeating: whether a resume is running hooks that had already run before the snapshot.
    """

    options: dict[str, Any]
    earlier_steps: int
    steps: int = 0
    parts: dict[str, Any] = field(default_factory=dict)
    is_repeating: bool = False

    def continue_from(self, step: int) -> None:
        """Call this first if the framework's own count already includes ``step`` earlier steps."""
        self.earlier_steps = max(0, self.earlier_steps - step)


class ModeChoice:
    """``options`` are those of ``auto_prepare``. Nothing is read until the script creates a trainer."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = {name: value for name, value in options.items() if value is not None}
        self._completed = self._steps = 0
        self._is_training = self._was_interrupted = False

    @cached_property
    def directory(self) -> Location | None:
        from procguard.snapshots.options import CheckpointOptions

        options = CheckpointOptions.pop_from(dict(self._options))
        return None if options is None else options.checkpoint_dir

    @cached_property
    def is_one_world(self) -> bool:
        """A directory continues as it began, because the two modes record their position differently."""
        from procguard.client.membership.lone_membership import is_alone

        settings = TrainerSettings.read()
        is_possible = is_alone(settings, None, 1) and self._options.keys() <= CHECKPOINTER_OPTIONS
        was_one_world = _was_one_world(self.directory) if self.directory else None
        if was_one_world and not is_possible:
            raise UsageError(
                f"checkpoint_dir {str(self.directory)!r} holds a job without replicas, and this job needs a "
                "Manager; run it with its earlier options, or choose another directory"
            )
        return is_possible and (not settings.is_elastic if was_one_world is None else was_one_world)

    @contextmanager
    def next_training(self) -> Iterator[Training | None]:
        """Yield None if the training is not saved."""
        from procguard.snapshots.server.client import announce_directory

        if self.directory is None:
            _log.warning("ProcGuard auto-prepare saves nothing, and cannot resume; add --checkpoint-dir")
        if self.directory is None or self._is_training:  # a callback may train a model of its own
            yield None
            return
        # The launcher would otherwise take the updates of a learning rate finder for unprotected training.
        announce_directory(directory := self._directory_of(self._completed + 1))
        options = self._options | {"checkpoint_dir": str(directory)}
        self._is_training = self._was_interrupted = True
        try:
            yield (training := Training(options, self._steps))
            self._completed += 1
            self._steps = max(self._steps, training.earlier_steps + training.steps)
            self._was_interrupted = False
        finally:
            self._is_training = False

    def _directory_of(self, number: int) -> Location:
        assert self.directory is not None
        return self.directory if number == 1 else self.directory / f"training-{number}"

    def check_at_exit(self) -> None:
        """Fail if the script has skipped a training, since a later one has then resumed the wrong state."""
        if not self._completed or self._was_interrupted:
            return
        if _was_one_world(unused := self._directory_of(self._completed + 1)):
            _log.error(
                "The script ran fewer trainings than before, and did not reach %s. ProcGuard tells trainings "
                "apart by their order, so this result may be wrong. Let the script call each of them again "
                "(a finished one returns immediately), or run each as its own job",
                unused,
            )
            sys.stdout.flush()
            os._exit(USAGE)


def _was_one_world(location: Location) -> bool | None:
    """Return None if there is no checkpoint. The resume reports a directory that cannot be read."""
    from procguard.snapshots.directory import CheckpointDirectory
    from procguard.snapshots.format import Damaged, skeleton
    from procguard.snapshots.state_keys import has_framework_loop

    with suppress(OSError):
        directory = CheckpointDirectory(location)
        for step in directory.steps():
            with suppress(Damaged):
                parts = directory.parts(step)
                return has_framework_loop(skeleton(parts.read(parts.ranks[0])))
    return None
