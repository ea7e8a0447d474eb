"""A fine-tuning job with large frozen weights, which a second replica joins."""

from __future__ import annotations

import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from procguard.adapters.torch import prepare
from procguard.client.healing import host_memory
from procguard.client.healing.fetch import CheckpointFetch
from tests.adapters.torch.programs import distribute, replica, whole
from tests.adapters.torch.reference import SAMPLES, TunedNet, loss_of, optimizer_of


def join_fine_tuning(mode, asynchronous, base, is_short_of_memory):
    """``base`` is what the joining replica's first frozen layer is: "same", "other" or "changed later"."""
    fetches, run = [], CheckpointFetch.run
    CheckpointFetch.run = lambda self: fetches.append(self) or run(self)
    if is_short_of_memory:
        host_memory.spare_bytes = lambda ranks: 0
    net = TunedNet()
    if replica() and base == "other":
        net.blocks[0].weight.data.copy_(net.blocks[0].weight.flip(0))
    model = distribute(net, mode)
    sgd, scheduler = optimizer_of(model)
    state, rank, participants = {"shared": 0}, dist.get_rank(), []
    manager, model, optimizer, loader = prepare(
        model,
        sgd,
        DataLoader(range(SAMPLES), 3),
        scheduler,
        use_async_quorum=asynchronous,
        state_dict=state.copy,
        load_state_dict=state.update,
    )
    if replica() and base == "changed later":
        net.blocks[0].weight.data.neg_()
    while state["shared"] < 3:
        for batch in loader:
            optimizer.zero_grad()
            if manager.is_participating():
                name = f"samples-{manager.current_step()}-{replica()}-{rank}"
                Path(name).write_text(json.dumps(batch.tolist()))
            loss_of(model, batch).backward()
            if optimizer.step():
                participants.append(manager.num_participants())
                state["shared"] += manager.num_participants() == 2
            if manager.num_participants() == 1:
                time.sleep(0.1)  # paces the job, which bounds the rounding error that accumulates
            if state["shared"] == 3:
                break
    weights = torch.cat([whole(each.detach()).flatten() for each in model.parameters()])
    torch.save(weights, f"weights-{replica()}-{rank}")
    manager.shutdown()
    return {"participants": participants, "received": sum(each.received_bytes for each in fetches)}
