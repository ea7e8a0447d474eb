"""Writes the stored-file fixtures with the release on ``PYTHONPATH``."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from procguard.core import StateManager
from procguard.lighthouse.epoch_file import EpochFile

directory = Path(sys.argv[1])
shutil.rmtree(directory, ignore_errors=True)
EpochFile(directory / "lighthouse", wall_clock_ms=1_800_000_000_000).close()

state = StateManager(directory / "state.json", boot_id="fixture")
state.update_worker_state("trainer", note="训练", shards=[1, 2])
state.add_task("assigned", {"path": "data/*.tar"}, "trainer")
state.enqueue_task("queued", [0.5, None])
state.close()

for lock in directory.rglob("*lock"):
    lock.unlink()
