"""Converts the state that a script registers with a Manager to plain values, and back.

Heals and checkpoints use no pickle, so they cannot hold a script's own objects directly.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from procguard.adapters.torch.state.values import from_plain, to_plain
from procguard.client.step.train_state import StateFns


def with_plain_values(load: Callable[[Any], Any], save: Callable[[], Any]) -> StateFns:
    """Wrap a script's state functions. Anything else is returned unchanged, for the caller to reject."""
    if not (callable(load) and callable(save)):
        return StateFns(load, save)
    # ``from_plain`` calls ``save`` if it needs the script's live objects to rebuild the saved ones.
    return StateFns(lambda state: load(from_plain(state, save)), lambda: to_plain(save()))
