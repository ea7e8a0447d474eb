"""One replica of the job in which ``benchmarks.heal`` measures a whole heal through ``prepare()``.

Arguments: the lighthouse's address, the replica's number, the model and the size of its state in bytes.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch

from benchmarks.crowd import emit
from benchmarks.heal import FLOAT_BYTES, LORA, memory_bytes
from procguard.adapters.torch import prepare
from procguard.client.healing.fetch import CheckpointFetch

WIDTH, ADAPTER_RANK = 1024, 8
ADAM_COPIES = 3
STEPS_ALONE, STEPS_TOGETHER = 3, 3


class Adapted(torch.nn.Module):  # type: ignore[misc]
    """A frozen layer with a trained low-rank update."""

    def __init__(self) -> None:
        super().__init__()
        self.base = torch.nn.Linear(WIDTH, WIDTH, bias=False).requires_grad_(False)
        self.down = torch.nn.Linear(WIDTH, ADAPTER_RANK, bias=False)
        self.up = torch.nn.Linear(ADAPTER_RANK, WIDTH, bias=False)

    def forward(self, inputs: Any) -> Any:
        return self.base(inputs) + self.up(self.down(inputs))


def model_of(kind: str, size_bytes: int) -> Any:
    layers = max(ADAM_COPIES, size_bytes // (WIDTH * WIDTH * FLOAT_BYTES))
    if kind == LORA:
        blocks = [Adapted() for _ in range(layers)]
    else:
        blocks = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers // ADAM_COPIES)]
    norm = torch.nn.LayerNorm(WIDTH, elementwise_affine=False)  # without it, the gradients would vanish
    return torch.nn.Sequential(*(each for block in blocks for each in (block, norm)))


def record_fetches() -> list[CheckpointFetch]:
    """Return a list that collects each of this process's requests to a source."""
    fetches, run = [], CheckpointFetch.run

    def recording_run(self: CheckpointFetch) -> Any:
        fetches.append(self)
        return run(self)

    CheckpointFetch.run = recording_run  # type: ignore[method-assign]
    return fetches


def train(replica: int, kind: str, size_bytes: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    fetches, module = record_fetches(), model_of(kind, size_bytes)
    adam = torch.optim.AdamW([each for each in module.parameters() if each.requires_grad], lr=1e-4)
    samples = torch.utils.data.DataLoader(range(10**6))
    manager, model, optimizer, loader = prepare(module, adam, samples, min_replica_size=1)
    # The count is part of the state, so that both replicas stop after the same step.
    shared = {"steps": 0}
    manager.register_state_dict_fn("shared", shared.update, shared.copy)
    inputs, targets = torch.randn(2, 2, WIDTH)
    step_s, last_at = [], time.monotonic()
    for _ in loader:
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        if not optimizer.step():
            continue
        step_s.append(time.monotonic() - last_at)
        last_at = time.monotonic()
        shared["steps"] += manager.num_participants() == 2
        if shared["steps"] == STEPS_TOGETHER:
            break
        if manager.current_step() == STEPS_ALONE and not replica:
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            moments = [each for state in adam.state.values() for each in state.values()]
            state_bytes = sum(each.nbytes for each in (*module.parameters(), *moments))
            emit(steady_bytes=memory_bytes("VmRSS"), state_bytes=state_bytes)
            step_s.clear()
    peak_bytes = memory_bytes("VmHWM")
    manager.shutdown()  # raises if the replicas' weights differ
    emit(peak_bytes=peak_bytes, step_s=step_s, received_bytes=sum(each.received_bytes for each in fetches))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    os.environ["PROCGUARD_LIGHTHOUSE"], os.environ["REPLICA_GROUP_ID"] = sys.argv[1:3]
    train(int(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
