"""Compares a replica's training state with a peer's, to tell real divergence from rounding errors."""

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
        one = _comparable(ours.get(path, _MISSING))
        other = _comparable(theirs.get(path, _MISSING))
        if isinstance(one, (dict, list, tuple)) or isinstance(other, (dict, list, tuple)):
            continue
        if should_compare(path) and (distance := _distance(one, other, steps)):
            key = path.strip(".")
            if not path.startswith(prefixes):
                found.nonessential.append(key)
            elif _is_finite(one) and not _is_finite(other):
                found.peer_nonfinite.append(key)
            else:
                (found.rounding if distance <= 1 else found.errors).append(key)
    return found


def _comparable(value: Any) -> Any:
    if isinstance(value, (np.ndarray, np.generic)):
        return torch.tensor(value) if value.dtype.kind == "f" and value.itemsize <= 8 else value.tobytes()
    return value.detach() if isinstance(value, torch.Tensor) else value


def _is_finite(value: Any) -> bool:
    return not isinstance(value, torch.Tensor) or bool(value.isfinite().all())


def _distance(one: Any, other: Any, steps: int) -> float:
    """Return the difference in units of the rounding tolerance, so that values up to 1 are harmless."""
    if isinstance(one, float) and isinstance(other, float):
        if one == other or (math.isnan(one) and math.isnan(other)):
            return 0.0
        return 1.0 if math.isclose(one, other, rel_tol=1e-9) else math.inf
    if not (isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor)):
        return 0.0 if type(one) is type(other) and one == other else math.inf
    if (one.shape, one.dtype) != (other.shape, other.dtype):
        return math.inf
    other = other.to(one.device)
    if torch.equal(one, other):
        return 0.0
    if not (one.is_floating_point() or one.is_complex()):
        return math.inf
    limit = tolerance(one.dtype, steps)
    wide = torch.promote_types(one.dtype, torch.float32)
    if not torch.equal(one.isfinite(), other.isfinite()):
        return math.inf
    one, other = (tensor.to(wide).nan_to_num(0.0, 0.0, 0.0) for tensor in (one, other))
    apart = float((one - other).norm())
    size = float(other.norm())
    return apart / (limit * size) if size else math.inf if apart else 0.0
