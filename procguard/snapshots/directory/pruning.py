"""Deletes expired checkpoints and leftover staging files, and sets unwanted checkpoints aside.

Writers put their files into ``STAGING``, under names of the form ``STEP-SNAPSHOT``, until the checkpoint is
complete and *published*. A bucket (``CommitLayout``) publishes by creating an object that names the files.

``publishing`` calls ``_prune`` after it has published a checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from uuid import uuid4

from procguard.snapshots import outlier_runs, retention
from procguard.snapshots.directory.reading import DirectoryReader
from procguard.snapshots.layouts import STAGED, STAGING, CommitLayout

_log = logging.getLogger(__name__)


class PruningDirectory(DirectoryReader):
    """The operations of ``CheckpointDirectory`` that remove checkpoints."""

    def set_aside(self, step: int, reason: str) -> None:
        """Rename a checkpoint to ``*.REASON-*``, which no job reads or deletes."""
        self._layout.set_aside(step, reason)
        self._milestones.pop(step, None)

    def set_aside_staged(self, after_step: int, reason: str) -> None:
        """Move the staging files of later steps to where no job publishes or deletes them."""
        target = f"{STAGING}.{reason}-{uuid4().hex[:8]}"
        for match in filter(None, map(STAGED.fullmatch, self.storage.names(STAGING))):
            if int(match[1]) > after_step:
                self._layout.move_staged(match[0], target)

    def mark_damaged(self, step: int) -> None:
        """Rename a damaged checkpoint, so that it no longer counts as published and can be rewritten."""
        self.set_aside(step, "damaged")

    def mark_diverged(self, step: int, replica: str) -> None:
        """Rename a checkpoint if ``replica`` wrote it, so that a healthy replica can save that step."""
        parts = self.parts(step)
        if parts.read(parts.ranks[0]).replica == replica:
            self.set_aside(step, "diverged")
            _log.warning(
                "Renamed %s to *.diverged-*, because replica %s wrote it", self.dir_of(step), replica
            )

    def remove_staged(self, before_step: int, prefix: str = "") -> None:
        """Delete leftover staging files of steps before ``before_step``.

        By default, all of them are deleted. With ``prefix``, the files of a snapshot whose ID starts
        differently stay until they have been unchanged for ``ABANDONED_AFTER_S``.
        """
        self._layout.remove_staged(
            lambda step, name, is_old: step < before_step and (is_old or name.startswith(prefix))
        )

    def remove_sessions(self, is_dead: Callable[[str], bool]) -> None:
        """Delete the staging files of workers that have exited, whatever their step.

        ``is_dead`` gets a name that begins with a *session*, the ID of one start of one replica's workers.
        """
        self._layout.remove_staged(lambda step, name, is_old: is_dead(name))

    def _prune(self, published: int, keep: int) -> None:
        """Delete the checkpoints and staging files that the step ``published`` has made unnecessary."""
        steps = self.steps()
        if self._was_overtaken(published, steps):
            self._layout.delete(published)
        else:
            self._delete_expired([step for step in steps if step <= published], keep)
        self.remove_staged(before_step=published + 1)

    def _was_overtaken(self, published: int, steps: list[int]) -> bool:
        """Return whether the checkpoint that was just published in a bucket may have lost its files.

        Replica A uploads step 10. Replica B publishes step 12, and deletes A's files as leftovers. A's commit
        still succeeds, because it only creates an object. On a file system, its rename would fail.
        """
        return isinstance(self._layout, CommitLayout) and any(
            self._is_from_this_run(step, published) for step in steps if step > published
        )

    def _delete_expired(self, newest_first: list[int], keep: int) -> None:
        """Keep the ``keep`` newest steps, those due to ``keep_every``, and the last with finite weights."""
        # Gradient outliers may have harmed the weights, so also keep a checkpoint from before they began.
        first_outlier, _ = outlier_runs.latest_run(self.storage) or (-1, -1)
        reasons_to_keep = cache(self.merits)
        for step in retention.expired(newest_first, keep, reasons_to_keep, trusted_until=first_outlier):
            self._layout.delete(step)
