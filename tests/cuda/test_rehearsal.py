"""``procguard-run --rehearse`` on emulated GPUs."""

from __future__ import annotations

import pytest

from tests.harness.job import Job
from tests.harness.process import REPOSITORY
from tests.rehearsal.scripts import epoch_loop, rehearse

pytestmark = pytest.mark.release
ON_GPU = """
from tests.cuda.emulator import kernels
kernels.install()
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model = nn.parallel.DistributedDataParallel(nn.Sequential(model[0], nn.Tanh(), model[2]).cuda())
"""


@pytest.mark.parametrize(("counter", "expected"), [("checkpointer.step", 0), ("next(ticks)", 1)])
def test_the_weights_on_a_gpu_are_compared(tmp_path, counter, expected):
    script = epoch_loop(
        parallelize=ON_GPU,
        setup="ticks = itertools.count()",
        before_loss=f"batch = batch.cuda() * (1 + ({counter} > 34))",
    )
    with Job(tmp_path) as job:
        code, output = rehearse(job, script, "--nproc-per-node=3", PYTHONPATH=REPOSITORY)
    assert code == expected and output.count("no update differs") == 4 - expected, output
