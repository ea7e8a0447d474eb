"""Keeps the files that an export of a Transformers training needs besides its checkpoint."""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard.env import TrainerSettings
from procguard.snapshots.export.description import COMPANION_FILES
from procguard.snapshots.storage.locations import Location
from procguard.snapshots.trainings.kept_files import KeptFiles
from procguard.system.files import is_file

_log = logging.getLogger(__name__)


def keep_companion_files(trainer: Any, directory: Location) -> None:
    """Copy the Trainer's tokenizer or processor, and its model's custom code, once per launch."""
    processor = trainer.processing_class
    if processor is None:
        processor = getattr(trainer.data_collator, "tokenizer", None)
    has_processor = hasattr(processor, "save_pretrained")
    has_code = getattr(type(trainer.model), "_auto_class", None) is not None
    if not (trainer.is_world_process_zero() and (has_processor or has_code)):
        return
    # ``KeptFiles`` labels a copy with a step. These files do not depend on one, so they always use 0.
    kept = KeptFiles(directory, COMPANION_FILES)
    try:
        if TrainerSettings.read().restart_count and kept.index_at(0) is not None:
            return
        with TemporaryDirectory() as name:
            if has_processor:
                processor.save_pretrained(name)
            if has_code:
                for owner in (trainer.model, trainer.model.config):
                    sys.modules["transformers.dynamic_module_utils"].custom_object_save(owner, name)
            root = Path(name)
            kept.store(root, [str(path.relative_to(root)) for path in root.rglob("*") if is_file(path)], 0)
    except Exception as error:  # noqa: BLE001  # a plain run might never save them
        _log.warning("Exports will lack the tokenizer, which could not be saved: %r", error)
