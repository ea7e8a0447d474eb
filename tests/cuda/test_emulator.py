"""The CUDA emulator exposes the bugs that a GPU would. The other CUDA tests rely on this."""

from __future__ import annotations

import pytest
import torch

from tests.adapters.torch import reference
from tests.cuda.emulator import variable


def test_a_busy_device_computes_what_the_cpu_does_without_blocking_the_host(cuda):
    inputs = torch.randn(4, reference.WIDTH).pin_memory()
    models = reference.Net(), reference.Net().cuda()
    release, synchronizations = cuda.block(), variable("host_synchronizations").value
    for model, batch in zip(models, (inputs, inputs.cuda(non_blocking=True)), strict=True):
        model(batch).square().mean().backward()
        torch.optim.AdamW(model.parameters()).step()
    assert variable("host_synchronizations").value == synchronizations
    release.set()
    torch.testing.assert_close(*(each.state_dict() for each in models), check_device=False)


def test_another_stream_sees_a_result_only_after_waiting(cuda):
    values, side = torch.zeros(1, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side):
        release = cuda.block()
        values += 1
    assert values.item() == 0
    torch.cuda.current_stream().wait_stream(side)
    release.set()
    assert values.item() == 1


def test_memory_that_is_freed_too_early_is_overwritten(cuda):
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
