"""Checksums need little device memory, whatever the size and the layout of the state."""

from __future__ import annotations

import pytest
import torch

from procguard.adapters.torch.state.digests import digests
from procguard.arrays import device_sums

pytestmark = pytest.mark.usefixtures("cuda")


def temporary_bytes(tensors):
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    digests(tensors)
    return torch.cuda.max_memory_allocated() - before


def test_a_channels_last_tensor_is_not_copied_whole():
    tensor = torch.empty(32, 64, 128, 128, device="cuda", memory_format=torch.channels_last)
    assert temporary_bytes([tensor]) < tensor.nbytes / 2


def test_ten_times_the_state_needs_no_more_memory(monkeypatch):
    monkeypatch.setattr(device_sums, "PENDING_BYTES_MAX", 64 << 10)
    tensor = torch.empty(1 << 18, device="cuda")
    assert temporary_bytes([tensor] * 200) <= 1.05 * temporary_bytes([tensor] * 20)
