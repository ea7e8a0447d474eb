"""Reads after how many ``step()`` calls a learning rate schedule ends.

``Accelerator`` uses the length to choose how often a scheduler advances, and to warn if it ends too early or
too late. Most schedulers keep it in their state. For a ``LambdaLR``, the function is probed at powers of two,
and the point at which it reaches zero is found by bisection.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import Any

from procguard.adapters.torch.internals import last_phase

LENGTH_BITS_MAX = 32
SMALLEST_LAST_FACTOR = 1e-30
"""An exponential decay has no end, although it underflows to zero. Its last positive factor is below this."""


def schedule_length(scheduler: Any) -> int | None:
    """Return the length of a schedule, or None if it has no end or the end is unreadable."""
    if functions := getattr(scheduler, "lr_lambdas", None):
        lengths = {_length_of_function(function) for function in functions}
        return lengths.pop() if len(lengths) == 1 else None
    return _length_in(scheduler.state_dict())


def _length_in(state: Mapping[str, Any]) -> int | None:
    # A ``SequentialLR`` ends when its last scheduler does.
    if (phase := last_phase(state)) is not None:
        start, phase_state = phase
        last = _length_in(phase_state)
        return None if last is None else start + last
    # A LinearLR or ConstantLR that raises the rate is a warmup, and training is meant to outlast it.
    decays = "power" in state or state.get("end_factor", 1) < state.get("start_factor", 1)
    length = state.get("total_steps") or state.get("T_max") or (decays and state.get("total_iters"))
    return int(length) if length else None


def _length_of_function(factor: Callable[[int], float]) -> int | None:
    if length := getattr(factor, "keywords", {}).get("num_training_steps"):  # the schedules of Transformers
        return int(length)
    try:
        return _first_zero(factor)
    except Exception:  # noqa: BLE001 - the script's function need not be defined beyond the end of training
        return None


def _first_zero(factor: Callable[[int], float]) -> int | None:
    """Find where a factor decays to zero. Afterward, it may stay there, become negative or rise again."""

    def is_past_decay(count: int) -> bool:
        return factor(count) <= 0 or factor(count + 1) > factor(count)

    powers = (1 << bit for bit in range(LENGTH_BITS_MAX))
    # The first search skips a warmup. The second continues from there, because both share one generator.
    start = next((power for power in powers if not is_past_decay(power)), None)
    stop = next((power for power in powers if is_past_decay(power)), None)
    if start is None or stop is None:
        return None
    end = bisect_left(range(stop + 1), True, stop // 2, key=is_past_decay)
    return end if factor(end) <= 0 and factor(end - 1) > SMALLEST_LAST_FACTOR else None
