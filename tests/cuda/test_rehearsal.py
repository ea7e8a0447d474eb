"""``procguard-run --rehearse`` on emulated GPUs."""

from __future__ import annotations

import pytest

from tests.harness.job import Job
from tests.harness.process import REPOSITORY
from tests.rehearsal.scripts import NOISE, epoch_loop, rehearse

pytestmark = pytest.mark.release
ON_GPU = """
from tests.cuda.emulator import kernels
kernels.install()
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model = nn.Sequential(model[0], nn.BatchNorm1d(8), nn.Tanh(), model[2])
model = nn.parallel.DistributedDataParallel(model.cuda())
"""


@pytest.mark.parametrize("noise", ["", NOISE], ids=["exact", "noisy"])
@pytest.mark.parametrize(("counter", "expected"), [("checkpointer.step", 0), ("next(ticks)", 1)])
def test_the_weights_on_a_gpu_are_compared(tmp_path, counter, expected, noise):
    script = epoch_loop(
        parallelize=ON_GPU,
        setup="ticks = itertools.count()",
        before_loss="batch = batch.cuda()",
        after_loss=f"loss = loss * (1 + ({counter} > 34))",
        # Otherwise NCCL's watchdog thread can crash the exit, also under torchrun.
        end="dist.destroy_process_group()",
    )
    with Job(tmp_path) as job:
        code, output = rehearse(job, noise + script, "--nproc-per-node=3", PYTHONPATH=REPOSITORY)
    assert code == expected and ("`ticks`" in output) == bool(expected), output
    assert output.count("no update differs") == (0 if noise else 4 - expected), output
    assert output.count("are intact") == (4 if noise else 0), output
