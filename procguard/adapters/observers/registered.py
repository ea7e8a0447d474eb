"""The state that a script registers with ``trainer.manager.register_state_dict_fn``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from procguard.adapters.torch.checkpointing.user_values import with_plain_values
from procguard.client.step.train_state import StateFns
from procguard.errors import UsageError


class RegisteredState:
    def __init__(self) -> None:
        self._functions: dict[str, StateFns] = {}
        self._unclaimed: dict[str, Any] = {}
        """Saved states whose keys the restarted script has not registered yet."""

    def add(self, key: str, load: Callable[[Any], None], save: Callable[[], Any]) -> None:
        for what, function in (("load_state_dict", load), ("state_dict", save)):
            if not callable(function):
                raise UsageError(f"{what} of {key!r} is {function!r}; use a function")
        self._functions[key] = with_plain_values(load, save)
        if key in self._unclaimed:
            self._functions[key].load(self._unclaimed.pop(key))

    def state_dict(self) -> dict[str, Any]:
        return self._unclaimed | {key: each.save() for key, each in self._functions.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._unclaimed = dict(state)
        for key in [key for key in self._functions if key in state]:
            self._functions[key].load(self._unclaimed.pop(key))
