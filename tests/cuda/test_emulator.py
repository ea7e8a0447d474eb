"""The CUDA emulator, which runs CUDA code on a CPU, reproduces the asynchronous behavior of a real GPU.

The other CUDA tests rely on it to expose the same bugs that a GPU would.
"""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from tests.adapters.torch import reference
from tests.cuda.emulator import variable


def test_a_training_step_queued_on_a_blocked_stream_needs_no_host_sync_and_matches_the_cpu(cuda):
    inputs = torch.randn(4, reference.WIDTH).pin_memory()
    models = reference.Net(), reference.Net().cuda()
    release, synchronizations = cuda.block(), variable("host_synchronizations").value
    for model, batch in zip(models, (inputs, inputs.cuda(non_blocking=True)), strict=True):
        model(batch).square().mean().backward()
        torch.optim.AdamW(model.parameters()).step()
    assert variable("host_synchronizations").value == synchronizations
    release.set()
    torch.testing.assert_close(*(each.state_dict() for each in models), check_device=False)


def test_a_write_on_a_side_stream_is_visible_to_the_default_stream_only_after_wait_stream(cuda):
    values, side = torch.zeros(1, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side):
        release = cuda.block()
        values += 1
    assert values.item() == 0
    torch.cuda.current_stream().wait_stream(side)
    release.set()
    assert values.item() == 1


def test_a_queued_kernel_reads_overwritten_data_if_its_input_is_freed_and_reallocated(cuda):
    values, side = torch.ones(1 << 20, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side):
        release = cuda.block()
        largest = values.max()
    del values
    torch.full((1 << 20,), 7.0, device="cuda")
    torch.cuda.current_stream().synchronize()
    release.set()
    side.synchronize()
    assert largest.item() == 7


def test_operands_on_different_devices_are_rejected(cuda):
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="cuda:0"):
            torch.ones(2, device="cuda:0") + torch.ones(2, device=other)


def test_the_driver_is_initialized_by_its_first_use():
    program = """
import ctypes
from procguard.hook.standby import _is_cuda_initialized
assert not _is_cuda_initialized()
ctypes.CDLL(None).cudaGetDeviceCount(None)
assert _is_cuda_initialized()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
