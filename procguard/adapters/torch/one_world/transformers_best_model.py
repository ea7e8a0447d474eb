"""Gives a finished Transformers training its own best model back, in the restarts after its end.

A restarted script calls each finished training again, but a later training may have replaced its files in
``output_dir``. So the best weights are also kept in the training's checkpoint directory.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from procguard.adapters.patching import replaced
from procguard.client.progress import pause_progress
from procguard.snapshots.storage.locations import Location
from procguard.snapshots.trainings.kept_files import KeptFiles

NOT_WEIGHTS = ("optimizer", "scheduler", "scaler", "rng_state", "trainer_state", "training_args")


def load_best_model(
    original: Callable[[], Any], trainer: Any, directory: Location, *, was_complete: bool
) -> Any:
    """Wrap ``Trainer._load_best_model``. ``was_complete`` means that this process has not trained."""
    state = trainer.state
    kept = KeptFiles(directory)
    with pause_progress("checkpoint"):
        if was_complete and (index := kept.index_at(state.global_step)):
            with kept.local_root(index) as path, replaced(vars(state), {"best_model_checkpoint": str(path)}):
                return original()
        result = original()
        if trainer.is_world_process_zero():
            checkpoint = Path(state.best_model_checkpoint)
            kept.store(checkpoint, _weight_files(checkpoint), state.global_step)
        return result


def _weight_files(checkpoint: Path) -> list[str]:
    names = [str(path.relative_to(checkpoint)) for path in sorted(checkpoint.rglob("*")) if path.is_file()]
    return [name for name in names if not name.startswith(NOT_WEIGHTS)]
