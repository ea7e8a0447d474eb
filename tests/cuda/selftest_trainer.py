"""The self-test's trainer on emulated GPUs, with a model that the emulator can afford."""

from __future__ import annotations

import os

import torch

from procguard.selftest import sharing, trainer, workload
from tests.cuda.emulator import kernels


def pose_as_own_host(worker, original=sharing.pose_as_own_host):
    """The emulated NCCL tells hosts apart by ``GROUP_RANK``. With ``putenv``, only C code sees the change."""
    original(worker)
    os.putenv("GROUP_RANK", str(worker))


if __name__ == "__main__":
    kernels.register()
    sharing.pose_as_own_host = trainer.pose_as_own_host = pose_as_own_host
    # The emulated runtime ignores this variable.
    torch.cuda.device_count = lambda: len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))
    workload.SIZES["cuda"], workload.LAYERS, trainer.PHASE_STEPS = (16, 4, 2), 1, 8
    trainer.main()
