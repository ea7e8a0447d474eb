"""A loop with a ``Checkpointer``, whose features are the habits of GPU scripts."""

# ruff: noqa: E402

from __future__ import annotations

import copy
import os
from contextlib import nullcontext
from datetime import timedelta

from tests.gpu.scripts.this_worker import PLAN, record_start

record_start()
if PLAN.has("early-settings"):
    os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"

import torch

if PLAN.has("early-settings"):
    torch.cuda.is_available()  # a process cannot use CUDA in a fork from here on

import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from tests.gpu.plan import SHORT_TIMEOUT_S, STEPS
from tests.gpu.scripts import cuda_habits, instruments, networks
from tests.gpu.scripts.networks import BATCH
from tests.harness.devices import BACKEND, DEVICE, ON_GPU, REAL_GPUS

EPOCHS = 2
RATE = 1e-3
GROWTH_PER_STEP = 1 << (15 if PLAN.is_tiny else 18)


def compiled(function, mode=None):
    """Inductor needs a C++ compiler and minutes for a CPU. Without it, this still covers Dynamo."""
    if REAL_GPUS or PLAN.fault == "truncated-cache":
        return torch.compile(function, mode=mode)
    return torch.compile(function, backend="eager")


def distribute(network):
    if PLAN.has("fsdp"):
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        for module in [*list(network)[1:-1], network]:
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        return network
    return torch.nn.parallel.DistributedDataParallel(network) if dist.get_world_size() > 1 else network


class Training:
    def __init__(self):
        self.network = networks.planned().to(DEVICE)
        self.state = {}
        if PLAN.has("ema"):
            self.state["average"] = copy.deepcopy(self.network).requires_grad_(False)
        if PLAN.has("generator"):
            self.state["noise"] = torch.Generator(DEVICE).manual_seed(5)
        if PLAN.has("growing"):
            self.state["history"] = {"values": torch.zeros(0, device=DEVICE)}
        self.model = distribute(self.network)
        if PLAN.has("compile"):
            self.model = compiled(self.model, mode="reduce-overhead" if PLAN.has("reduce-overhead") else None)
        self._create_optimizer()
        if PLAN.has("graph"):
            self.static_batch = networks.samples(BATCH).to(DEVICE)
            self.replay = cuda_habits.capture_step(lambda: self._train(self.static_batch), self.optimizer)

    def _create_optimizer(self):
        has_tensor_rate = PLAN.has("graph", "compiled-optimizer", "own-rate")
        self.rate = torch.tensor(RATE, device=DEVICE) if has_tensor_rate else RATE
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(),
            lr=self.rate,
            fused=PLAN.has("fused") or None,
            capturable=has_tensor_rate and ON_GPU,
        )
        self.state["scheduler"] = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, T_max=STEPS)
        self.scaler = torch.amp.GradScaler(
            DEVICE,
            init_scale=2.0 ** (40 if PLAN.has("high-scale") else 22),
            growth_interval=7,
            enabled=PLAN.has("fp16"),
        )
        if PLAN.has("fp16"):
            self.state["scaler"] = self.scaler
        if PLAN.has("compiled-optimizer"):
            self.update = compiled(self.optimizer.step)
        else:
            self.update = lambda: self.scaler.step(self.optimizer)

    def _train(self, inputs):
        if PLAN.has("generator"):
            inputs = inputs + torch.randn(inputs.shape, device=DEVICE, generator=self.state["noise"])
        precision = torch.float16 if PLAN.has("fp16") else torch.bfloat16
        with torch.autocast(DEVICE, precision, enabled=PLAN.has("fp16", "bf16")):
            loss = networks.loss_of(self.model, inputs)
        self.scaler.scale(loss).backward()
        self.update()
        self.scaler.update()

    def step(self, step, batch):
        instruments.before_step(step)
        if PLAN.has("offload") and step % 5 == 0:  # as before a generation phase that needs the GPU
            self.network.cpu().to(DEVICE)
        if PLAN.has("capture") and step % 5 == 0:
            cuda_habits.capture_slowly()
        if PLAN.has("graph"):
            self.static_batch.copy_(batch)
            self.replay()
        else:
            self.optimizer.zero_grad()
            self._train(batch.to(DEVICE, non_blocking=True))
        self._update_state(step)
        instruments.after_step(step, self.network, self.optimizer)

    def _update_state(self, step):
        if PLAN.has("own-rate"):
            self.rate.fill_(RATE / step)
        else:
            self.state["scheduler"].step()
        if PLAN.has("ema"):
            weights = [weight.detach() for weight in self.network.parameters()]
            torch._foreach_lerp_(list(self.state["average"].parameters()), weights, 0.1)
        if PLAN.has("growing"):
            history = self.state["history"]
            history["values"] = torch.cat([history["values"], torch.rand(GROWTH_PER_STEP, device=DEVICE)])

    def tensors(self):
        yield from self.network.state_dict().values()
        if PLAN.has("ema"):
            yield from self.state["average"].parameters()
        if PLAN.has("growing"):
            yield self.state["history"]["values"]


def protect(training, loader):
    if PLAN.is_plain:
        return nullcontext()
    from procguard import Checkpointer

    options = {}
    if PLAN.has("every-step"):
        options["snapshot_every"] = 1
    if PLAN.has("short-timeout"):
        options["timeout"] = timedelta(seconds=SHORT_TIMEOUT_S)
    if PLAN.has("pinning-fails"):
        cuda_habits.make_pinning_fail()
    return Checkpointer(
        model=training.model, optimizer=training.optimizer, state=training.state, loader=loader, **options
    )


def train_in_steps(training, data):
    with protect(training, loader=None) as checkpointer:
        batches = data.split(BATCH)[dist.get_rank() :: dist.get_world_size()]
        for done in range(checkpointer.step if checkpointer else 0, STEPS):
            training.step(done + 1, batches[done % len(batches)])
            if checkpointer:
                checkpointer.end_step()


def train_in_epochs(training, data):
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data), num_workers=2, pin_memory=ON_GPU)
    with protect(training, loader) as checkpointer:
        for epoch in checkpointer.epochs(EPOCHS) if checkpointer else range(EPOCHS):
            loader.sampler.set_epoch(epoch)
            for index, batch in enumerate(loader, checkpointer.first_batch if checkpointer else 0):
                training.step(epoch * len(loader) + index + 1, batch)


def main():
    instruments.set_up()
    dist.init_process_group(BACKEND)
    torch.manual_seed(0)
    torch.backends.cudnn.benchmark = PLAN.has("benchmark")
    data = networks.samples(STEPS // EPOCHS * BATCH * dist.get_world_size())
    if PLAN.has("default-device"):
        torch.set_default_device(DEVICE)
    training = Training()
    instruments.before_loading()
    train = train_in_epochs if PLAN.has("loader") else train_in_steps
    train(training, data)
    instruments.finish(training.tensors())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
