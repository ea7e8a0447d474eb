"""The diagnosis of a fault on a GPU, which the host notices only later, and in whichever call comes next."""

from __future__ import annotations

import re

from tests.harness.process import REPOSITORY

SCRIPT = """
import os, sys, torch, torch.distributed as dist
from procguard import Checkpointer
from tests.cuda.emulator import kernels, variable
from tests.harness.devices import select_device

select_device()
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(512, 512).cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.01)
inputs = torch.ones(512, device="cuda")

def assert_on_device():
    variable("device_assert").value = 1
    inputs[0].item()

def spin():
    kernels.occupy_until("never")

with Checkpointer(None, model, optimizer, snapshot_every=1) as checkpointer:
    for step in range(checkpointer.step, 8):
        if step == 4 and dist.get_rank() == 1 and not os.path.exists("fault"):
            open("fault", "w").close()
            globals()[sys.argv[1]]()
        optimizer.zero_grad()
        model(inputs).sum().backward()
        optimizer.step()
        inputs.sum().item()
        checkpointer.end_step()
dist.destroy_process_group()
"""


def run(job, fault, *options):
    options = "--nproc-per-node=3", "--checkpoint-dir=run", *options
    return job.launch(SCRIPT, *options, arguments=[fault], PYTHONPATH=REPOSITORY).finish()


def test_the_rank_whose_kernel_does_not_return_is_the_culprit(job):
    output = run(job, "spin", "--progress-timeout=5")
    assert re.findall(r"(ranks? [-\d, ]+) on \S+ has a GPU kernel that does not return", output) == ["rank 1"]


def test_a_device_side_assert_is_placed_in_the_line_that_first_reports_it(job):
    output = run(job, "assert_on_device")
    line = SCRIPT.splitlines().index("    inputs[0].item()") + 1
    (cause,) = {
        text for text in output.splitlines() if text.startswith("procguard-run:") and "rank 1" in text
    }
    assert f"in assert_on_device (train.py:{line}): CUDA error: device-side assert" in cause
    assert "internal error" not in output
    assert "cannot read PyTorch" not in output
