"""What the loop and the Trainer both do around a step: record it, hold, and inject the kill."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import torch

from benchmarks.gpu import timeline
from benchmarks.gpu.plan import FIGURES, HOLD, RELEASE, SNAPSHOT, Plan

HOLD_POLL_S = 0.01


class Probe:
    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._is_on_gpu = plan.workload.device == "cuda"
        self._has_begun = False

    def set_up(self) -> None:
        self._synchronize()
        timeline.record(".", timeline.SETUP)

    def before_step(self, finished: int, snapshot_step: int | None = None) -> None:
        """Call this with the number of finished steps, after any save that follows the last of them."""
        if not self._has_begun:
            self._has_begun = True
            self._synchronize()
            timeline.record(".", timeline.LOADED, finished)
        if snapshot_step is not None:
            timeline.record(".", SNAPSHOT, snapshot_step)
        if finished and finished == self._plan.hold_after and not Path(RELEASE).exists():
            self._hold()
        time.sleep(self._plan.workload.sleep_s)

    def after_step(self, finished: int) -> None:
        self._synchronize()
        if finished == self._plan.steps:
            self._record_memory("after the resume")
        timeline.record(".", timeline.STEP, finished)

    def _hold(self) -> None:
        self._record_memory("before the kill")
        timeline.record(".", HOLD)
        while not Path(RELEASE).exists():
            time.sleep(HOLD_POLL_S)
        if self._plan.kills_itself:
            timeline.record(".", timeline.FAULT, detail=timeline.KILL)
            os.kill(os.getpid(), signal.SIGKILL)

    def _synchronize(self) -> None:
        """Wait as ``loss.item()`` would. A wait for the whole device would include background copies."""
        if self._is_on_gpu:
            torch.cuda.current_stream().synchronize()

    def _record_memory(self, moment: str) -> None:
        if self._is_on_gpu:
            free, total = torch.cuda.mem_get_info()
            figures = {
                f"peak of GPU tensors {moment}": torch.cuda.max_memory_allocated() / 2**20,
                f"used GPU memory {moment}": (total - free) / 2**20,
            }
            timeline.record(".", FIGURES, detail=json.dumps(figures))
