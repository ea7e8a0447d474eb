"""Gives a finished Transformers training its own best model back, in the restarts after its end.

A restarted script calls each finished training again, but a later training may have replaced its files in
``output_dir``. So the best weights are also kept in the training's checkpoint directory.

``KeptFiles`` holds that copy, labeled with the training's final step. A *rewind* is a user's command that
takes a job back to an earlier checkpoint.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from procguard.adapters.patching import replaced
from procguard.client.progress import pause_progress
from procguard.snapshots.directory.rewinding import latest_rewind
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.snapshots.trainings.kept_files import KeptFiles
from procguard.system.files import is_file

NOT_WEIGHTS = ("optimizer", "scheduler", "scaler", "rng_state", "trainer_state", "training_args")

_log = logging.getLogger(__name__)


def load_best_model(load: Callable[[], Any], trainer: Any, directory: Location, *, was_complete: bool) -> Any:
    """``load`` is ``Trainer._load_best_model``. ``was_complete`` means that this process has not trained."""
    state = trainer.state
    kept = KeptFiles(directory)
    with pause_progress("checkpoint"):
        if was_complete and (index := kept.index_at(state.global_step)):
            with kept.local_root(index) as path, replaced(vars(state), {"best_model_checkpoint": str(path)}):
                return load()
        result = load()
        if trainer.is_world_process_zero():
            checkpoint = Path(state.best_model_checkpoint)
            kept.store(checkpoint, _weight_files(checkpoint), state.global_step)
        return result


def warn_of_deleted_best_model(trainer: Any, job: Location) -> None:
    """Warn if the steps that a rewind has abandoned have deleted the best model of the resumed step."""
    path = trainer.state.best_model_checkpoint
    is_missing = path and not os.path.exists(path)  # never raises, because a warning must not end the job
    if is_missing and trainer.is_world_process_zero() and latest_rewind(storage_at(job)):
        _log.warning(
            "The job was rewound, and its best model so far, %s, no longer exists. Unless a later evaluation "
            "is better, the Trainer ends without a best model. Raise save_total_limit to keep such models",
            path,
        )


def _weight_files(checkpoint: Path) -> list[str]:
    names = [str(path.relative_to(checkpoint)) for path in sorted(checkpoint.rglob("*")) if is_file(path)]
    return [name for name in names if not name.startswith(NOT_WEIGHTS)]
