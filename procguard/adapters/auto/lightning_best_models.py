"""Gives a finished Lightning training its own best model back, in the restarts after its end.

A restarted script calls each finished training again, but a later training may have replaced its files. So
the best model is also kept in the training's checkpoint directory.

The copy's *index* lists its files, and ``describes`` a directory that still has them unchanged.
"""

from __future__ import annotations

import atexit
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from procguard.adapters.auto.mode import Training
from procguard.client.progress import pause_progress
from procguard.snapshots.trainings.kept_files import BEST_MODEL, KeptFiles
from procguard.system.files import is_file


def keep_best_models(trainer: Any, training: Training) -> None:
    """Copy each best model, or point to its copy if the original has changed. Call after ``fit``."""
    for number, callback in enumerate(trainer.checkpoint_callbacks):
        if not (getattr(callback, "monitor", None) and getattr(callback, "best_model_path", None)):
            continue
        best = Path(callback.best_model_path)
        kept = KeptFiles(training.directory, f"{BEST_MODEL}-{number}")
        with pause_progress("checkpoint"):
            # If this process has trained, the callback's file is current, and replaces any earlier copy.
            index = None if training.has_trained else kept.index_at(trainer.global_step)
            if index is None and trainer.is_global_zero:
                paths = [path for path in [best, *sorted(best.rglob("*"))] if is_file(path)]
                names = [str(path.relative_to(best.parent)) for path in paths]
                kept.store(best.parent, names, trainer.global_step)
            elif index is not None and not index.describes(best.parent):
                # A copy in a bucket is downloaded to a temporary directory, which the script may read until
                # it exits.
                downloads = ExitStack()
                atexit.register(downloads.close)
                root = downloads.enter_context(kept.local_root(index))
                callback.best_model_path = str(root / best.name)
