"""Rank 0 reads a stream for all ranks, as under the Trainer. The last batch of each epoch is padded."""

from __future__ import annotations

import os

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.one_world import common, test_streams

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again

features, accelerator = common.begin(), Accelerator(cpu=True)
stream = test_streams.ForgetsItsBuffer() if "inexact" in features else test_streams.Counting()
loader = accelerator.prepare(DataLoader(stream, 8, num_workers=2 * ("workers" in features)))
model, seen, saver = torch.nn.Linear(1, 1), [], None
optimizer = torch.optim.SGD(model.parameters())
if directory := os.environ.get("CHECKPOINTS"):
    saver = Checkpointer(directory, model, optimizer, {"seen": seen}, loader=loader)
for _ in saver.epochs(2) if saver else range(2):
    for batch in loader:
        seen.append(batch["x"].double().sum().item() + torch.rand(()).item())
        common.inject(len(seen))
        optimizer.step()
common.write_result(model, seen=seen)
accelerator.wait_for_everyone()
