"""The device of the tests in ``tests/cuda/tables.py``: a GPU under the CUDA emulator, or else the CPU."""

from __future__ import annotations

import os

from tests.cuda import emulator

ON_GPU = emulator.is_loaded()
DEVICE = "cuda" if ON_GPU else "cpu"
BACKEND = "nccl" if ON_GPU else "gloo"


def select_device():
    """Make ``DEVICE`` refer to this rank's device. Like on a GPU, this fails in a fork of a CUDA process."""
    if ON_GPU:
        import torch

        from tests.cuda.emulator import kernels

        kernels.register()
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))


def to_device(batch):
    return {name: tensor.to(DEVICE) for name, tensor in batch.items()}
