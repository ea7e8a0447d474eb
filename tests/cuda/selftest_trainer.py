"""The self-test's trainer on emulated GPUs, with a model that the emulator can afford."""

from __future__ import annotations

import os

import torch

from procguard.selftest import trainer, workload
from tests.cuda.emulator import kernels

if __name__ == "__main__":
    kernels.register()
    # The emulated runtime ignores this variable.
    torch.cuda.device_count = lambda: len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))
    workload.SIZES["cuda"], workload.LAYERS, trainer.PHASE_STEPS = (16, 4, 2), 1, 8
    trainer.main()
