"""Reading a checkpoint's tensors uses no CUDA stream on a CPU. ``tests/cuda`` has the GPU tests."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from procguard.client.checkpoint import device


@pytest.mark.parametrize(
    "torch", [None, SimpleNamespace(), SimpleNamespace(cuda=SimpleNamespace(is_initialized=lambda: False))]
)
def test_no_cuda_stream_is_used_until_cuda_is_initialized(monkeypatch, torch):
    monkeypatch.setitem(sys.modules, "torch", torch)
    with device.QueuedWork().wait_and_use_side_stream():
        assert device.current_stream() is None
