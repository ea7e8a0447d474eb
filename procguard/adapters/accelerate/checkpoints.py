"""Finds and prunes the ``checkpoint_N`` directories of Accelerate's ``automatic_checkpoint_naming``."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from procguard.errors import UsageError


def checkpoint_number(checkpoint: Path) -> int | None:
    """Return N for a directory named ``checkpoint_N``, or None for any other name."""
    match = re.fullmatch(r"checkpoint_(\d+)", checkpoint.name)
    return int(match[1]) if match else None


def latest(directory: Path) -> Path:
    if found := _sorted_checkpoints(directory):
        return found[-1]
    raise UsageError(f"{directory} contains no checkpoint; skip load_state() in the first run")


def keep_latest(directory: Path, limit: int | None) -> None:
    """Delete all but the newest ``limit`` checkpoints. At least one is always kept."""
    if limit is not None:
        for checkpoint in _sorted_checkpoints(directory)[: -max(1, limit)]:
            shutil.rmtree(checkpoint, ignore_errors=True)  # another replica may be deleting it too


def _sorted_checkpoints(directory: Path) -> list[Path]:
    found = {checkpoint_number(path): path for path in directory.glob("checkpoint_*")}
    return [found[number] for number in sorted(candidate for candidate in found if candidate is not None)]
