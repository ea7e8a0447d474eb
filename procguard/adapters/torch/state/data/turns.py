"""Records the inputs of a running iterator, so that a resume can give it the same ones.

Take an endless sampler that reshuffles every 100 batches, from the global RNG and its ``epoch``. After a
restart, a *replay* repeats its ``next`` calls without the training between them. Call 100 would then see
another RNG state and another epoch.

So ``calling`` wraps each call. It stores the call's inputs as a ``Turn`` if the call has drawn random
numbers, or if the script has set a numeric attribute since the previous call. Here, that gives turns for
calls 0, 100, 200 and so on. In the replay, ``calling`` restores each turn before its call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.data.records import Turn, TurnsRecord

TURNS_MAX = 256
"""Every snapshot holds the turns. Beyond this many, the oldest is dropped, except for that of call 0."""
RUN_HEAD = 2
RUN_TAIL = 4
"""Of consecutive calls that all draw random numbers, only this many first and last ones are kept.

A wrapper that augments each batch would otherwise store an RNG state per batch. The first calls may also
shuffle, and the last ones produce the batches that are still to be trained. A replay discards the rest.
"""

NumericAttributes = dict[tuple[str, str], Any]


class Turns:
    """Follows the calls of one iterator, and repeats the inputs of those that ``saved`` covers.

    Args:
        owners: functions that return the objects which the iterator may read, by name.
        generators: the script's RNGs, from which it may draw besides the owners' and the global ones.

    Attributes:
        has_gaps: whether a turn was dropped. That matters only if old draws affect later batches, as in a
            shuffle buffer. ``caveats`` then reports that a resume is not exact.
    """

    def __init__(
        self,
        owners: Mapping[str, Callable[[], Any]],
        generators: Sequence[Any],
        saved: TurnsRecord | None = None,
    ) -> None:
        self._owners = owners
        members = [member for get in owners.values() for member in objects.members_of(get()).values()]
        self._generators = [*generators, *filter(rng.is_generator, members)]
        self._rng = rng.FrequentReader()
        self._turns: dict[int, Turn] = dict(saved["turns"]) if saved else {}
        self._calls = saved["calls"] if saved else 0
        self.has_gaps = saved["has_gaps"] if saved else False
        self._assigned = {(path, key) for turn in self._turns.values() for path, key, _ in turn["numbers"]}
        """The attributes that the script has set. All others are left to the restarted script."""
        self._first_attributes = self._read_attributes()
        self._last_attributes = self._first_attributes
        self._run_length = 0

    def __contains__(self, call: int) -> bool:
        return call in self._turns

    @contextmanager
    def calling(self, call: int) -> Iterator[None]:
        """Wrap the call with this index. Restore its inputs if it is a repeat, or else record them."""
        if call < self._calls:
            self._repeat(call)
            try:
                yield
            finally:
                if call + 1 == self._calls:
                    self._last_attributes = self._read_attributes()
            return
        attributes = self._read_attributes()
        was_assigned = self._record_assignments(attributes)
        before = self._sources()
        try:
            yield
        finally:
            self._calls = call + 1
            self._last_attributes = self._read_attributes()
            has_drawn = not _is_same(before, self._sources())
            self._run_length = self._run_length + 1 if has_drawn else 0
            if has_drawn or was_assigned:
                self._add(call, attributes, before if has_drawn else None)

    def save(self) -> TurnsRecord:
        self._record_assignments(self._read_attributes())
        return TurnsRecord(calls=self._calls, turns=dict(self._turns), has_gaps=self.has_gaps)

    def _record_assignments(self, attributes: NumericAttributes) -> bool:
        """Record the attributes that the script has set since the last call. Return whether there are any."""
        changed = {
            place for place, value in attributes.items() if value != self._last_attributes.get(place, value)
        }
        # A restarted script has called ``set_epoch(3)`` before the replay, but call 0 ran with epoch 0. So
        # when an attribute is first set, its initial value is added to the inputs of call 0.
        for place in sorted((changed - self._assigned) & self._first_attributes.keys()):
            first = self._turns.get(0, Turn(numbers=[], random=None))
            self._turns[0] = {
                **first,
                "numbers": [*first["numbers"], (*place, self._first_attributes[place])],
            }
        self._assigned |= changed
        return bool(changed)

    def _add(self, call: int, attributes: NumericAttributes, random: rng.Sources | None) -> None:
        if random is not None:
            rng.compact(random["shared"])
        assigned = [(*place, value) for place, value in attributes.items() if place in self._assigned]
        self._turns[call] = Turn(numbers=assigned, random=random)
        if self._run_length > RUN_HEAD + RUN_TAIL:
            self.has_gaps = True
            self._drop_random(call - RUN_TAIL)
        if len(self._turns) > TURNS_MAX:
            self.has_gaps = True
            del self._turns[min(self._turns.keys() - {0})]

    def _drop_random(self, call: int) -> None:
        """Drop the RNG state of a turn, and the whole turn unless it has new attributes."""
        attributes = self._turns.pop(call)["numbers"]
        previous = max(earlier for earlier in self._turns if earlier < call)
        if attributes != self._turns[previous]["numbers"]:
            self._turns[call] = Turn(numbers=attributes, random=None)

    def _repeat(self, call: int) -> None:
        if (turn := self._turns.get(call)) is None:
            return
        for path, key, value in turn["numbers"]:
            if path in self._owners and (owner := self._owners[path]()) is not None:
                objects.assign(owner, key, value)
        if turn["random"] is not None:
            rng.restore_sources(turn["random"], self._generators)

    def _read_attributes(self) -> NumericAttributes:
        return {
            (path, key): value
            for path, get in self._owners.items()
            for key, value in objects.members_of(get()).items()
            if type(value) in (bool, int, float)
        }

    def _sources(self) -> rng.Sources:
        return rng.Sources(shared=self._rng.read(), own=list(map(rng.state_of, self._generators)))


def _is_same(first: Any, second: Any) -> bool:
    if first is second:
        return True
    if isinstance(first, dict):
        return _is_same(list(first.values()), list(second.values()))
    if isinstance(first, list):
        return len(first) == len(second) and all(map(_is_same, first, second))
    if isinstance(first, (torch.Tensor, np.ndarray)):
        return np.asarray(first).tobytes() == np.asarray(second).tobytes()
    return bool(first == second)
