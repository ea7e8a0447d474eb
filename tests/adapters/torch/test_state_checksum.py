"""Tensor checksums computed with torch operations (for GPUs) equal those computed from raw host memory.

The test runs both implementations on CPU tensors.
"""

from __future__ import annotations

import pytest

from procguard.client.healing.state_checksum import ROW_BYTES, WEIGHTS, row_and_column_sums
from procguard.client.healing.stream import encode_leaf

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from procguard.arrays.device_sums import device_sums  # noqa: E402


@pytest.mark.parametrize("weights", [b"", WEIGHTS], ids=["plain", "weighted"])
def test_device_and_host_checksums_are_equal_for_various_dtypes_strides_and_offsets(
    weights, monkeypatch
) -> None:
    monkeypatch.setattr("procguard.arrays.device_sums.WEIGHTED_BYTES_MAX", 7 * ROW_BYTES)
    whole = torch.randn(70_001)
    tensors = [
        whole,
        whole[1:],  # a view that is not 8-byte aligned
        whole[:70_000].view(700, 100).T,
        whole.bfloat16(),
        whole.bfloat16()[3:],
        whole > 0,
        torch.randn(3000, dtype=torch.complex64).conj(),
        torch.arange(9),
        torch.tensor(1.5),
        torch.zeros(0),
    ]
    on_host = []
    for tensor in tensors:
        _, memory = encode_leaf(tensor, ())
        assert memory is not None
        on_host.append(row_and_column_sums(memory(), weights))
    assert device_sums(tensors, ROW_BYTES, weights) == on_host
