"""Keeps the directories of Lightning's ``ModelCheckpoint`` callbacks with the job that they belong to."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, TypedDict

from procguard.adapters.torch.one_world.lightning_hooks import package_of
from procguard.adapters.torch.one_world.lightning_versions import require_checkpoint_hooks
from procguard.adapters.torch.one_world.trainer_session import wrap
from procguard.snapshots.storage.locations import Location, canonical


class DirectoriesRecord(TypedDict):
    job: str
    """The job's checkpoint directory."""


class ModelDirectories:
    """Decides whether a resume keeps the saved ``dirpath`` of each callback, or the script's own.

    A restarted script may choose a new directory, which lacks the best models, so a job returns to its first
    one. A copy of the job must write only where its script says.
    """

    record_type = DirectoriesRecord

    def __init__(self, trainer: Any, job: Location, patches: ExitStack) -> None:
        self._job = canonical(job)
        self._is_same_job = False
        self._chosen = [
            (callback, callback.dirpath)
            for callback in trainer.checkpoint_callbacks
            if hasattr(callback, "dirpath")
        ]
        for callback, dirpath in self._chosen:
            # On a file system, Lightning itself deletes only inside of ``dirpath``.
            if "://" in str(dirpath) and isinstance(callback, package_of(trainer).callbacks.ModelCheckpoint):
                require_checkpoint_hooks(trainer, callback)
                wrap(patches, callback, "_remove_checkpoint", partial(_remove_if_own, callback))

    def save(self) -> DirectoriesRecord:
        return DirectoriesRecord(job=self._job)

    def load(self, record: DirectoriesRecord) -> list[str]:
        self._is_same_job = record["job"] == self._job
        return []

    def after_load(self) -> None:
        """Call whenever the callbacks' attributes have been restored."""
        if not self._is_same_job:
            for callback, dirpath in self._chosen:
                callback.dirpath = dirpath


def _remove_if_own(
    callback: Any, original: Callable[..., Any], trainer: Any, filepath: str, *args: Any, **kwargs: Any
) -> Any:
    """Delete only inside ``dirpath``. A copied job's list of best models still names the original's files."""
    if str(filepath).startswith(f"{str(callback.dirpath).rstrip('/')}/"):
        return original(trainer, filepath, *args, **kwargs)
    return None
