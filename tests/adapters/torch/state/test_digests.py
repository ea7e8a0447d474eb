"""A digest depends on every element of a tensor, and on neither its strides nor its device."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch.state import digests as module
from procguard.adapters.torch.state.digests import digests
from procguard.arrays import device_sums, sums


def test_each_element_the_shape_and_the_dtype_change_the_digest():
    zeros = torch.zeros(1100)  # one row of sums, and a remainder
    changed = [zeros.index_fill(0, torch.tensor(index), 1) for index in range(len(zeros))]
    tensors = [zeros, zeros.view(11, 100), zeros.int(), -zeros, *changed]
    assert len(set(digests(tensors))) == len(tensors)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool, torch.complex64])
def test_a_view_has_the_digest_of_its_copy_also_with_the_sums_for_devices(dtype):
    whole = torch.randn(401, 399, generator=torch.Generator().manual_seed(0)).to(dtype)
    views = [whole.T, whole[1:], whole[3, 4], whole[:0], whole.conj()]
    copies = [torch.empty(each.shape, dtype=dtype).copy_(each) for each in views]
    sums = module._device_sums(views)
    assert digests(views) == digests(copies) == list(map(module._hash, views, sums))


@pytest.mark.parametrize("weights", [b"", sums.WEIGHTS], ids=["plain", "weighted"])
def test_the_sums_for_devices_do_not_depend_on_where_a_tensor_is_cut(monkeypatch, weights):
    monkeypatch.setattr(device_sums, "WEIGHTED_BYTES_MAX", 2 * sums.ROW_BYTES)
    monkeypatch.setattr(device_sums, "PIECE_BYTES_MAX", 5 * sums.ROW_BYTES)
    monkeypatch.setattr(device_sums, "COPIED_BYTES_MAX", 3000)
    monkeypatch.setattr(device_sums, "PENDING_BYTES_MAX", 100)
    images = torch.randn(3, 7, 31, 33, generator=torch.Generator().manual_seed(0))
    tensors = [images, images.to(memory_format=torch.channels_last), images.flatten()[1:], images[:0]]
    expected = [sums.row_and_column_sums(memoryview(each.numpy().tobytes()), weights) for each in tensors]
    assert device_sums.device_sums(tensors, sums.ROW_BYTES, weights) == expected


@pytest.mark.parametrize("has_xxhash", [True, False])
def test_a_joint_digest_covers_each_tensor_but_not_its_strides(monkeypatch, has_xxhash):
    if has_xxhash:
        pytest.importorskip("xxhash")
    else:
        monkeypatch.setattr(module, "_xxhash", lambda: None)
    monkeypatch.setattr(module, "JOINED_BYTES_MAX", 100)
    tensors = [torch.rand(5, 3).T, torch.zeros(20), torch.zeros(2000), torch.zeros(()), torch.zeros(3).half()]
    found = {module.joint_digest(tensors), module.joint_digest([each.contiguous() for each in tensors])}
    assert len(found) == 1
    for each in tensors:
        each[(-1,) * each.dim()] += 1
        found.add(module.joint_digest(tensors))
    assert len(found) == 1 + len(tensors)
