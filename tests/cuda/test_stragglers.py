"""Under NCCL, the straggler is the slow GPU, wherever the hosts wait. The script sets each kernel's time."""

from __future__ import annotations

import re

import pytest

from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.release

SCRIPT = """
import sys, torch, torch.distributed as dist
from procguard import Checkpointer
from tests.cuda.emulator import kernels
from tests.harness.devices import select_device

select_device()
dist.init_process_group("nccl")
habit = sys.argv[1] if dist.get_rank() == 1 else ""
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.01)
kernel_s = 0.2 if sys.argv[1] == "slow" and not habit else 0.6
with Checkpointer(None, model, optimizer) as checkpointer:
    for step in range(45):
        loss = model(torch.ones(8, device="cuda")).sum()
        kernels.occupy(kernel_s)
        if habit == "reads":
            loss.item()
        kernels.occupy(kernel_s)
        loss.backward()
        optimizer.step()
        checkpointer.end_step()
        if sys.argv[1] == "slow":
            loss.item()
dist.destroy_process_group()
"""


def stragglers(job, habit):
    options = "--nproc-per-node=3", "--checkpoint-dir=run"
    output = job.launch(SCRIPT, *options, arguments=[habit], PYTHONPATH=REPOSITORY).finish()
    return re.findall(r"rank (\d) on \S+ is a straggler: the other ranks wait about (\d+)%", output)


def test_a_gpu_that_is_three_times_slower_costs_two_thirds_of_each_step(job):
    [(rank, percent)] = stragglers(job, "slow")
    assert rank == "1" and int(percent) == pytest.approx(67, abs=10)


def test_a_rank_that_reads_its_loss_is_not_a_straggler(job):
    assert not stragglers(job, "reads")
