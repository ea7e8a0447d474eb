"""The place of a training loop in its epoch, and the way back to it after a restart."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cache
from itertools import islice
from typing import Any

from procguard.adapters.observers import values
from procguard.adapters.observers.loader_tap import LOOKAHEAD, Tap, attributes_of, listening
from procguard.adapters.observers.other_loaders import LOST_WORKERS, OtherLoaders
from procguard.adapters.torch.checkpointing.generators import generator_state, restore_generators
from procguard.client.progress import report_progress
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class DataPosition:
    """Follows the loaders that the training loop reads inside ``fetching``."""

    def __init__(self) -> None:
        self._taps: dict[Tap, int] = {}
        """The loaders of this epoch, in the order of their first pass, with their totals before it."""
        self._earlier: list[Tap] = []
        self._plans: list[dict[str, Any]] = []
        self._start: dict[str, Any] | None = None
        self._attributes_of = cache(attributes_of)
        self._others = OtherLoaders()
        self.is_finished = False

    def begin_epoch(self) -> None:
        self._earlier, self._taps = list(self._taps) or self._earlier, {}
        self._start = generator_state()

    def fetching(self) -> AbstractContextManager[None]:
        return listening(self._add)

    def keep_only(self, is_used: Callable[[Tap], bool]) -> None:
        self._taps = {tap: total for tap, total in self._taps.items() if is_used(tap)}

    def _add(self, tap: Tap) -> None:
        if tap not in self._taps:
            self._taps[tap] = tap.total
            tap.plan = self._plans.pop(0) if self._plans else None

    def state(self, batches: int, loaders: Sequence[Any]) -> dict[str, Any]:
        """Return the position after ``batches`` batches of this epoch, which came from ``loaders``."""
        ahead = [tap.total - before - batches for tap, before in self._taps.items()]
        skips = all(0 <= each <= LOOKAHEAD for each in ahead) and not any(tap.is_stream for tap in self._taps)
        plans = [
            tap.state(batches, each if skips else None) for tap, each in zip(self._taps, ahead, strict=True)
        ]
        plans = plans or [tap.state_between_passes(only_generators=self.is_finished) for tap in self._earlier]
        own = None
        if loaders and all(map(_is_stateful, loaders)):
            own = [
                (values.encode(each.state_dict()), self._attributes_of(each).state_dict()) for each in loaders
            ]
        others = self._others.state_dict(except_for=[*self._taps, *self._earlier])
        return {"batches": batches, "start": self._start, "plans": plans, "own": own, "others": others}

    def return_to(
        self, saved: dict[str, Any], loaders: Sequence[Any], iterate: Callable[[], Iterator[Any]]
    ) -> Iterator[Any]:
        """Return an iterator that continues at ``saved``. The caller restores the global generators."""
        self._others.load_state_dict(saved["others"])
        plans = saved["plans"]
        if saved["own"] is not None:
            for loader, (state, _) in zip(loaders, saved["own"], strict=True):
                loader.load_state_dict(values.decode(state, None))
            iterator = self._replay(saved | {"batches": 0}, [], iterate)
            for loader, (_, attributes) in zip(loaders, saved["own"], strict=True):
                self._attributes_of(loader).load_state_dict(attributes, is_whole=False)
        else:
            try:
                iterator = self._replay(saved, plans, iterate)
            except Exception as error:
                if not any(plan.get("placeholders") for plan in plans):
                    raise
                _log.warning(
                    "Loading the %d skipped batches again, because code around the loader reads them (%r)",
                    saved["batches"],
                    error,
                )
                plans = [plan | {"skipped": 0, "placeholders": 0, "workers": {}} for plan in plans]
                iterator = self._replay(saved, plans, iterate)
        for tap, plan in zip(self._taps, plans, strict=False):
            if "now" in plan:
                tap.attributes.load_state_dict(plan["now"], is_whole=False)
            if plan.get("check", tap.check) != tap.check:
                _log.warning(
                    "The training data comes in another order than before the restart, so this epoch repeats "
                    "some samples and omits others. Keep the data as it is, and seed whatever shuffles it"
                )
        has_workers = any(getattr(each, "num_workers", 0) for each in loaders)
        is_untapped = has_workers and saved.get("is_exact", True) and not plans
        if is_untapped or any(plan.get("lost_workers") for plan in plans):
            _log.warning(LOST_WORKERS, "the training loader")
        return iterator

    def _replay(
        self, saved: dict[str, Any], plans: list[dict[str, Any]], iterate: Callable[[], Iterator[Any]]
    ) -> Iterator[Any]:
        for tap in (*self._taps, *self._earlier):
            tap.rewind()
        self._taps, self._plans, self._start = {}, list(plans), saved["start"]
        if self._start is not None:
            restore_generators(self._start, 0)
        with self.fetching():
            iterator = iterate()
        for _ in range(saved["batches"]):
            with self.fetching():
                if not list(islice(iterator, 1)):
                    break
            report_progress()
        return iterator


def for_other_ranks(saved: dict[str, Any], batches: int) -> dict[str, Any]:
    """Return a position after ``batches`` batches, for ranks that divide the epoch in another way."""
    plans = [
        {"start": plan["start"], "moments": {0: plan["moments"].get(0)}}
        | dict.fromkeys(("skipped", "placeholders"), batches if plan["placeholders"] else 0)
        for plan in saved["plans"]
        if "start" in plan
    ]
    others: dict[str, Any] = {"plans": {}, "reused": []}
    return saved | {"batches": batches, "plans": plans, "own": None, "others": others, "is_exact": False}


def _is_stateful(loader: Any) -> bool:
    """Accelerate's wrapper has the methods even if the loader inside it does not."""
    return hasattr(type(getattr(loader, "base_dataloader", loader)), "load_state_dict")
