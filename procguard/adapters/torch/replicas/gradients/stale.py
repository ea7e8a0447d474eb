"""Removes the gradients that a discarded step left behind.

A discarded step may give ``grad`` to a parameter that had none, and ``zero_grad(set_to_none=False)`` only
zeroes that gradient. Weight decay and momentum would then change the parameter even if no step used it.

The wrapper in ``ddp`` calls ``mark`` after a reduction, in case its step is discarded. With a single process,
it does so only after a discard. A commit clears the marks. Otherwise, the next step's ``drop`` removes the
marked gradients that its backward pass has not produced again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import torch


class StaleGradients:
    """Tracks the gradients of one model that no committed step has produced."""

    def __init__(self) -> None:
        self._absent: Sequence[torch.Tensor] = ()
        self._known: Sequence[torch.Tensor] = ()
        """The parameters at the last commit. Those that had no gradient then are ``_absent``."""
        self._stale: dict[int, torch.Tensor] = {}

    def mark(self, parameters: Sequence[torch.Tensor]) -> Collection[torch.Tensor]:
        """Treat new gradients as stale until a commit or a later pass confirms them. Returns their owners."""
        suspects = self._absent
        # The wrapper passes the same list until layers are frozen or unfrozen. Parameters that are new since
        # the last commit are suspect too.
        if parameters is not self._known:
            committed = set(map(id, self._known)).difference(map(id, self._absent))
            suspects = [parameter for parameter in parameters if id(parameter) not in committed]
        self._stale = {id(suspect): suspect for suspect in suspects if suspect.grad is not None}
        return self._stale.values()

    def on_gradients(self, keys: Iterable[int]) -> None:
        """Confirm the parameters, by ``id``, that have received a gradient in the current pass."""
        if self._stale:
            for key in keys:
                self._stale.pop(key, None)

    def on_commit(self, parameters: Sequence[torch.Tensor]) -> None:
        self._known = parameters
        self._stale = {}
        self._absent = [parameter for parameter in parameters if parameter.grad is None]

    def drop(self) -> None:
        """Reset the stale gradients. Call this before the step's first reduction finishes."""
        for parameter in self._stale.values():
            parameter.grad = None
