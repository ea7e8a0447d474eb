"""Compares a replica's training state with a peer's, to tell real divergence from rounding errors.

``Verifier`` calls ``compare`` if the checksums differ after a heal. Only ``errors`` make the replica heal
again, and not if the peer has non-finite values, which a heal would spread. The other lists lead to warnings.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from procguard.client.healing.state_tree import by_path

KEYS_SHOWN_MAX = 4
TOLERANCE_MIN = 1e-4
TOLERANCE_MAX = 2e-2
_MISSING = object()


class Difference(NamedTuple):
    """The dotted keys whose values differ between two replicas."""

    errors: list[str]
    """Keys that differ by more than rounding can explain."""
    rounding: list[str]
    nonessential: list[str]
    """Keys outside the ``essential`` paths that were passed to ``compare``. These are never errors."""
    peer_nonfinite: list[str]
    """Keys whose values are finite on this replica, but NaN or infinite on the peer."""

    def likely_cause(self) -> str:
        if any("param_groups" in key or "sched" in key for key in self.errors):
            return (
                "the loop sets the learning rate or steps a scheduler by a counter or metric of its own. "
                "Count with loader.epochs(n), loader.enumerate() or manager.steps(n) instead of range() or "
                "enumerate(), and average a metric with manager.average()"
            )
        return (
            "the update depends on state that is not healed, or the loop changes weights differently on each "
            "replica. Register that state with manager.register_state_dict_fn(), or list keys that are meant "
            "to differ in may_differ"
        )


def tolerance(dtype: torch.dtype, steps: int) -> float:
    """Return the largest relative difference that a random walk of ``steps`` rounding errors explains."""
    return min(TOLERANCE_MAX, max(TOLERANCE_MIN, 4 * torch.finfo(dtype).eps * math.sqrt(steps)))


def format_keys(keys: Sequence[str]) -> str:
    more = f" and {len(keys) - KEYS_SHOWN_MAX} more" if len(keys) > KEYS_SHOWN_MAX else ""
    return ", ".join(map(repr, keys[:KEYS_SHOWN_MAX])) + more


def compare(
    local_state: Any,
    peer_state: Any,
    essential: Sequence[str],
    should_compare: Callable[[str], bool],
    steps: int,
) -> Difference:
    """Compare two states that were identical ``steps`` steps ago. ``essential`` lists dotted key prefixes.

    In each list of the result, the keys of non-tensor values come before the keys of tensors.
    """
    ours = by_path(local_state)
    theirs = by_path(peer_state)
    found = Difference([], [], [], [])
    prefixes = tuple(f".{name}." for name in essential)
    for path in sorted(ours | theirs, key=lambda path: isinstance(ours.get(path), torch.Tensor)):
        own_value = _comparable(ours.get(path, _MISSING))
        peer_value = _comparable(theirs.get(path, _MISSING))
        if isinstance(own_value, (dict, list, tuple)) or isinstance(peer_value, (dict, list, tuple)):
            continue
        if should_compare(path) and (distance := _distance(own_value, peer_value, steps)):
            key = path.strip(".")
            if not path.startswith(prefixes):
                found.nonessential.append(key)
            elif _is_finite(own_value) and not _is_finite(peer_value):
                found.peer_nonfinite.append(key)
            elif distance <= 1:
                found.rounding.append(key)
            else:
                found.errors.append(key)
    return found


def _comparable(value: Any) -> Any:
    if isinstance(value, (np.ndarray, np.generic)):
        return torch.tensor(value) if value.dtype.kind == "f" and value.itemsize <= 8 else value.tobytes()
    return value.detach() if isinstance(value, torch.Tensor) else value


def _is_finite(value: Any) -> bool:
    return not isinstance(value, torch.Tensor) or bool(value.isfinite().all())


def _distance(own: Any, peer: Any, steps: int) -> float:
    """Return the difference in units of the rounding tolerance, so that values up to 1 are harmless."""
    if isinstance(own, float) and isinstance(peer, float):
        if own == peer or (math.isnan(own) and math.isnan(peer)):
            return 0.0
        return 1.0 if math.isclose(own, peer, rel_tol=1e-9) else math.inf
    if not (isinstance(own, torch.Tensor) and isinstance(peer, torch.Tensor)):
        return 0.0 if type(own) is type(peer) and own == peer else math.inf
    if (own.shape, own.dtype) != (peer.shape, peer.dtype):
        return math.inf
    peer = peer.to(own.device)
    if torch.equal(own, peer):
        return 0.0
    if not (own.is_floating_point() or own.is_complex()):
        return math.inf
    limit = tolerance(own.dtype, steps)
    wide = torch.promote_types(own.dtype, torch.float32)
    if not torch.equal(own.isfinite(), peer.isfinite()):
        return math.inf
    own, peer = (tensor.to(wide).nan_to_num(0.0, 0.0, 0.0) for tensor in (own, peer))
    apart = float((own - peer).norm())
    size = float(peer.norm())
    if size:
        return apart / (limit * size)
    return math.inf if apart else 0.0
