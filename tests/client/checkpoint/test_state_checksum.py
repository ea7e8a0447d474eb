"""The state checksum ignores dict order and detects every other difference."""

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

from procguard.client.checkpoint.state_checksum import ROW_BYTES, state_sum
from procguard.errors import UnsupportedState

FLOATS = ROW_BYTES // 4
"""The number of floats in one row."""


def no_device(tensors: Any, row_bytes: int) -> Any:
    raise AssertionError("numpy's arrays are in host memory")


def total(state: Any, *left_out: str) -> int:
    return state_sum(state, left_out, no_device)


def weights(rows: float = 5.3) -> Any:
    """Return powers of two. Their low bits are identical, which defeats many weak checksums."""
    return (2.0 ** (np.arange(int(rows * FLOATS)) % 7)).astype("f4")


def test_the_order_of_dicts_does_not_count_but_their_keys_do() -> None:
    one, two = weights(), weights() + 1
    whole = total({"a": one, "b": {"c": two, 3: 1.5}})
    assert whole == total(OrderedDict(b={3: 1.5, "c": two}, a=one))
    assert whole != total({"a": two, "b": {"c": one, 3: 1.5}})
    assert whole != total({"a": one, "b": {"c": two, "3": 1.5}})
    assert whole != total({"a": one, "b": {"c": two}})


def test_checksum_is_the_same_in_every_process() -> None:
    state = {
        "w": np.arange(3000, dtype="<f4"),
        "lr": 0.1,
        "name": "r0",
        "steps": [1, None, True],
        "raw": b"ab",
    }
    assert total(state) == 6411633895147664843


@given(st.integers(0, int(5.3 * FLOATS) - 1), st.integers(0, 31))
def test_checksum_detects_every_flipped_bit(where: int, bit: int) -> None:
    changed = weights()
    changed.view("u4")[where] ^= np.uint32(1 << bit)
    assert total(changed) != total(weights())


@given(st.data())
def test_checksum_detects_any_two_swapped_elements(data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(["f2", "f4", "f8"]))
    changed = weights().astype(kind)
    before = total(changed)
    here, there = (data.draw(st.integers(0, len(changed) - 1)) for _ in range(2))
    different = changed[here] != changed[there]
    changed[[here, there]] = changed[[there, here]]
    assert (total(changed) != before) == different


def test_checksum_distinguishes_nan_payloads_and_signed_zeros() -> None:
    (other,) = struct.unpack("<d", struct.pack("<Q", 0x7FF8000000000001))
    assert math.isnan(other)
    assert len({total({"x": math.nan}), total({"x": other}), total({"x": -math.nan})}) == 3
    assert total(np.array([math.nan])) != total(np.array([other]))
    assert total(np.array([0.0])) != total(np.array([-0.0]))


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
def test_checksum_detects_reordering_truncation_and_reinterpretation(change: Callable[[Any], Any]) -> None:
    before = weights(6) + np.arange(6 * FLOATS, dtype="f4")
    assert total(change(before)) != total(before)


def test_checksum_ignores_memory_layout() -> None:
    wide = np.arange(4 * FLOATS, dtype="f4").reshape(4, -1)
    assert total(wide[:, ::2]) == total(wide[:, ::2].copy())


def test_checksum_skips_excluded_keys() -> None:
    state = {"model": {"1.running_mean": weights(), "1.weight": 1}, "loader": {"position": 3}, "loaders": 4}
    other = {"model": {"1.running_mean": weights() + 1, "1.weight": 1}, "loader": {"place": 4}, "loaders": 4}
    assert total(state) != total(other)
    assert total(state, "running_mean", "loader") == total(other, "running_mean", "loader")
    assert total(state, "model.1.running_mean") != total(state)
    assert total(state, "loader") != total({**state, "loaders": 5}, "loader"), "whole keys, not parts of them"


def test_checksum_rejects_unsupported_state() -> None:
    with pytest.raises(UnsupportedState, match=r"state\['a'\]\[1\]: object of type builtins.set"):
        total({"a": [1, {2}]})
    assert total({"a": {2}, "b": 1}, "a") == total({"b": 1})
    with pytest.raises(UnsupportedState, match=r"key 1\.5"):
        total({"a": {1.5: 1}})
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(UnsupportedState, match="contains itself"):
        total(endless)
