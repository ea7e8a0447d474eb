"""Without CUDA, reading a state needs no stream. ``tests/cuda`` covers devices."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from procguard.client.checkpoint import device


@pytest.mark.parametrize(
    "torch", [None, SimpleNamespace(), SimpleNamespace(cuda=SimpleNamespace(is_initialized=lambda: False))]
)
def test_no_stream_is_used_until_cuda_is_initialized(monkeypatch, torch):
    monkeypatch.setitem(sys.modules, "torch", torch)
    with device.QueuedWork().done():
        assert device.current_stream() is None
