"""An FSDP2 rank for ``benchmarks.checkpoint``: ``METHOD STEPS [KILL_AT ...]``.

METHOD is ``snapshot``, ``none``, or the steps between calls of ``async_save``. Each step also sleeps, as a
host does while a GPU computes, so that background work finds an idle core.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
import zlib
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

WIDTH, LAYERS, DEVICE_S = 512, 4, 0.15


class AsyncSaves:
    """Periodic checkpoints with ``dcp.async_save``, as a script without ProcGuard would write them."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, every: int) -> None:
        self._model, self._optimizer, self._every = model, optimizer, every
        self._group, self._pending = dist.new_group(backend="gloo"), list[Any]()
        self.step = max((int(path.parent.name) for path in Path().glob("saves/*/.metadata")), default=0)
        if self.step:
            state = self._state()
            dcp.load(state, checkpoint_id=f"saves/{self.step}")
            set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"])

    def _state(self) -> dict[str, Any]:
        return dict(zip(("model", "optim"), get_state_dict(self._model, self._optimizer), strict=True))

    def end_step(self) -> None:
        self.step += 1
        if self._every and self.step % self._every == 0:
            self.close()
            path = f"saves/{self.step}"
            self._pending.append(dcp.async_save(self._state(), checkpoint_id=path, process_group=self._group))

    def close(self) -> None:
        while self._pending:
            self._pending.pop().result()


def note(**fields: Any) -> None:
    if dist.get_rank() == 0:
        with open("journal.jsonl", "a", encoding="utf-8") as file:
            file.write(json.dumps(fields) + "\n")


def main(method: str, steps: int, kills: list[int]) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    saver: Any
    if method == "snapshot":
        from procguard.adapters.torch import Checkpointer

        saver = Checkpointer("checkpoints", model, optimizer)
    else:
        saver = AsyncSaves(model, optimizer, 0 if method == "none" else int(method))
    for step in range(saver.step, steps):
        torch.manual_seed(2 * step + dist.get_rank())
        optimizer.zero_grad()
        model(torch.randn(4, WIDTH)).square().mean().backward()
        time.sleep(DEVICE_S)
        if step in kills and dist.get_rank() == 1 and not (marker := Path(f"killed-{step}")).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        saver.end_step()
        if step == 0:
            note(at=time.monotonic())
    ended_at = time.monotonic()
    saver.close()
    weights = b"".join(each.detach().full_tensor().numpy().tobytes() for each in model.parameters())
    note(at=ended_at, weights=f"{zlib.crc32(weights):08x}")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), list(map(int, sys.argv[3:])))
