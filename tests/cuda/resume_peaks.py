"""Jobs whose peak device memory is measured in plain training and in a resume, with equal results.

``python -m tests.cuda.resume_peaks DIRECTORY [JOB ...]`` prints the peaks in bytes. It needs the emulator.
"""

from __future__ import annotations

import hashlib
import json
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from procguard import Checkpointer
from procguard.arrays.dtensors import local
from tests.cuda.emulator import kernels

LIBRARIES = Path(__file__).parents[2] / ".venv" / "quantization"
WIDTH = 512
LAYERS = 16
STEPS = 3


def bitsandbytes_optimizer(name, parameters):
    """Create the real optimizer. Its CPU kernels and host memory stand in for its native CUDA library."""
    sys.path.append(str(LIBRARIES))
    with patch("torch.cuda.is_available", return_value=False):
        from bitsandbytes import functional, optim

    def get_paged(*shape, dtype, device):
        buffer = torch.empty(shape, dtype=dtype)
        buffer.is_paged = True
        return buffer

    def on_host(value):
        if not isinstance(value, torch.Tensor):
            return value
        assert value.is_cuda or getattr(value, "is_paged", False), "a kernel has got host memory"
        return kernels._alias(value)

    def run(kernel, *args, **kwargs):
        torch.cuda.synchronize()
        kernel(*map(on_host, args), **{key: on_host(value) for key, value in kwargs.items()})

    functional.get_paged = get_paged
    functional.fill = torch.Tensor.fill_
    functional.prefetch_tensor = lambda tensor: None
    functional.optimizer_update_32bit = partial(run, functional.optimizer_update_32bit)
    functional.optimizer_update_8bit_blockwise = partial(run, functional.optimizer_update_8bit_blockwise)
    return getattr(optim, name)(parameters)


class MasterSGD(torch.optim.Optimizer):
    """Keeps float32 weights and momentum on ``device``."""

    def __init__(self, parameters, device):
        super().__init__(parameters, {"lr": 0.1})
        self.device = device

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            if not (state := self.state[weight]):
                state["master"] = weight.to(self.device, torch.float32)
                state["momentum"] = torch.zeros_like(state["master"])
            state["momentum"].mul_(0.9).add_(weight.grad.to(self.device))
            weight.copy_(state["master"].sub_(state["momentum"], alpha=0.1))


class Average:
    def __init__(self, model):
        self.values = [weight.detach().clone() for weight in model.parameters()]

    def update(self, model):
        for value, weight in zip(self.values, model.parameters(), strict=True):
            value.lerp_(weight.detach(), 0.1)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Job(NamedTuple):
    new_optimizer: Any = partial(torch.optim.AdamW, fused=True)
    dtype: torch.dtype = torch.float32
    ranks: int = 1
    declares_optimizer: bool = False
    has_average: bool = False


JOBS = {
    "AdamW": Job(),
    "AdamW in state": Job(declares_optimizer=True),
    "moving average": Job(has_average=True),
    "master weights": Job(partial(MasterSGD, device="cuda"), torch.bfloat16),
    "offloaded": Job(partial(MasterSGD, device="cpu"), torch.bfloat16),
    "FSDP2": Job(ranks=3),
    "AdamW8bit": Job(partial(bitsandbytes_optimizer, "AdamW8bit"), torch.bfloat16),
    "PagedAdamW32bit": Job(partial(bitsandbytes_optimizer, "PagedAdamW32bit")),
    "PagedAdamW8bit": Job(partial(bitsandbytes_optimizer, "PagedAdamW8bit"), declares_optimizer=True),
}


def train(rank, job, directory, phase):
    """The phase ``first`` stops before the last step, and ``resume`` runs that step."""
    torch.cuda.set_device(rank)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))).to(job.dtype)
    if job.ranks > 1:
        dist.init_process_group("nccl", f"file://{directory}/{phase}", rank=rank, world_size=job.ranks)
        for module in (*model, model):
            fully_shard(module)
    else:
        model.cuda()
    optimizer = job.new_optimizer(list(model.parameters()))
    average = Average(model) if job.has_average else None
    loader = DataLoader(torch.randn(STEPS, WIDTH, dtype=job.dtype))
    epochs = range(1)
    if phase != "plain":
        state = {"average": average, "optimizer": optimizer if job.declares_optimizer else None}
        passed = None if job.declares_optimizer else optimizer
        checkpointer = Checkpointer(directory / "run", model, passed, state, loader=loader)
        assert checkpointer.step == (STEPS - 1 if phase == "resume" else 0)
        epochs = checkpointer.epochs(1)
    for _ in epochs:
        local(model[1].weight.data)[-1].mul_(0.5)  # a resume repeats this write, and must undo it
        for batch in loader:
            result = {"before": torch.cuda.max_memory_allocated()}
            model(batch.cuda()).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if average:
                average.update(model)
            result["after"] = torch.cuda.max_memory_allocated()
            if phase == "first" and checkpointer.step == STEPS - 1:
                checkpointer.request_stop()
    tensors = [
        local(tensor.detach()) for tensor in (*model.parameters(), *(average.values if average else ()))
    ]
    result["largest"] = max(tensor.nbytes for tensor in tensors)
    content = b"".join(tensor.cpu().float().numpy().tobytes() for tensor in tensors)
    result["weights"] = hashlib.sha1(content).hexdigest()
    (directory / f"{phase}-{rank}.json").write_text(json.dumps(result))


def run_rank(*arguments):
    with suppress(SystemExit):  # from the requested stop
        train(*arguments)
    if dist.is_initialized():
        dist.barrier()


def measure(job, directory):
    """Return the highest peaks. ``loading`` ends at the first batch, ``resume`` after its update."""
    directory.mkdir()
    for phase in ("plain", "first", "resume"):
        torch.multiprocessing.start_processes(
            run_rank, (job, directory, phase), job.ranks, start_method="fork"
        )
    plain = [json.loads(path.read_text()) for path in sorted(directory.glob("plain-*.json"))]
    resumed = [json.loads(path.read_text()) for path in sorted(directory.glob("resume-*.json"))]
    assert [rank["weights"] for rank in resumed] == [rank["weights"] for rank in plain]
    return {
        "ranks": job.ranks,
        "training": max(rank["after"] for rank in plain),
        "loading": max(rank["before"] for rank in resumed),
        "resume": max(rank["after"] for rank in resumed),
        "largest_tensor": max(rank["largest"] for rank in plain),
    }


if __name__ == "__main__":
    kernels.install()
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports much, which the forks then share
    print(json.dumps({name: measure(JOBS[name], Path(sys.argv[1], name)) for name in sys.argv[2:] or JOBS}))
