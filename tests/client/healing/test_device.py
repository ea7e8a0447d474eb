"""The CUDA stream helpers that copy checkpoint tensors do nothing if CUDA is not in use.

``tests/cuda`` tests them with a GPU.
"""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from procguard.client.healing import device


@pytest.mark.parametrize(
    "torch", [None, SimpleNamespace(), SimpleNamespace(cuda=SimpleNamespace(is_initialized=lambda: False))]
)
def test_no_cuda_stream_is_used_if_torch_is_missing_or_cuda_is_not_initialized(monkeypatch, torch):
    monkeypatch.setitem(sys.modules, "torch", torch)
    with device.QueuedWork().wait_and_use_side_stream():
        assert device.current_stream() is None
