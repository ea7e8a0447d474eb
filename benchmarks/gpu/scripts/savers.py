"""How the loop saves and resumes under each peer. Creating a saver loads the saved state, if there is any."""

from __future__ import annotations

import copy
import os
from typing import Any

import torch

from benchmarks.gpu.plan import DLROVER, PROCGUARD, TORCHRUN, Plan


class Saver:
    def __init__(self, plan: Plan, model: Any, optimizer: Any) -> None:
        self._plan = plan
        self._model = model
        self._optimizer = optimizer
        self.resumed_step = self._resume()

    def _resume(self) -> int:
        raise NotImplementedError

    def end_step(self, step: int) -> None:
        raise NotImplementedError

    def snapshot_step(self) -> int | None:
        """Return the step of the newest snapshot, if the peer chooses when to take them."""
        return None

    def close(self) -> None:
        pass

    def _state(self, step: int) -> dict[str, Any]:
        return {"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict(), "step": step}

    def _load(self, state: dict[str, Any]) -> int:
        self._model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        return int(state["step"])


class ProcGuardSaver(Saver):
    def _resume(self) -> int:
        from procguard import Checkpointer

        every = self._plan.snapshot_every
        settings: dict[str, Any] = {} if every is None else {"snapshot_every": every}
        self._checkpointer = Checkpointer(None, self._model, self._optimizer, **settings)
        return int(self._checkpointer.step)

    def end_step(self, step: int) -> None:
        self._checkpointer.end_step()

    def snapshot_step(self) -> int:
        return self._checkpointer.status().snapshot_step or 0

    def close(self) -> None:
        self._checkpointer.close()


class FileSaver(Saver):
    """Calls ``torch.save`` without ``fsync``, so the file may be written and read in the page cache."""

    def _resume(self) -> int:
        if not os.path.exists("last.pt"):
            return 0
        return self._load(torch.load("last.pt", map_location="cpu", mmap=True))

    def end_step(self, step: int) -> None:
        if step in self._plan.save_after:
            torch.save(self._state(step), "new.pt")
            os.replace("new.pt", "last.pt")


class FlashSaver(Saver):
    """Uses DLRover's Flash Checkpoint, and saves only to memory."""

    def _resume(self) -> int:
        from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer

        self._checkpointer = DdpCheckpointer(os.path.abspath("run"))
        if not (state := self._checkpointer.load_checkpoint()):
            return 0
        if self._plan.workload.device == "cpu":
            # The optimizer would otherwise train in the memory of the saved copy.
            state["optimizer"] = copy.deepcopy(state["optimizer"])
        return self._load(state)

    def end_step(self, step: int) -> None:
        from dlrover.trainer.torch.flash_checkpoint.ddp import StorageType

        if step in self._plan.save_after:
            self._checkpointer.save_checkpoint(step, self._state(step), storage_type=StorageType.MEMORY)


SAVERS: dict[str, type[Saver]] = {PROCGUARD: ProcGuardSaver, TORCHRUN: FileSaver, DLROVER: FlashSaver}
