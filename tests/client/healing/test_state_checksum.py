"""The checksum of a training state, which replicas compare to detect that their states have diverged."""

from __future__ import annotations

import math
import struct
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.client.healing.state_checksum import ROW_BYTES, state_sum, state_sums
from procguard.errors import UnsupportedState
from tests.client.healing.lookalikes import LOOKALIKES, block_masks, negated, permutation_matrices

FLOATS = ROW_BYTES // 4
"""The number of float32 values in one row. The checksum processes an array in rows of ``ROW_BYTES``."""


def no_device(tensors: Any, row_bytes: int) -> Any:
    raise AssertionError("numpy's arrays are in host memory")


def checksum(state: Any, *left_out: str) -> int:
    return state_sum(state, left_out, no_device)


def weights(rows: float = 5.3) -> Any:
    """Return powers of two. Their low bits are identical, which defeats many weak checksums."""
    return (2.0 ** (np.arange(int(rows * FLOATS)) % 7)).astype("f4")


def test_checksum_depends_on_dict_keys_but_not_their_order() -> None:
    one, two = weights(), weights() + 1
    whole = checksum({"a": one, "b": {"c": two, 3: 1.5}})
    assert whole == checksum(OrderedDict(b={3: 1.5, "c": two}, a=one))
    assert whole != checksum({"a": two, "b": {"c": one, 3: 1.5}})
    assert whole != checksum({"a": one, "b": {"c": two, "3": 1.5}})
    assert whole != checksum({"a": one, "b": {"c": two}})


def test_checksum_of_a_fixed_state_equals_a_known_constant() -> None:
    """The checksum must not depend on the process that computes it."""
    state = {
        "w": np.arange(3000, dtype="<f4"),
        "lr": 0.1,
        "name": "r0",
        "steps": [1, None, True],
        "raw": b"ab",
    }
    assert checksum(state) == 6411633895147664843
    assert state_sums(state, (), no_device) == (6411633895147664843, 9424280606180846860)


@pytest.mark.parametrize("lookalikes", LOOKALIKES)
def test_weighted_checksum_distinguishes_arrays_with_equal_row_and_column_sums(lookalikes) -> None:
    for seed in range(12):
        one, other = (state_sums(each, (), no_device) for each in lookalikes(np.random.default_rng(seed)))
        assert one.plain == other.plain and one.weighted != other.weighted, seed


@pytest.mark.parametrize("dtype", ["i1", "f2", "f4", "i8", "c16"])
@pytest.mark.parametrize("lookalikes", [block_masks, permutation_matrices, negated])
def test_weighted_checksum_distinguishes_structured_arrays_of_any_dtype(lookalikes, dtype) -> None:
    one, other = lookalikes(np.random.default_rng(1), dtype)
    sums = [state_sums(each, (), no_device).weighted for each in (one, one.copy(), other)]
    assert sums[0] == sums[1] != sums[2]


@given(st.integers(0, int(5.3 * FLOATS) - 1), st.integers(0, 31))
def test_checksum_detects_every_flipped_bit(index: int, bit: int) -> None:
    changed = weights()
    changed.view("u4")[index] ^= np.uint32(1 << bit)
    assert checksum(changed) != checksum(weights())


@given(st.data())
def test_checksum_detects_any_two_swapped_elements(data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(["f2", "f4", "f8"]))
    changed = weights().astype(kind)
    before = checksum(changed)
    here, there = (data.draw(st.integers(0, len(changed) - 1)) for _ in range(2))
    different = changed[here] != changed[there]
    changed[[here, there]] = changed[[there, here]]
    assert (checksum(changed) != before) == different


def test_checksum_distinguishes_nan_payloads_and_signed_zeros() -> None:
    (other,) = struct.unpack("<d", struct.pack("<Q", 0x7FF8000000000001))
    assert math.isnan(other)
    assert len({checksum({"x": math.nan}), checksum({"x": other}), checksum({"x": -math.nan})}) == 3
    assert checksum(np.array([math.nan])) != checksum(np.array([other]))
    assert checksum(np.array([0.0])) != checksum(np.array([-0.0]))


@pytest.mark.parametrize(
    "change",
    [
        lambda w: w[::-1],
        lambda w: np.roll(w, 1),
        lambda w: np.roll(w, FLOATS),
        lambda w: w[:-1],
        lambda w: w.reshape(-1, 2),
        lambda w: w.view("i4"),
        lambda w: np.concatenate([w[FLOATS : 2 * FLOATS], w[:FLOATS], w[2 * FLOATS :]]),
    ],
)
def test_checksum_changes_if_an_array_is_reordered_truncated_reshaped_or_viewed_as_another_dtype(
    change: Callable[[Any], Any],
) -> None:
    before = weights(6) + np.arange(6 * FLOATS, dtype="f4")
    assert checksum(change(before)) != checksum(before)


def test_checksum_is_the_same_for_a_strided_array_and_its_contiguous_copy() -> None:
    wide = np.arange(4 * FLOATS, dtype="f4").reshape(4, -1)
    assert checksum(wide[:, ::2]) == checksum(wide[:, ::2].copy())


def test_checksum_skips_excluded_keys() -> None:
    state = {"model": {"1.running_mean": weights(), "1.weight": 1}, "loader": {"position": 3}, "loaders": 4}
    other = {"model": {"1.running_mean": weights() + 1, "1.weight": 1}, "loader": {"place": 4}, "loaders": 4}
    assert checksum(state) != checksum(other)
    assert checksum(state, "running_mean", "loader") == checksum(other, "running_mean", "loader")
    assert checksum(state, "model.1.running_mean") != checksum(state)
    assert checksum(state, "loader") != checksum({**state, "loaders": 5}, "loader"), (
        "whole keys, not parts of them"
    )


def test_checksum_rejects_unsupported_value_types_key_types_and_reference_cycles() -> None:
    with pytest.raises(UnsupportedState, match=r"state\['a'\]\[1\]: object of type builtins.set"):
        checksum({"a": [1, {2}]})
    assert checksum({"a": {2}, "b": 1}, "a") == checksum({"b": 1})
    with pytest.raises(UnsupportedState, match=r"key 1\.5"):
        checksum({"a": {1.5: 1}})
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(UnsupportedState, match="contains itself"):
        checksum(endless)
