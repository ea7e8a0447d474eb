"""Deletes expired checkpoints and leftover staging files, and sets unwanted checkpoints aside.

Writers put their files into ``STAGING``, under names of the form ``STEP-SNAPSHOT``, until the checkpoint is
complete and *published*. A bucket (``CommitLayout``) publishes by creating an object that names the files.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from uuid import uuid4

from procguard.snapshots import retention
from procguard.snapshots.directory.reading import DirectoryReader
from procguard.snapshots.layouts import STAGED, STAGING, CommitLayout
from procguard.snapshots.outlier_runs import latest_run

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
        self._layout.set_aside(step, "damaged")

    def mark_diverged(self, step: int, replica: str) -> None:
        """Rename a checkpoint if ``replica`` wrote it, so that a healthy replica can save that step."""
        parts = self.parts(step)
        if parts.read(parts.ranks[0]).replica == replica:
            self._layout.set_aside(step, "diverged")
            _log.warning(
                "Renamed %s to *.diverged-*, because replica %s wrote it", self.dir_of(step), replica
            )

    def remove_staged(self, before_step: int, prefix: str = "") -> None:
        """Delete leftover staging files of steps before ``before_step``.

        Each file's name contains the ID of the snapshot that was being written. If the ID starts with
        ``prefix``, the file is deleted immediately. Any other file is deleted once it has been unchanged for
        ``ABANDONED_AFTER_S``.
        """
        self._layout.remove_staged(
            lambda step, name, is_old: step < before_step and (is_old or name.startswith(prefix))
        )

    def remove_sessions(self, is_dead: Callable[[str], bool]) -> None:
        """Delete the staging files of all steps for which ``is_dead(name)``."""
        self._layout.remove_staged(lambda step, name, is_old: is_dead(name))

    def _prune(self, published: int, keep: int) -> None:
        """Delete the checkpoints and staging files that the step ``published`` has made unnecessary."""
        steps = self.steps()
        later = [step for step in steps if step > published]
        if isinstance(self._layout, CommitLayout) and any(
            self._is_own(later_step, published) for later_step in later
        ):
            # The writer of the later step may have deleted these files just before they were committed.
            self._layout.delete(published)
        else:
            # Gradient outliers may have harmed the weights, so keep a checkpoint from before they began.
            # ``merits`` has the other reasons to keep an old checkpoint.
            first_outlier, _ = latest_run(self.storage) or (-1, -1)
            for step in retention.expired(steps[len(later) :], keep, cache(self.merits), first_outlier):
                self._layout.delete(step)
        self.remove_staged(published + 1)
