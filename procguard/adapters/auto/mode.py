"""Decides whether ``auto_prepare`` runs a job as one world, and where each of its trainings is saved.

*One world* is a job without replicas: the framework runs its own loop, and all ranks restart together. In the
other mode, a ``Manager`` runs each step. A *training* is one call of a trainer. Imports inside the functions
keep this module light, because it is loaded before the script.

The patched trainer runs inside ``next_training``. Say that a script catches an out-of-memory error at step
40, and calls ``trainer.train()`` again:

1. The first call gets a ``Training`` with ``previous=0``. The code that follows the framework's loop fills it
   in: ``Placement`` sets ``number=1`` from the catalog, and ``steps`` grows to 40.
2. The second gets ``previous=1``, ``earlier_steps=40`` and ``follows_error=True``. That flag lets it resume
   training 1 if it has the same model and settings. Without the error, it would become training 2.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from procguard.client.on_success import Deferred, defer
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import USAGE
from procguard.system.logs import once_per_console

if TYPE_CHECKING:
    from procguard.adapters.auto.catalog import Catalog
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
        shared_options: the job's checkpoint settings, named as in ``Checkpointer``.
        catalog: the job's stored trainings.
        previous: the number of the training that this process has run last, or 0.
        follows_error: whether that training has raised an exception.
        number: this training's place in the catalog. It is 0 until its settings are known.
        owns_state: whether it has completed a step, or resumed a state that was saved with equal settings.
        has_trained: whether it has completed a step in this process.
        has_successor: whether an earlier process has begun a later training.
        earlier_steps: the steps of the script's earlier trainings. The launcher needs a rising step.
        steps: the number of steps that this training has completed.
        parts: further parts of its state, by name. Add them before the framework's loop begins.
        is_repeating: whether a resume is running hooks that had already run before the snapshot.
    """

    shared_options: dict[str, Any]
    catalog: Catalog
    previous: int
    follows_error: bool
    earlier_steps: int
    number: int = 0
    owns_state: bool = False
    has_trained: bool = False
    has_successor: bool = False
    steps: int = 0
    parts: dict[str, Any] = field(default_factory=dict)
    is_repeating: bool = False

    @property
    def directory(self) -> Location:
        from procguard.snapshots.trainings.files import directory_of

        return directory_of(self.catalog.directory, self.number)

    @property
    def options(self) -> dict[str, Any]:
        return self.shared_options | {"checkpoint_dir": str(self.directory)}

    def end_with_error(self) -> None:
        """Reset this object after an exception, so that it describes the script's next training.

        It is reset in place because ``auto_find_batch_size`` retries within one call of the trainer. A
        training that has failed in its first step leaves its number to the next training.
        """
        if self.owns_state:
            self.previous = self.number
            self.follows_error = True
            self.earlier_steps += self.steps
        self.number = self.steps = 0
        self.owns_state = False

    def continue_from(self, step: int) -> None:
        """Avoid counting twice the ``step`` earlier steps that the framework's own count includes.

        For example, a second ``fit`` of one Lightning ``Trainer`` continues its ``global_step``.
        """
        self.earlier_steps = max(0, self.earlier_steps - step)


class ModeChoice:
    """Chooses the job's mode, and hands out its trainings in order.

    ``options`` are those of ``auto_prepare``. Nothing is read until the script creates a trainer.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = {name: value for name, value in options.items() if value is not None}
        self._previous = self._steps = 0
        self._is_training = self._was_interrupted = self._follows_error = False

    @cached_property
    def directory(self) -> Location | None:
        from procguard.snapshots.options import CheckpointOptions

        options = CheckpointOptions.pop_from(dict(self._options))
        return None if options is None else options.checkpoint_dir

    @cached_property
    def is_one_world(self) -> bool:
        """Whether the job runs without a Manager.

        A directory continues as it began, because the two modes record their position differently.
        """
        from procguard.client.membership.lone_membership import is_alone

        settings = TrainerSettings.read()
        # The job must have no peer replicas, and no option that only a Manager supports.
        is_possible = (
            is_alone(settings, lighthouse_addr=None, min_replica_size=1)
            and self._options.keys() <= CHECKPOINTER_OPTIONS
        )
        was_one_world = _was_one_world(self.directory) if self.directory else None
        if was_one_world and not is_possible:
            raise UsageError(
                f"checkpoint_dir {str(self.directory)!r} holds a job without replicas, and this job needs a "
                "Manager; run it with its earlier options, or choose another directory"
            )
        if was_one_world is not None:
            return is_possible and was_one_world
        # A Manager's data position does not depend on the number of ranks, which an elastic job changes.
        return is_possible and not settings.is_elastic

    @cached_property
    def _catalog(self) -> Catalog:
        from procguard.adapters.auto.catalog import Catalog

        assert self.directory is not None
        return Catalog(self.directory)

    @contextmanager
    def next_training(self) -> Iterator[Training | None]:
        """Begin the script's next training. Yields None if it is not saved."""
        from procguard.snapshots.server.client import announce_directory

        if self.directory is None:
            _log.warning("ProcGuard auto-prepare saves nothing, and cannot resume; add --checkpoint-dir")
        if self.directory is None or self._is_training:  # a callback may train a model of its own
            yield None
            return
        # Only the main thread can install the handlers of the stop signals.
        if threading.current_thread() is not threading.main_thread() and self._options.get(
            "stop_signals", True
        ):
            _log.warning("ProcGuard auto-prepare does not save a training outside of the main thread")
            yield None
            return
        # The launcher would otherwise take the updates of a learning rate finder for unprotected training.
        if not self._previous:
            announce_directory(self.directory)
        training = Training(self._options, self._catalog, self._previous, self._follows_error, self._steps)
        self._is_training = self._was_interrupted = True
        try:
            yield training
            self._was_interrupted = False
        finally:
            self._is_training = False
            self._remember(training)

    def _remember(self, training: Training) -> None:
        """Keep what the next training must know about the one that has just returned or raised."""
        if self._was_interrupted:
            training.end_with_error()
        self._follows_error = self._was_interrupted and training.follows_error
        # ``number`` is 0 after ``end_with_error``, or if the trainer returned before its loop.
        self._previous = training.number or training.previous
        self._steps = max(self._steps, training.earlier_steps + training.steps)

    def check_at_exit(self, *, is_certain: bool = True) -> None:
        """Fail if the script has skipped one of several equal trainings, which are known by their order.

        ``is_certain`` is False if the script may have failed, which only its launcher will learn.
        """
        if not self._previous or self._was_interrupted:
            return
        from procguard.snapshots.trainings.files import directory_of

        unused = directory_of(self._catalog.directory, self._previous + 1)
        has_one_world_checkpoint = _was_one_world(unused)
        if has_one_world_checkpoint and self._catalog.is_like_its_predecessor(self._previous + 1):
            error = (
                f"The script ran fewer trainings than before, and did not reach {unused}. ProcGuard tells "
                "trainings with equal settings apart by their order, so this result may be wrong. Let the "
                "script call each of them again (a finished one returns immediately), or run each as its own "
                "job"
            )
            if not is_certain and defer(Deferred(error=error)):
                return
            _log.error("%s", error)
            sys.stdout.flush()
            os._exit(USAGE)  # in an ``atexit`` handler, ``sys.exit`` cannot change the exit code


def _was_one_world(location: Location) -> bool | None:
    """Return whether a directory was written in one world, or None if it has no readable checkpoint.

    The resume reports a directory that cannot be read.
    """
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
