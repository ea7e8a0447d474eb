"""Training programs that ``jobs.Job`` runs in forked processes, one per rank."""

from __future__ import annotations

import json
import os
import signal
import time
import weakref
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel as TorchDDP
from torch.utils.data import DataLoader, DistributedSampler

from procguard.adapters.torch import (
    DistributedDataParallel,
    ElasticLoader,
    Manager,
    Optimizer,
    ProcessGroupGloo,
    ProcessGroupNCCL,
    job_rank,
    prepare,
)
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.errors import UsageError
from tests.adapters.torch import reference
from tests.adapters.torch.reference import MAX_NORM, SAMPLES, Net, loss_of, optimizer_of, token_losses
from tests.harness.forkserver import serve


def replica():
    return int(os.environ["REPLICA_GROUP_ID"])


def whole_mesh():
    return init_device_mesh("cpu", (dist.get_world_size(),))


def distribute(model, mode):
    """Apply the parallelism that ``mode`` names (DDP, FSDP or tensor parallelism) to ``model``."""
    if mode == "ddp":
        return TorchDDP(model)
    data_mesh = tensor_mesh = whole_mesh()
    if mode == "fsdp+tp":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
        data_mesh, tensor_mesh = mesh["dp"], mesh["tp"]
    if "tp" in mode:
        for block in model.blocks:
            parallelize_module(block, tensor_mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    if "fsdp" in mode:
        options = {}
        if mode == "fsdp-bf16":
            options["mp_policy"] = MixedPrecisionPolicy(param_dtype=torch.bfloat16)
        if mode == "fsdp-groups":
            options["shard_placement_fn"] = biases_on_another_mesh()
        for module in (*model.blocks, model):
            fully_shard(module, mesh=data_mesh, **options)
    return model


def biases_on_another_mesh():
    """Give each module two FSDP parameter groups."""
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult

    mesh = dist.DeviceMesh.from_group(dist.new_group(), "cpu", mesh_dim_names=("other",))
    other = ShardPlacementResult(Shard(0), FSDPMeshInfo(mesh, shard_mesh_dim=0))
    return lambda parameter: other if parameter.ndim == 1 else None


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def weights(model):
    return torch.cat([whole(each.detach()).flatten() for each in model.parameters()]).tolist()


def await_file(name):
    while not Path(name).exists():
        time.sleep(0.01)


def die(*_):
    Path("killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)


def is_alone_after_kill(manager):
    """Return whether this replica trains alone because its peer was killed.

    The step count is not a reliable sign, because the kill may also abort the survivor's previous step.
    """
    return manager.num_participants() == 1 and Path("killed").exists()


def await_turn(dies):
    """Delay the start of the replica that is killed, or of its replacement.

    If ``dies`` is true, wait until the first replica has joined. Otherwise, wait until the first replica has
    trained alone.
    """
    await_file("first joined" if dies else "trained alone")
    if not dies:
        Path("victim rejoined").touch()


def kill_and_rejoin(mode, asynchronous, order, accumulation, checkpointing, dies=False):
    """Train until two replicas have committed six steps together.

    If ``dies`` is true, this replica is killed during the backward pass that follows the third such step.
    """
    rank = dist.get_rank()
    net = Net(replica() + (10 * rank if mode == "plain" else 0), checkpointing)
    model = distribute(net, mode)
    sgd, scheduler = optimizer_of(model)
    state = {"shared": 0, "alone": 0}
    if replica():
        await_turn(dies)
    manager, model, optimizer, loader = prepare(
        model,
        sgd,
        DataLoader(range(SAMPLES), 3, shuffle=True),
        scheduler,
        batches_per_step=accumulation,
        use_async_quorum=asynchronous,
        check_state_every=4,
        state_dict=state.copy,
        load_state_dict=state.update,
    )
    Path("victim joined" if replica() else "first joined").touch()
    await_file("victim joined")

    def arm(module, inputs, output):
        if dies and state["shared"] == 3 and rank == dist.get_world_size() - 1 and output.requires_grad:
            output.register_hook(die)

    net.blocks[0].register_forward_hook(arm)
    commits, samples = [], []
    while state["shared"] < 6:
        for batch in loader:
            if order == "zero_grad first" and not samples:
                optimizer.zero_grad()
            samples += batch.tolist()
            name = "samples" if manager.is_participating() else "placeholders"
            Path(f"{name}-{manager.current_step()}-{replica()}-{rank}").write_text(json.dumps(samples))
            (loss_of(model, batch) / accumulation).backward()
            if len(samples) < 3 * accumulation:
                continue
            if mode in ("plain", "ddp", "fsdp"):
                norm = whole(torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM))
            else:
                norm = model.clip_grad_norm_(MAX_NORM)
            if optimizer.step():
                commits.append((manager.num_participants(), float(norm)))
                state["shared"] += manager.num_participants() == 2
                state["alone"] += is_alone_after_kill(manager)
            samples = []
            if order == "zero_grad last":
                optimizer.zero_grad()
            if state["alone"]:
                Path("trained alone").touch()
                await_file("victim rejoined")
            if manager.num_participants() == 1:
                time.sleep(0.1)  # paces the job, which bounds the rounding error that accumulates
            if state["shared"] == 6:
                break
    result = {"weights": weights(model), "commits": commits, "diverged": len(manager.divergences())}
    manager.shutdown()
    return result


def fixed_batch(mode, shares, tokens, asynchronous, dies=False):
    """Train with a fixed global batch: two replicas, then one after a kill, then two for three more steps."""
    model = distribute(Net(replica()), mode)
    sgd, scheduler = optimizer_of(model)
    state = {"shared": 0}
    if replica():
        await_turn(dies)
    manager, model, optimizer, loader = prepare(
        model,
        sgd,
        DataLoader(range(SAMPLES), 2),
        scheduler,
        global_batch_size=2 * shares * (1 if mode == "tp" else dist.get_world_size()),
        seed_micro_batches=tokens,
        use_async_quorum=asynchronous,
        state_dict=state.copy,
        load_state_dict=state.update,
    )
    Path("victim joined" if replica() else "first joined").touch()
    await_file("victim joined")
    losses = []
    while state["shared"] < 6:
        optimizer.zero_grad()
        batches, total = loader.micro_batches(), 0.0
        if tokens:
            divisor = batches.loss_divisor(sum((1 + batch % 4).sum() for batch in batches.peek()))
        for batch in batches:
            loss = (
                token_losses(model, batch).sum() / divisor if tokens else loss_of(model, batch) / len(batches)
            )
            if dies and state["shared"] == 3 and dist.get_rank() == dist.get_world_size() - 1:
                die()
            loss.backward()
            total += loss.detach()
        total = batches.average(total)
        model.clip_grad_norm_(MAX_NORM)
        if optimizer.step():
            losses.append(total)
            state["shared"] += manager.num_participants() == 2
            if is_alone_after_kill(manager):
                Path("trained alone").touch()
                await_file("victim rejoined")
        if manager.num_participants() == 1:
            time.sleep(0.1)  # paces the job, which bounds the rounding error that accumulates
    result = {"weights": weights(model), "losses": losses}
    manager.shutdown()
    return result


def nonfinite(mode, poisoned, steps=4, scaled=False, **options):
    """Train two replicas. In the ``poisoned`` steps, one gradient on the last rank of replica 1 is NaN."""
    net = Net()
    model = distribute(net, mode)
    sgd, scheduler = optimizer_of(model)
    scaler = torch.amp.GradScaler("cpu", enabled=scaled)
    loader = DataLoader(range(SAMPLES), 3)
    manager, model, optimizer, loader = prepare(model, sgd, loader, scheduler, min_replica_size=2, **options)
    is_victim = replica() == 1 and dist.get_rank() == dist.get_world_size() - 1

    def poison(module, inputs, output):
        is_retry = attempts and not attempts[-1]["committed"] and "global_batch_size" in options
        if is_victim and manager.current_step() in poisoned and not is_retry:
            output.register_hook(lambda gradient: gradient * torch.nan)

    net.blocks[0].up.register_forward_hook(poison)
    attempts = []
    while manager.current_step() < steps:
        optimizer.zero_grad()
        batches, samples = loader.micro_batches(), []
        for batch in batches:
            scaler.scale(loss_of(model, batch) / len(batches)).backward()
            samples += batch.tolist()
        scaler.unscale_(optimizer)
        model.clip_grad_norm_(MAX_NORM)
        committed = scaler.step(optimizer)
        scaler.update(None if committed else scaler.get_scale())
        attempts.append({"committed": committed, "samples": samples, "scale": scaler.get_scale()})
    result = {"weights": weights(model), "attempts": attempts}
    manager.shutdown()
    return result


def nonfinite_batch_norm():
    """Train one replica, with NaN inputs in the second and third of its four iterations."""
    model = torch.nn.BatchNorm1d(1, momentum=0.5)
    manager, _, optimizer, _ = prepare(model, torch.optim.SGD(model.parameters(), 0.1), None)
    commits = []
    for value in (4.0, torch.nan, torch.nan, 4.0):
        optimizer.zero_grad()
        model(torch.full((2, 1), value)).square().sum().backward()
        commits.append(optimizer.step())
    manager.shutdown()
    return commits, model.running_mean.isfinite().item(), weights(model)


def parquet_stream(mode, dies=False):
    """Train for one epoch on Parquet shards, with a kill and a rejoin as in ``fixed_batch``."""
    import datasets

    files = sorted(map(str, Path().glob("*.parquet")))
    stream = datasets.IterableDataset.from_parquet(files, cache_dir=f"cache-{os.getpid()}")
    stream = stream.map(dict, batched=True, batch_size=10).with_format("torch")
    model = distribute(Net(replica()), mode)
    sgd, scheduler = optimizer_of(model)
    state = {"shared": 0}
    if replica():
        await_turn(dies)
    manager, model, optimizer, loader = prepare(
        model,
        sgd,
        DataLoader(stream, 4, num_workers=1),
        scheduler,
        global_batch_size=24,
        shuffle_buffer=9,
        state_dict=state.copy,
        load_state_dict=state.update,
    )
    Path("victim joined" if replica() else "first joined").touch()
    await_file("victim joined")
    while loader.epoch < 1 or state["shared"] < 5:
        optimizer.zero_grad()
        batches, samples = loader.micro_batches(), []
        for batch in batches:
            if dies and state["shared"] == 3 and dist.get_rank() == dist.get_world_size() - 1:
                die()
            (loss_of(model, batch["id"] % SAMPLES) / len(batches)).backward()
            samples += batch["id"].tolist()
        model.clip_grad_norm_(MAX_NORM)
        if optimizer.step():
            name = f"samples-{manager.current_step() - 1}-{replica()}-{dist.get_rank()}"
            Path(name).write_text(json.dumps(samples))
            state["shared"] += manager.num_participants() == 2
            if is_alone_after_kill(manager):
                Path("trained alone").touch()
                await_file("victim rejoined")
        if manager.num_participants() == 1:
            time.sleep(0.1)  # paces the job, which bounds the rounding error that accumulates
    result = {"weights": weights(model), "steps": manager.current_step()}
    manager.shutdown()
    return result


def short_run(waits_for=0, dies=False):
    """Train three steps from scratch. Return the step, or the error that prevented training."""
    from procguard.errors import JobFinished

    manager = Manager(ProcessGroupGloo(), len, dict, 1, use_async_quorum=False)
    for each in range(waits_for):
        Path(f"joined {replica()}").touch()
        await_file(f"joined {each}")
    try:
        while manager.current_step() < 3:
            manager.start_quorum()
            manager.allreduce(torch.ones(1)).wait()
            manager.should_commit()
            if dies and manager.current_step() == 2:
                manager.start_quorum()
                time.sleep(1)  # gives a heartbeat time to report the current step
                die()
    except JobFinished as error:
        return str(error)
    manager.shutdown()
    return manager.current_step()


def late_joiner():
    """Replica 1 catches up. Return how many earlier states it still held at the start of each fetch."""
    loaded, held = [], []
    manager = Manager(
        ProcessGroupGloo(),
        lambda state: loaded.append(weakref.ref(state["w"])),
        lambda: {"w": torch.ones(9)},
        1,
        use_async_quorum=False,
    )
    fetch = manager._transport.recv_checkpoint

    def counting_fetch(*arguments):
        held.append(len({id(each()) for each in loaded if each() is not None}))
        return fetch(*arguments)

    manager._transport.recv_checkpoint = counting_fetch
    if replica():
        assert manager.catch_up()
        await_file(f"step {manager.current_step() + 1}")
    while True:
        manager.start_quorum()
        manager.allreduce(torch.ones(1)).wait()
        if manager.should_commit() and manager.num_participants() == 2:
            manager.shutdown()
            return held
        Path(f"step {manager.current_step()}").touch()
        time.sleep(0.02)


def bad_sample(skips):
    """Train one epoch, in which sample 9 always fails. Return the samples of the committed steps."""
    model = Net()
    loader = DataLoader(range(24), 4)
    manager, model, optimizer, loader = prepare(model, optimizer_of(model)[0], loader, skip_bad_batches=skips)
    counted = []
    while loader.epoch < 1:
        optimizer.zero_grad()
        batches = loader.micro_batches()
        for batch in batches:
            (loss_of(model, batch) * (torch.nan if 9 in batch else 1)).backward()
        weight = batches.weight
        if optimizer.step() and weight:
            counted += batch.tolist()
    manager.shutdown()
    return counted


def resumable(steps, with_loader):
    """Resume from a sharded checkpoint if there is one, train, and save."""
    model = distribute(Net(seed=int(Path("checkpoint").exists())), "fsdp")
    sgd, scheduler = optimizer_of(model)
    loader = DataLoader(range(SAMPLES), 3, sampler=DistributedSampler(range(SAMPLES), shuffle=False))
    manager, model, optimizer, loader = prepare(model, sgd, loader if with_loader else None, scheduler)

    def state():
        parts = (*get_state_dict(model, optimizer), scheduler.state_dict(), manager.state_dict())
        return dict(zip(("model", "optim", "scheduler", "manager"), parts, strict=True))

    if Path("checkpoint").exists():
        dcp.load(saved := state(), checkpoint_id="checkpoint")
        set_state_dict(model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optim"])
        scheduler.load_state_dict(saved["scheduler"])
        manager.load_state_dict(saved["manager"])
    while manager.current_step() < steps:
        own = torch.arange(3) + 6 * manager.current_step() + 3 * dist.get_rank()
        loss_of(model, loader.take() if with_loader else own).backward()
        model.clip_grad_norm_(MAX_NORM)
        assert optimizer.step()
        optimizer.zero_grad()
    dcp.save(state(), checkpoint_id="checkpoint")
    result = weights(model)
    manager.shutdown()
    return result


def error_on_one_rank(when):
    """Train four steps, in the second of which rank 1 runs out of memory once."""
    model = Net()
    sgd, scheduler = optimizer_of(model)
    manager, wrapped, optimizer, _ = prepare(model, sgd, None, scheduler)
    pending = [when] if dist.get_rank() else []

    def fail(phase):
        if manager.current_step() == 1 and phase in pending:
            pending.clear()
            raise torch.OutOfMemoryError("out of memory")

    next(model.parameters()).register_hook(lambda gradient: fail("backward"))
    while manager.current_step() < 4:
        optimizer.zero_grad()
        try:
            fail("forward")
            loss_of(wrapped, torch.arange(3) + 6 * manager.current_step() + 3 * dist.get_rank()).backward()
            wrapped.clip_grad_norm_(MAX_NORM)
        except torch.OutOfMemoryError as error:
            manager.report_error(error)
        optimizer.step()
    manager.shutdown()
    return weights(model), manager.steps_begun()


def sometimes_unused(replicas=2):
    """Train one step with three parameters: one used by all ranks, one by a single rank, and one unused."""
    model = torch.nn.ParameterList([torch.ones(1) for _ in range(3)])
    sgd = torch.optim.SGD(model.parameters(), lr=1.0, weight_decay=0.5)
    manager, _, optimizer, _ = prepare(model, sgd, None, min_replica_size=replicas)
    optimizer.zero_grad()
    (model[0] + (model[1] if replica() and dist.get_rank() else 0)).backward()
    assert optimizer.step()
    manager.shutdown()
    return weights(model)


def complex_parameter(steps, conjugates):
    model, sgd = reference.complex_model()
    manager, _, optimizer, _ = prepare(model, sgd, None, min_replica_size=2, check_state_every=1)
    for _ in manager.steps(steps):
        optimizer.zero_grad()
        reference.complex_loss(model, job_rank(), conjugates).backward()
        optimizer.step()
    manager.shutdown()
    return torch.view_as_real(model[0].detach()).tolist(), model[1].tolist()


def uninitialized(port, attempt):
    """Let prepare() create the process group in a store that outlives the attempt, as torchrun's does."""
    dist.barrier()
    dist.destroy_process_group()
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GROUP_WORLD_SIZE="1")
    os.environ.update(TORCHELASTIC_USE_AGENT_STORE="True", TORCHELASTIC_RESTART_COUNT=str(attempt))
    return sometimes_unused(replicas=1)


def extra_backward():
    """Train a compiled model. In the second step, one replica runs backward twice."""
    net = Net()
    sgd, scheduler = optimizer_of(net)
    loader = DataLoader(range(SAMPLES), 3)
    manager, model, optimizer, loader = prepare(net, sgd, loader, scheduler, min_replica_size=2)
    compiled, commits = torch.compile(model, backend="eager", fullgraph=True), []
    for attempt in range(3):
        batch = loader.take()
        for _ in range(2 if attempt == 1 and replica() else 1):
            loss_of(compiled, batch).backward()
        model.clip_grad_norm_(MAX_NORM)
        commits.append(optimizer.step())
        optimizer.zero_grad()
    manager.shutdown()
    return commits, weights(net)


def raw_dtensors(dims):
    """Heal a bf16 DTensor and allreduce another DTensor, using a Manager directly instead of ``prepare``."""
    mesh, values = whole_mesh(), torch.arange(15.0).view(5, 3) + 2 * replica()
    state = {"table": distribute_tensor(values.bfloat16(), mesh, [Shard(dims[replica()])])}
    manager = Manager(ProcessGroupGloo(), state.update, state.copy, 2, use_async_quorum=False)
    manager.start_quorum()
    reduced = distribute_tensor(values, mesh, [Shard(0)])
    manager.allreduce([reduced]).wait()
    assert manager.should_commit()
    result = [whole(each).flatten().tolist() for each in (state["table"], reduced)]
    manager.shutdown()
    return result


def misprepared(error_case):
    """Call ``prepare`` and train, making the usage error that ``error_case`` names."""
    model = Net()
    sgd, _ = optimizer_of(model)
    if error_case == "root not sharded":
        fully_shard(model.blocks[0], mesh=whole_mesh())
    elif error_case == "ranks differ":
        model.head = torch.nn.Linear(7, 1 + dist.get_rank())
    else:
        distribute(model, "tp" if replica() else "fsdp")
    if error_case != "optimizer first":
        sgd, _ = optimizer_of(model)
    least = 2 if error_case == "replicas differ" else 1
    scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9)
    _, model, optimizer, _ = prepare(model, sgd, None, scheduler, min_replica_size=least)
    for _ in range(2):
        optimizer.zero_grad()
        loss_of(model, [0]).backward()
        optimizer.step()
        scheduler.step()


def rank_by_rank(variant):
    """Train two steps with the ``DistributedDataParallel`` wrapper, combined with other model wrappers."""
    net = Net()
    manager = Manager(ProcessGroupGloo(), None, None, 1)
    model = DistributedDataParallel(manager, distribute(net, variant) if variant in ("ddp", "fsdp") else net)
    if variant == "sharded later":
        distribute(net, "fsdp")
    if variant.startswith("outer"):
        model = TorchDDP(model, gradient_as_bucket_view=variant == "outer with views")
    optimizer = Optimizer(manager, *optimizer_of(net))
    loader = ElasticLoader(manager, DataLoader(range(SAMPLES), 3))
    for _ in range(2):
        loss_of(model, loader.take()).backward()
        for parameter in net.parameters() if variant == "by hand" else ():
            dist.all_reduce(parameter.grad.div_(2))
        torch.nn.utils.clip_grad_norm_(net.parameters(), MAX_NORM)
        assert optimizer.step()
        optimizer.zero_grad()
    result = weights(net)
    manager.shutdown()
    return result


def killed_peer(backend, moment):
    """Run three replicas and kill the last one. Return the averages of the committed steps."""
    gpu = replica() % torch.cuda.device_count() if backend == "nccl" else 0
    device = torch.device("cpu" if backend == "gloo" else f"cuda:{gpu}")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    group = ProcessGroupNCCL() if backend == "nccl" else ProcessGroupGloo()

    if replica() == 2 and moment == "connect":
        group._backend = die
    manager = Manager(group, len, dict, 2, use_async_quorum=False, timeout=timedelta(minutes=10))
    Path(f"joined {replica()}").touch()
    for each in range(3):
        await_file(f"joined {each}")
    averages = []
    while manager.current_step() < 4:
        manager.start_quorum()
        loss, bucket = (torch.full((size,), float(replica()), device=device) for size in (1, 1 << 20))
        if replica() == 2 and moment == "first collective":
            time.sleep(0.2)  # lets the other replicas enter the collective
            die()
        manager.allreduce(loss)
        if replica() == 2 and manager.current_step() == 2:
            die()
        manager.allreduce(bucket, "sum", on_lost=lambda: None).synchronize()
        if manager.should_commit():
            averages.append([loss.item(), *(bucket / manager.num_participants()).unique().tolist()])
    manager.shutdown()
    return averages


def gathered_values():
    rank = dist.get_rank()
    return all_gather_values(("é" * 300 * rank, rank == 0, [0.1, float("inf")], None))


def main(args):
    program, arguments, log = args[0], json.loads(args[1]), Path(args[2])
    os.chdir(log.parent)
    if arguments.get("mode") in ("fsdp", "ddp"):  # these cover Gloo between replicas, and the others the ring
        os.environ["GLOO_DEVICE_TRANSPORT"] = "TCP"
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = dist.FileStore(os.environ["TORCHELASTIC_RUN_ID"], ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    try:
        module, _, name = program.rpartition(".")
        known = vars(import_module(f"tests.adapters.torch.{module}")) if module else globals()
        result = known[name](**arguments)
    except UsageError as error:
        result = {"rejected": str(error)}
    log.with_suffix(".json").write_text(json.dumps(result))
    dist.barrier()
    os._exit(0)


if __name__ == "__main__":
    serve(main)
