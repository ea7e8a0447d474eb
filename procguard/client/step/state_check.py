"""Periodically compares this replica's state with its peers', by sending a checksum with the quorum request.

The checksum is computed on the training thread at the start of a step, when the state is stable and includes
all updates of the last step (weights, moments, schedule). The result is reported on the quorum thread, and
``heal_plan`` decides which replicas heal.

The checksum is computed again when a step is retried, so that a replica that healed during the failed attempt
is compared too.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from procguard.client.checkpoint.state_checksum import DeviceSums, state_sum
from procguard.client.checkpoint.state_tree import is_under
from procguard.wire.divergence import StateSum
from procguard.wire.messages import Divergence

_log = logging.getLogger(__name__)

KEPT_MAX = 1_000
"""How many of the latest divergences are remembered."""
BATCH_NORM = ("running_mean", "running_var", "num_batches_tracked")
"""Batch norm statistics, which each replica computes from its own batches."""

HINT = " (if part of the state is specific to each replica, list its keys in may_differ)"


def _host_only(tensors: Sequence[Any], row_bytes: int) -> Sequence[bytes]:
    raise AssertionError("no way to sum tensors on a device was given")


class StateCheck:
    """Computes one replica's checksums and reports divergences.

    Args:
        every: the number of committed steps between checks. 0 disables them.
        heals: heal from a peer if this replica differs from the majority.
        left_out: keys that may differ, in addition to batch norm statistics. See ``state_checksum``.
        device_sums: a function that computes the checksums of tensors on a device, such as a GPU.
    """

    def __init__(
        self,
        every: int = 0,
        *,
        heals: bool = False,
        left_out: Collection[str] = (),
        device_sums: DeviceSums = _host_only,
    ) -> None:
        self._every = every
        self._heals = heals
        self._left_out = (*BATCH_NORM, *left_out)
        self._device_sums = device_sums
        self._callbacks: list[Callable[[Divergence], None]] = []
        self._reported: deque[Divergence] = deque(maxlen=KEPT_MAX)

    def exclude(self, names: Collection[str]) -> None:
        """Leave more keys out of the comparison."""
        self._left_out = (*self._left_out, *names)

    def is_due(self, step: int) -> bool:
        """Return whether the replicas compare their states after ``step`` committed steps."""
        return bool(self._every and step and step % self._every == 0)

    def sum_at(self, step: int, state: Callable[[], Any]) -> StateSum | None:
        """Return the checksum to send after ``step`` committed steps, or None if no check is due."""
        if not self.is_due(step):
            return None
        return StateSum(self._heals, (self.digest(state()),))

    def digest(self, state: Any) -> int:
        """Return the checksum of ``state``, leaving out the excluded keys."""
        return state_sum(state, self._left_out, self._device_sums)

    def compares(self, path: str) -> bool:
        """Return whether the checksum includes the value at ``path``, such as ``.model.parameters.bias.``."""
        return not is_under(path, self._left_out)

    def on_divergence(self, callback: Callable[[Divergence], None]) -> None:
        self._callbacks.append(callback)

    def divergences(self) -> list[Divergence]:
        return list(self._reported)

    def report(self, divergence: Divergence | None) -> None:
        """Log a divergence and run the callbacks, only once even if its step is retried."""
        if divergence is None or (self._reported and self._reported[-1] == divergence):
            return
        is_known = (
            self._reported and self._reported[-1].odd == divergence.odd and not self.is_due(divergence.step)
        )
        # A heal is followed by extra checks outside the regular interval. Do not repeat the warning if an
        # extra check finds that the same replicas have diverged.
        level = logging.INFO if is_known else logging.WARNING
        _log.log(level, "Replicas have diverged: %s%s", divergence, "" if self._reported else HINT)
        self._reported.append(divergence)
        for callback in tuple(self._callbacks):
            try:
                callback(divergence)
            except Exception:  # noqa: BLE001 - a callback error must not fail the step
                _log.exception("An on_divergence callback raised")
