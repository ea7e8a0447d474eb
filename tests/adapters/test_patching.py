"""``replaced`` changes the entries of a mapping for the duration of a ``with`` block."""

from __future__ import annotations

import pytest

from procguard.adapters.patching import replaced


def test_only_the_replaced_entries_are_restored_even_after_an_error() -> None:
    target: dict[str, int | None] = {"old": None, "other": 1}
    with pytest.raises(ValueError, match="stop"), replaced(target, {"old": 2, "new": 3}):
        assert target == {"old": 2, "new": 3, "other": 1}
        target.update(old=4, other=5)
        raise ValueError("stop")
    assert target == {"old": None, "other": 5}
