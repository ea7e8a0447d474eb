"""Replicas with ``prepare()`` and a fixed global batch. Under torchrun, one process takes the whole batch."""

# ruff: noqa: E402

from __future__ import annotations

import os
import time

from tests.gpu.scripts.this_worker import DIRECTORY, PLAN, REPLICA, record_start

record_start()

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from benchmarks.gpu import timeline
from tests.gpu.plan import STEPS
from tests.gpu.scripts import injection, instruments, networks
from tests.gpu.scripts.networks import BATCH
from tests.harness.devices import BACKEND, DEVICE, IS_EMULATED
from tests.harness.waiting import LONG_DEADLINE_S, until

GLOBAL_BATCH = 4 * BATCH
STEPS_PER_EPOCH = 10
STEPS_ALONE = 2
STEP_ALONE_S = 0.5
"""Leaves a replica that is about to join enough steps for that."""


def train_plainly(network, optimizer, data):
    for done in range(STEPS):
        optimizer.zero_grad()
        networks.loss_of(network, data.split(GLOBAL_BATCH)[done % STEPS_PER_EPOCH].to(DEVICE)).backward()
        optimizer.step()
        instruments.after_step(done + 1, network, optimizer)


def has_victim_restarted():
    setups = [event for event in timeline.read(DIRECTORY) if event.kind == timeline.SETUP]
    return sum(event.rank == PLAN.victim for event in setups) > 1


def let_victim_return(manager):
    if PLAN.fault == "freeze":
        injection.resume_frozen_victim()
        return
    with manager.pause_progress("the other replica restarts"):
        until(has_victim_restarted, "the other replica has restarted", LONG_DEADLINE_S, pause_s=0.1)


def train_as_replica(network, plain_optimizer, data):
    from procguard.adapters.torch import prepare

    if IS_EMULATED:  # its NCCL tells hosts apart by this variable, which only C code sees after putenv
        os.putenv("GROUP_RANK", str(REPLICA))
    if int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group(BACKEND)
    instruments.before_loading()
    manager, model, optimizer, loader = prepare(
        network, plain_optimizer, DataLoader(data, BATCH), global_batch_size=GLOBAL_BATCH
    )
    for done in manager.steps(STEPS):
        optimizer.zero_grad()
        batches = loader.micro_batches()
        instruments.before_step(done + 1)  # the step has its quorum, so the other replica enters a collective
        for batch in batches:
            (networks.loss_of(model, batch.to(DEVICE)) / len(batches)).backward()
        if not optimizer.step():
            continue
        instruments.after_step(manager.current_step(), network, plain_optimizer)
        if manager.num_participants() == 1:
            if manager.current_step() == PLAN.fault_step + STEPS_ALONE and injection.INJECTED.exists():
                let_victim_return(manager)
            time.sleep(STEP_ALONE_S)
    manager.shutdown()


def project(network):
    """Return a weighted sum of each parameter. Unlike a hash, it tolerates another order of additions."""
    flats = [weight.detach().cpu().flatten().double() for weight in network.parameters()]
    return torch.stack([(flat * torch.arange(len(flat)).cos()).sum() for flat in flats])


def main():
    instruments.set_up()
    torch.manual_seed(0)
    network = networks.transformer(dropout=0.0).to(DEVICE)
    initial = project(network)
    # With the default eps, AdamW turns the rounding errors of a zero gradient into full-size updates.
    optimizer = torch.optim.AdamW(network.parameters(), lr=1e-4, eps=1e-3, fused=PLAN.has("fused") or None)
    train = train_plainly if PLAN.is_plain else train_as_replica
    train(network, optimizer, networks.samples(STEPS_PER_EPOCH * GLOBAL_BATCH))
    instruments.finish(network.state_dict().values(), changes=(project(network) - initial).tolist())


if __name__ == "__main__":
    main()
