"""Restores the persistent workers of loaders that the training loop does not read, such as for evaluation.

Their generators continue from one pass to the next, and the loader draws a seed only in its first pass. The
loaders of a restarted script are recognized by a name and by the order of their first pass.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar

from torch.utils.data import DataLoader

from procguard.adapters.observers.loader_tap import Tap, current_listener, listening, tap_of
from procguard.system.logs import once_per_console

LOST_WORKERS = (
    "The generators of the workers of %s cannot be restored, so any random augmentation differs from a run "
    "without a restart. They can be for a plain DataLoader, unless it has persistent workers and the script "
    "leaves a pass over it early"
)

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class OtherLoaders:
    """Follows the loaders from now until the next training begins."""

    current: ClassVar[OtherLoaders | None] = None

    def __init__(self) -> None:
        self._taps: dict[str, list[Tap]] = {}
        self._plans: dict[str, list[dict[str, Any]]] = {}
        """What a snapshot holds of the loaders that have had no pass since the resume."""
        self._reused: set[str] = set()
        watch_loaders()
        OtherLoaders.current = self

    def before_pass(self, loader: DataLoader[Any]) -> None:
        name, tap = f"{type(loader.dataset).__name__} {loader.batch_size}", tap_of(loader)
        with suppress(TypeError):
            name += f" {len(loader)}"
        if tap in (taps := self._taps.setdefault(name, [])):
            self._reused.add(name)
            return
        taps.append(tap)
        plan = self._plans[name].pop(0) if self._plans.get(name) else None
        # With the same total, the script has repeated every pass, such as Lightning's sanity check.
        if plan and plan["total"] != tap.total:
            tap.rewind()
            tap.plan, tap.total = plan, plan["total"]
            self._reused.add(name)
            if plan["lost_workers"]:
                _log.warning(LOST_WORKERS, f"a loader of {type(loader.dataset).__name__}")

    def state_dict(self, except_for: Collection[Tap]) -> dict[str, Any]:
        plans = {}
        for name in self._taps.keys() | self._plans.keys():
            taps = [each for each in self._taps.get(name, ()) if each not in except_for]
            pending = self._plans.get(name, [])
            if name in self._reused or len(taps) + len(pending) <= 1:
                plans[name] = [*map(_plan_of, taps), *pending]
            else:  # the script creates a loader for each pass
                plans[name] = [{}, {}]
        return {"plans": plans, "reused": sorted(self._reused)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._taps, self._reused = {}, set(state["reused"])
        self._plans = {name: list(each) for name, each in state["plans"].items()}


def _plan_of(tap: Tap) -> dict[str, Any]:
    # The training loader may share the sampler's generator, and advance it before this loader's next pass.
    return tap.state_between_passes(only_generators=True) | {"before": {}, "total": tap.total}


@cache
def watch_loaders() -> None:
    """Call this early. Workers that have started before it cannot be restored."""
    original = DataLoader.__iter__

    def iterate(loader: DataLoader[Any]) -> Any:
        if current_listener() or not (loader.persistent_workers and loader.num_workers):
            return original(loader)
        if OtherLoaders.current is not None:
            OtherLoaders.current.before_pass(loader)
        with listening(lambda _: None):
            return original(loader)

    DataLoader.__iter__ = iterate
