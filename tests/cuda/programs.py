"""Training programs that run on emulated GPUs. The ``jobs`` module forks one process per rank."""

from __future__ import annotations

import gc
import json
import os
import signal
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel as TorchDDP
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.torch import Checkpointer, ProcessGroupGloo, prepare
from procguard.adapters.torch.replicas.gradients import ddp
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.programs import await_file, die, is_alone_after_kill, replica
from tests.adapters.torch.reference import MAX_NORM, SAMPLES, WIDTH, Net, optimizer_of
from tests.cuda.emulator import kernels, variable
from tests.harness.forkserver import serve

BATCH, GLOBAL_BATCH = 3, 12
INPUTS = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1))


def distribute(model, mode):
    model.cuda()
    if mode == "ddp":
        return TorchDDP(model)
    if "fsdp" in mode:
        options = {}
        if "bf16" in mode:
            options["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
        if "offload" in mode:
            options["offload_policy"] = CPUOffloadPolicy()
        for module in (*model.blocks, model):
            fully_shard(module, **options)
    return model


def loss_of(model, indices):
    """Return the reference model's loss, computed on a device that lags behind the host."""
    inputs = INPUTS[indices.cpu()].pin_memory().cuda(non_blocking=True)
    kernels.occupy(0.03)
    return (model(inputs).float() - inputs[:, :1].sin()).square().mean()


def weights(model):
    whole = [each.detach().cuda() for each in model.parameters()]
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in whole]
    return torch.cat([each.flatten() for each in whole]).tolist()


def is_last_rank():
    return dist.get_rank() == dist.get_world_size() - 1


def clip(model):
    if next(model.parameters()).is_cuda:
        model.clip_grad_norm_(MAX_NORM)
        return
    # The gradient shards are offloaded to the CPU, but NCCL needs CUDA tensors.
    shards = [each.grad.to_local() for each in model.parameters()]
    dist.all_reduce(squares := sum(each.square().sum() for each in shards).cuda())
    torch._foreach_mul_(shards, min(1, MAX_NORM / (squares.sqrt().item() + 1e-6)))


def train_step(model, optimizer, loader, scaler=None):
    """Run one training step, and return whether it committed."""
    optimizer.zero_grad()
    batches = loader.micro_batches()
    for batch in batches:
        loss = loss_of(model, batch) / len(batches)
        (scaler.scale(loss) if scaler else loss).backward()
    if not next(model.parameters()).is_cuda:
        batches.average(loss)  # a collective within the replica, where NCCL needs a CUDA tensor
    if scaler:
        scaler.unscale_(optimizer)
    clip(model)
    if not scaler:
        return optimizer.step()
    committed = scaler.step(optimizer)
    scaler.update(None if committed else scaler.get_scale())
    return committed


class Stream(IterableDataset):
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield self.position % SAMPLES

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def prepared(net, mode, streams=False, **options):
    model = distribute(net, mode)
    sgd, scheduler = optimizer_of(model)
    loader = DataLoader(Stream() if streams else range(SAMPLES), BATCH)
    options["pg"] = ProcessGroupGloo() if dist.get_backend() == "gloo" else None
    return prepare(model, sgd, loader, scheduler, global_batch_size=GLOBAL_BATCH, **options)


def kill_and_rejoin(role, mode, scaled=False, environ=None, **options):
    """The victim is killed during backward. The survivor trains alone, and then both finish."""
    os.environ.update(environ or {})
    net, state = Net(replica()), {"shared": 0}
    scaler = torch.amp.GradScaler(init_scale=4.0, growth_interval=2) if scaled else None

    def load(saved):
        state.update(saved["counts"])
        if scaler:
            scaler.load_state_dict(saved["scaler"])

    def register_kill_hook(module, inputs, output):
        if role == "victim" and state["shared"] == 3 and is_last_rank():
            output.register_hook(die)

    net.blocks[0].register_forward_hook(register_kill_hook)
    if role != "survivor":
        await_file("survivor joined" if role == "victim" else "trained alone")
    manager, model, optimizer, loader = prepared(
        net,
        mode,
        check_state_every=2,
        state_dict=lambda: {"counts": dict(state), "scaler": scaler and scaler.state_dict()},
        load_state_dict=load,
        **options,
    )
    Path(f"{role} joined").touch()
    await_file("victim joined")
    while state["shared"] < 6:
        if train_step(model, optimizer, loader, scaler):
            state["shared"] += manager.num_participants() == 2
            if is_alone_after_kill(manager):
                Path("trained alone").touch()
                await_file("restarted joined")
        if manager.num_participants() == 1:
            time.sleep(0.1)  # limits the number of steps, and therefore the accumulated rounding error
    result = {
        "weights": weights(model),
        "steps": manager.current_step(),
        "diverged": len(manager.divergences()),
        "scale": scaler and scaler.get_scale(),
    }
    manager.shutdown()
    return result


def with_checkpoints(mode, steps, dies_at=None, pinning_fails=False):
    """Resume from the newest checkpoint, if any, and train."""
    variable("pinning_fails").value = pinning_fails
    is_resumed = Path("checkpoints").exists()
    dist.barrier()
    manager, model, optimizer, loader = prepared(
        Net(int(is_resumed)), mode, checkpoint_dir="checkpoints", checkpoint_every=1
    )
    first = manager.current_step()
    while manager.current_step() < steps:
        train_step(model, optimizer, loader)
        saved = manager.checkpoint_status().checkpoint_step or 0
        if dies_at is not None and saved >= dies_at and dist.get_rank() == 0:
            # Only rank 0 exits, because ranks learn of a checkpoint at different times and the test waits for
            # rank 0.
            die()
    result = {"weights": weights(model), "first": first}
    manager.shutdown()
    return result


def swapped_weights():
    """Add 1 to each weight per step, and swap other values in between. Return each checkpoint's values."""
    model = torch.nn.Linear(512, 1024, bias=False).cuda()  # large enough for a background copy
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    model.weight.data.zero_()
    with Checkpointer("checkpoints", model, optimizer, checkpoint_every=1, keep_checkpoints=99) as saver:
        for step in range(1, 13):
            model.weight.grad = torch.full_like(model.weight, -1)
            optimizer.step()
            saver.end_step()
            model.weight.data.fill_(-1)
            torch.cuda.synchronize()
            time.sleep(0.1)
            model.weight.data.fill_(step)
    directory, values = CheckpointDirectory(Path("checkpoints")), {}
    for step in directory.steps():
        saved = {"model": {"weight": torch.empty(1024, 512)}}
        dcp.load(saved, checkpoint_id=directory.dir_of(step), no_dist=True)
        values[step] = saved["model"]["weight"].unique().tolist()
    return values


def slow_peer(fault):
    """Train while replica 1 heals slowly or hangs in backward.

    Return the outcome and participant count of each attempted step, and the IDs of the failed replicas.
    """
    net = Net()
    loss_of(net.cuda(), torch.arange(1)).backward()  # so that the first step is as short as the others

    def hang(gradient):
        if fault == "hangs" and replica() and manager.current_step() == 2:
            threading.Event().wait()

    net.blocks[0].up.weight.register_hook(hang)
    if replica():
        await_file("0 joined")
    manager, model, optimizer, loader = prepared(
        net,
        "plain",
        min_replica_size=2 if fault == "heals" else 1,
        progress_timeout=timedelta(seconds=4),
        state_dict=dict,
        load_state_dict=lambda _: time.sleep(6 if fault == "heals" else 0),
    )
    Path(f"{replica()} joined").touch()
    with manager.pause_progress("the peer is starting"):
        await_file("1 joined")
    attempts = []
    while manager.current_step() < 4:
        optimizer.zero_grad()
        for batch in loader.micro_batches():
            loss = loss_of(model, batch)
            loss.backward()
        loss.item()  # blocks the host in the user's code until the gradients have been averaged
        attempts.append([optimizer.step(), manager.num_participants()])
    failed = [each.replica_id for each in manager.failures() if not each.left]
    manager.shutdown()
    return {"attempts": attempts, "failed": failed}


def stops_while_waiting():
    """Send replica 0 a stop signal while its GPU waits for replica 1, which is stalled."""
    manager, model, optimizer, loader = prepared(Net(), "plain", min_replica_size=2, stop_signals=["SIGUSR1"])
    timer = threading.Timer(1, os.kill, (os.getpid(), signal.SIGUSR1))
    while not manager.should_stop():
        if manager.current_step() == 4 and replica():
            await_file("never")
        if manager.current_step() == 4 and timer.ident is None:
            timer.start()  # once, because a second signal could arrive after shutdown removed the handler
        optimizer.zero_grad()
        for batch in loader.micro_batches():
            loss = loss_of(model, batch)
            loss.backward()
        loss.item()
        optimizer.step()
    manager.shutdown()
    return manager.current_step()


def costs(mode, **options):
    """Return each step's host synchronizations and collectives across replicas, and the number of buckets."""
    manager, model, optimizer, loader = prepared(Net(), mode, min_replica_size=2, **options)
    counters, steps = [variable("host_synchronizations"), variable("nonblocking_collectives")], []
    while manager.current_step() < 8:
        before = [each.value for each in counters]
        train_step(model, optimizer, loader)
        steps.append([each.value - old for each, old in zip(counters, before, strict=True)])
    manager.shutdown()
    return {"steps": steps, "buckets": len(model._buckets)}


def large_error(factor):
    """Train with one wrong backward pass on the last rank of replica 1."""
    net, factors = Net(), [factor]
    manager, model, optimizer, loader = prepared(net, "fsdp", min_replica_size=2, check_outliers=True)

    def corrupt(module, inputs, output):
        if replica() and is_last_rank() and manager.current_step() == 5 and factors:
            output.register_hook(lambda gradient: gradient * factors.pop())

    net.blocks[0].up.register_forward_hook(corrupt)
    while manager.current_step() < 7:
        train_step(model, optimizer, loader)
    result = {"weights": weights(model)}
    manager.shutdown()
    return result


def nonfinite(mode, poisoned):
    """Train with a NaN gradient on the last rank of replica 1 in each of the given steps."""
    net = Net()
    model = distribute(net, mode)
    sgd, scheduler = optimizer_of(model)
    manager, model, optimizer, _ = prepare(model, sgd, None, scheduler, min_replica_size=2)

    def poison(module, inputs, output):
        if replica() and is_last_rank() and manager.current_step() in poisoned:
            output.register_hook(lambda gradient: gradient * torch.nan)

    net.blocks[0].up.register_forward_hook(poison)
    commits = []
    while manager.current_step() < 6:
        optimizer.zero_grad()
        first = GLOBAL_BATCH * manager.current_step() + BATCH * (2 * replica() + dist.get_rank())
        loss_of(model, torch.arange(first, first + BATCH) % SAMPLES).backward()
        clip(model)
        commits.append(optimizer.step())
    result = {"weights": weights(model), "commits": commits}
    manager.shutdown()
    return result


def peak_memory(mode, is_native=False):
    """Return the peak bytes of device memory in each kind of step, with AdamW."""
    net = torch.nn.Sequential(*(torch.nn.Linear(128, 128, bias=False) for _ in range(16))).cuda()
    for module in (*net, net) if mode == "fsdp" else ():
        fully_shard(module)
    optimizer = adamw = torch.optim.AdamW(net.parameters())
    kinds = ["first", "second", "steady"]
    if not is_native:
        manager, net, optimizer, _ = prepare(net, adamw, None, min_replica_size=2)
        kinds += ["failed", "retried", "healing", "steady again", "healing after a restart"]
    peaks = {}
    # The garbage collector is triggered by object counts, so a real job may take many steps without a
    # collection.
    gc.disable()
    for kind in kinds:
        if kind.startswith("healing") and replica():
            manager.load_state_dict({"step": 0, "batches_committed": 0})
            if "restart" in kind:
                adamw.state.clear()
        torch.cuda.synchronize()
        torch.cuda.reset_peak_memory_stats()
        while True:
            optimizer.zero_grad()
            loss = net(torch.ones(2, 128, device="cuda")).square().mean()
            if kind == "failed" and replica():
                time.sleep(0.5)  # lets the other replica launch its collectives
                manager.report_error(RuntimeError("injected"))
            loss.backward()
            if optimizer.step() is not False or kind == "failed":
                break
        peaks[kind] = torch.cuda.max_memory_allocated()
    if not is_native:
        manager.shutdown()
    return {"peaks": peaks, "weights": sum(weights(net))}


def two_optimizers(style):
    """Return the bytes of device memory at the peak of a steady step and after it, and the weights."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(64, 64, bias=False) for _ in range(8))).cuda()
    optimizers = [torch.optim.AdamW(part.parameters()) for part in (net[:-1], net[-1])]
    if style != "native":
        manager, net, optimizers, _ = prepare(net, optimizers, None, min_replica_size=2)
    for _ in range(3):
        torch.cuda.synchronize()
        torch.cuda.reset_peak_memory_stats()
        for optimizer in optimizers:
            optimizer.zero_grad()
        net(torch.ones(2, 64, device="cuda")).square().mean().backward()
        for step in [optimizers[0].step_all] if style == "step_all" else [each.step for each in optimizers]:
            step()
    result = {"peak": torch.cuda.max_memory_allocated(), "after": torch.cuda.memory_allocated()}
    if style != "native":
        manager.shutdown()
    return result | {"weights": weights(net)}


def run(programs, args):
    """Run one rank. Each replica sees its own GPUs, as under ``procguard-run --replicas``."""
    name, arguments, log = args[0], json.loads(args[1]), Path(args[2])
    os.chdir(log.parent)
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    visible = ",".join(str(replica() * ranks + each) for each in range(ranks))
    os.environ.update(CUDA_VISIBLE_DEVICES=visible, LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(ranks))
    torch.cuda.set_device(rank)
    store = dist.FileStore(os.environ["TORCHELASTIC_RUN_ID"], ranks)
    dist.init_process_group(arguments.pop("backend", "nccl"), store=store, rank=rank, world_size=ranks)
    log.with_suffix(".json").write_text(json.dumps(programs[name](**arguments)))
    dist.barrier()
    os._exit(0)


if __name__ == "__main__":
    ddp.FIRST_BUCKET_MB = ddp.SMALL_BUCKET_MB = 1e-4  # many buckets, as in a large model
    kernels.install()
    serve(lambda args: run(globals(), args))
