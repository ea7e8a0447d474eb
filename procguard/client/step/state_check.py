"""Detects diverged replicas by periodically comparing checksums of their training state.

Each replica computes its checksum on the training thread at the start of a step, when the previous step's
updates are complete. Unless ``formation`` finds all checksums equal, the replica sends its own with a quorum
request. The quorum carries all members' checksums, and each replica compares them. A diverged replica can
then *heal* by loading a peer's state (see ``heal_plan``).

A retried step recomputes the checksum, because the replica may have healed during the failed attempt.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from procguard.client.console import recovery_level
from procguard.client.healing.state_checksum import DeviceSums, state_sums
from procguard.client.healing.state_tree import matches_any_key
from procguard.snapshots.state_keys import REPLACED_TENSORS_KEY
from procguard.wire.divergence import StateChecksum
from procguard.wire.messages import Divergence

_log = logging.getLogger(__name__)

DIVERGENCE_HISTORY_MAX = 1_000
BATCH_NORM_KEYS = ("running_mean", "running_var", "num_batches_tracked")
"""Excluded from the checksum, because each replica computes these statistics from its own batches."""

HINT = " (if part of the state is specific to each replica, list its keys in may_differ)"


def _unsupported_device_sums(tensors: Sequence[Any], row_bytes: int, weights: bytes = b"") -> Sequence[bytes]:
    raise AssertionError("no way to sum tensors on a device was given")


class StateCheck:
    """Computes one replica's checksums and reports divergences.

    Args:
        every: the number of committed steps between checks. 0 disables them.
        heal_on_divergence: heal if this replica differs from the majority.
        excluded_keys: state dict keys that may differ between replicas.
        device_sums: computes checksums of tensors on the GPU or another accelerator.
    """

    def __init__(
        self,
        every: int = 0,
        *,
        heal_on_divergence: bool = False,
        excluded_keys: Collection[str] = (),
        device_sums: DeviceSums = _unsupported_device_sums,
    ) -> None:
        self.every = every
        self._heal_on_divergence = heal_on_divergence
        self._excluded_keys = (*BATCH_NORM_KEYS, REPLACED_TENSORS_KEY, *excluded_keys)
        self._device_sums = device_sums
        self._callbacks: list[Callable[[Divergence], None]] = []
        self._reported: deque[Divergence] = deque(maxlen=DIVERGENCE_HISTORY_MAX)

    def exclude(self, names: Collection[str]) -> None:
        self._excluded_keys = (*self._excluded_keys, *names)

    def is_due(self, step: int) -> bool:
        return bool(self.every and step and step % self.every == 0)

    def checksum_if_due(self, step: int, state: Callable[[], Any]) -> StateChecksum | None:
        """Return the checksum of ``state()``, or None if no check is due at ``step``."""
        if not self.is_due(step):
            return None
        return self.checksum(state(), heals=self._heal_on_divergence)

    def checksum(self, state: Any, *, heals: bool, healed_at: int | None = None) -> StateChecksum:
        sums = state_sums(state, self._excluded_keys, self._device_sums)
        # The weighted sum detects more, but a peer of an earlier release knows only the plain one.
        return StateChecksum(heals, (sums.plain,), healed_at, sums.weighted)

    def digest(self, state: Any) -> int:
        """Return the weighted checksum of ``state``."""
        return state_sums(state, self._excluded_keys, self._device_sums).weighted

    def covers(self, path: str) -> bool:
        """Whether the checksum covers ``path``, a key path such as ``.model.parameters.bias.``."""
        return not matches_any_key(path, self._excluded_keys)

    def on_divergence(self, callback: Callable[[Divergence], None]) -> None:
        self._callbacks.append(callback)

    def divergences(self) -> list[Divergence]:
        return list(self._reported)

    def report(self, divergence: Divergence | None) -> None:
        """Log a divergence and run the callbacks. Ignores duplicates from a retried step."""
        if divergence is None or (self._reported and self._reported[-1] == divergence):
            return
        is_known = (
            self._reported and self._reported[-1].odd == divergence.odd and not self.is_due(divergence.step)
        )
        # Extra checks run after a heal. If one finds the same diverged replicas, do not warn again.
        level = logging.INFO if is_known else recovery_level()
        _log.log(level, "Replicas have diverged: %s%s", divergence, "" if self._reported else HINT)
        self._reported.append(divergence)
        for callback in tuple(self._callbacks):
            try:
                callback(divergence)
            except Exception:  # noqa: BLE001 - a callback error must not fail the step
                _log.exception("An on_divergence callback raised")
