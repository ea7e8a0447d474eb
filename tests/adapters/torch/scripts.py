"""Ordinary training scripts. Some can also run in one process without ProcGuard, as a reference."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from procguard.adapters.torch import (
    DistributedDataParallel,
    Manager,
    Optimizer,
    ProcessGroupGloo,
    job_rank,
    prepare,
)
from procguard.errors import ReplicasDiverged
from procguard.wire.divergence import has_diverged
from tests.adapters.torch.programs import await_file, distribute, replica, weights
from tests.adapters.torch.reference import WIDTH, Net, loss_of

SAMPLES, BATCH, EPOCHS = 48, 12, 5
STEPS = EPOCHS * SAMPLES // BATCH


def die_once(condition):
    """Kill rank 0 of replica 1 the first time that ``condition`` is true."""
    if condition and replica() == 1 and dist.get_rank() == 0 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def data(use_procguard, **options):
    """Return the loader. With ProcGuard, each batch is divided among the ranks of two replicas."""
    size = BATCH // (2 * dist.get_world_size()) if use_procguard else BATCH
    return DataLoader(
        range(SAMPLES), size, shuffle=True, generator=torch.Generator().manual_seed(5), **options
    )


def classifier(use_procguard=True, mode="plain", loop="epochs", dies_at=9, **options):
    """Train with a per-epoch scheduler and loss weight, a GradScaler, and an average of the weights."""
    model = distribute(Net(), mode) if use_procguard else Net()
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5), data(use_procguard)
    scheduler = lr_scheduler.StepLR(optimizer, 2, 0.5)
    scaler = torch.amp.GradScaler("cpu", growth_interval=3, enabled=mode != "fsdp")
    if use_procguard:
        manager, model, optimizer, loader = prepare(model, optimizer, loader, min_replica_size=2, **options)
        next(iter(loader))
    average = AveragedModel(model) if mode == "plain" else None
    if use_procguard and average is not None:
        manager.register_state_dict_fn("average", average.load_state_dict, average.state_dict)
    for epoch in loader.epochs(EPOCHS) if use_procguard and loop == "epochs" else range(EPOCHS):
        weight = 1 + epoch / 10
        for batch in loader:
            die_once(use_procguard and manager.current_step() == dies_at)
            optimizer.zero_grad()
            scaler.scale(weight * loss_of(model, batch)).backward()
            committed = scaler.step(optimizer) is not False
            scaler.update()
            if committed and average is not None:
                average.update_parameters(model)
        scheduler.step()
    result = {"weights": weights(model) + (weights(average) if average else []), "scale": scaler.get_scale()}
    if use_procguard:
        result["diverged"] = len(manager.divergences())
        manager.shutdown()
        result["is_main"] = manager.is_main_process
    return result


def language_model(use_procguard=True):
    """Train without a loader, and add a parameter group after ``prepare``.

    The scheduler is created last and is stepped in each iteration.
    """
    model = Net()
    optimizer = torch.optim.AdamW(model.blocks.parameters(), 0.01)
    if use_procguard:
        manager, model, optimizer, _ = prepare(model, optimizer, None, min_replica_size=2)
    if len(optimizer.param_groups) == 1:
        optimizer.add_param_group({"params": model.head.parameters(), "lr": 0.02})
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in manager.steps(STEPS) if use_procguard else range(STEPS):
        rows = torch.arange(step, step + 4)
        loss = loss_of(model, rows.chunk(2)[job_rank()] if use_procguard else rows) * (1 + step / 10)
        die_once(use_procguard and step == 7)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return {"weights": weights(model), "diverged": len(manager.divergences()) if use_procguard else 0}


def gan(use_procguard=True, mode="plain", index="job", **options):
    """Train a GAN whose generator uses the updated critic and skips every third batch.

    A replica is killed between the critic's update and the generator's update.
    """
    generator, critic = nn.Sequential(Net(1), nn.Linear(1, WIDTH)), Net(2)
    if mode == "fsdp" and use_procguard:
        generator.blocks = []
        generator, critic = distribute(generator, mode), distribute(critic, mode)
    of_generator, of_critic = (torch.optim.Adam(each.parameters(), 0.01) for each in (generator, critic))
    scheduler, loader = lr_scheduler.ExponentialLR(of_critic, 0.95), data(use_procguard)
    if use_procguard:
        manager, (generator, critic), (of_generator, of_critic), loader = prepare(
            [generator, critic], [of_generator, of_critic], loader, min_replica_size=2, **options
        )
    table = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(3))
    for _ in loader.epochs(3) if use_procguard else range(3):
        for i, batch in loader.enumerate() if use_procguard and index == "job" else enumerate(loader):
            of_critic.zero_grad()
            (critic(table[batch].cos()) - 1).square().mean().backward()
            fake = generator(table[batch])
            critic(fake.detach()).square().mean().backward()
            of_critic.step()
            scheduler.step()
            die_once(use_procguard and manager.current_step() == (6 if index == "job" else 5))
            if i % 3:
                of_generator.zero_grad()
                (critic(fake) - 1).square().mean().backward()
                of_generator.step()
    return {
        "weights": weights(generator) + weights(critic),
        "diverged": len(manager.divergences()) if use_procguard else 0,
    }


def delay_the_last_quorum(abort):
    """Hold the quorum that announces the divergence until replica 1 has left."""
    install = abort.install

    def install_late(quorum):
        while any(map(has_diverged, quorum.participants)) and not any(Path().glob("1-0-*.json")):
            time.sleep(0.2)
        return install(quorum)

    abort.install = install_late


def faulty(fault, slow_peer=False):
    """Train replicas whose states differ as ``fault`` specifies. Return the error, if any."""
    model, own = Net(), {"seen": 0}
    sgd = torch.optim.SGD(model.parameters(), 0.05)
    plateau = lr_scheduler.ReduceLROnPlateau(sgd, patience=0, factor=0.5)
    manager, _, optimizer, loader = prepare(
        model, sgd, data(True), min_replica_size=2, state_dict=own.copy, load_state_dict=own.update
    )
    if slow_peer and not replica():
        delay_the_last_quorum(manager._abort)
    try:
        for count, epoch in enumerate(loader.epochs(EPOCHS)):
            if fault == "own epoch counter":
                sgd.param_groups[0]["lr"] = 0.05 / (1 + count)
            for batch in loader:
                die_once(manager.current_step() == 5 and fault not in ("own rate", "own noise"))
                optimizer.zero_grad()
                loss_of(model, batch).backward()
                if replica() and fault in ("rounding", "own rate"):
                    model.head.weight.grad *= 1 + (1e-6 if fault == "rounding" else 0.1)
                optimizer.step()
                if fault == "own noise":
                    model.head.weight.data.mul_(1 - 0.01 * (1 + replica()))
                own["seen"] += replica() if fault == "own state" else 0
            if fault == "own metric":
                plateau.step(epoch * (-1 if replica() else 1))
            if fault == "best weights" and epoch == EPOCHS - 1 and manager.is_main_process:
                for each in model.parameters():
                    each.data.mul_(2)
        manager.shutdown()
    except ReplicasDiverged as error:
        manager.shutdown()
        return {"error": str(error)}
    return {"error": None, "weights": weights(model), "rate": sgd.param_groups[0]["lr"]}


def slow_joiner(mode):
    """Replica 1 joins late, and lets the job advance during its setup and its first forward pass."""
    model, state = distribute(Net(replica()), mode), {"shared": 0}
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = lr_scheduler.ExponentialLR(sgd, 0.99)
    if replica():
        await_file("step 3")
    manager, model, optimizer, loader = prepare(
        model, sgd, DataLoader(range(SAMPLES), 6), state_dict=state.copy, load_state_dict=state.update
    )
    first, stale, attempts = manager.current_step(), 0, []
    if replica():
        await_file(f"step {first + 3}")
    for epoch in loader.epochs(1000):
        for batch in loader:
            if replica() and not attempts:
                await_file(f"step {first + 12}")
            is_stale = epoch != loader.epoch and manager.is_participating()
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            attempts.append(optimizer.step())
            stale += attempts[-1] and is_stale
            state["shared"] += attempts[-1] and manager.num_participants() == 2
            Path(f"step {manager.current_step()}").touch()
            if state["shared"] == 4:
                result = {"first": first, "stale": stale, "discarded": attempts.count(False)}
                return result | {"weights": weights(model), "diverged": len(manager.divergences())}
            time.sleep(0.05 * (manager.num_participants() == 1))
        assert attempts[-1], "the epoch had no committed step"
        scheduler.step()
    raise AssertionError("the replica never joined")


def surplus_passes():
    """Loop over epochs with ``range`` after reading the job's step.

    Because the script has read the step, a restarted replica does not skip the loop's first iterations.
    """
    model = Net()
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    manager, model, optimizer, loader = prepare(model, sgd, data(True), min_replica_size=2)
    first = manager.current_step()
    print("starting at step", first)
    for _ in range(EPOCHS):
        for batch in loader:
            die_once(manager.current_step() == 9)
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
    manager.shutdown()
    return manager.current_step()


def early_stop(is_shared, first, **options):
    """Train until early stopping triggers, which happens first on replica ``first``.

    If ``is_shared``, the replicas average the stopping metric. Otherwise, each replica uses its own.
    """
    model = Net()
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    manager, model, optimizer, loader = prepare(model, sgd, data(True), **options)
    Path(f"joined {replica()}").touch()
    await_file(f"joined {1 - replica()}")
    for epoch in loader.epochs(1000):
        for batch in loader:
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
        metric = (epoch >= 2) * (replica() == first)
        if manager.average(metric) if is_shared else metric:
            break
    manager.shutdown()
    return {"weights": weights(model), "epoch": loader.epoch, "is_main": manager.is_main_process}


def own_batches(seeded_by):
    """Train on random batches, which differ between replicas only if ``seeded_by`` is ``"job_rank"``."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(0.2), nn.Linear(WIDTH, 1))
    manager, model, optimizer, _ = prepare(
        model, torch.optim.SGD(model.parameters(), 0.01), None, min_replica_size=2
    )
    torch.manual_seed(job_rank() if seeded_by != "RANK" else 0)
    rows = torch.Generator().manual_seed(job_rank() if seeded_by == "job_rank" else 0)
    for _ in manager.steps(9):
        optimizer.zero_grad()
        loss_of(
            model.module if seeded_by == "RANK" else model, torch.randint(40, (4,), generator=rows)
        ).backward()
        optimizer.step()
    manager.shutdown()


def models_in_turns(widths):
    """Train two models with opposite targets in alternating steps, using a Manager directly."""
    models = [nn.Linear(width, 1, bias=False) for width in widths]
    sgds = [torch.optim.SGD(each.parameters(), 0.2) for each in models]
    manager = Manager(ProcessGroupGloo(), None, None, 2, use_async_quorum=False)
    for number, each in enumerate(models):
        manager.register_state_dict_fn(str(number), each.load_state_dict, each.state_dict)
    wrapped = [DistributedDataParallel(manager, each) for each in models]
    optimizers, turn = [Optimizer(manager, each) for each in sgds], 0
    while manager.current_step() < 60:
        optimizers[turn].zero_grad()
        die_once(turn == 0 and manager.current_step() >= 10)
        (wrapped[turn](torch.eye(widths[turn])) - (1, -1)[turn]).square().sum().backward()
        optimizers[turn].step()
        turn = 1 - turn
    manager.shutdown()
    return [each.weight.mean().item() for each in models]
