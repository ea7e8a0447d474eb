"""Decides when the patches of the trackers apply, and to which job's runs.

A patch of an experiment tracker stays installed. On each call, it gets the ``Runs`` of the current checkpoint
directory from ``scope``, and only calls the original if there are none.

The patches keep a restarted script from creating new runs, as in W&B, and from logging a step twice. ``Runs``
is their shared record. ``adapters.auto`` calls ``enable``, wraps each training in ``following`` so that its
snapshots include that record, and calls ``script_ended`` to mark the job as finished.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from procguard.adapters.auto.mode import ModeChoice, Training
from procguard.containment.boundary import disabled_names
from procguard.containment.parts import TRACKERS
from procguard.errors import UsageError

if TYPE_CHECKING:
    from procguard.adapters.auto.trackers.runs import Runs

Method = Callable[..., Any]


class Scope:
    """The switch for all patches. It is off in forked children and in jobs with replicas."""

    def __init__(self) -> None:
        self._mode: ModeChoice | None = None
        self._runs: dict[object, Runs] = {}
        self._pid = os.getpid()

    @TRACKERS.function(even_if_off=True)
    def enable(self, options: Mapping[str, Any]) -> None:
        # A run may be opened long before a trainer exists, and must not settle that trainer's mode.
        self._mode = ModeChoice(options)
        self._pid = os.getpid()

    def disable(self) -> None:
        self._mode = None
        self._runs.clear()

    @TRACKERS.function(even_if_off=True)
    def runs(self) -> Runs | None:
        """Return the job's runs, or None unless the job is saved as one world. All ranks agree on that."""
        if TRACKERS.name in disabled_names():
            return None
        with suppress(UsageError):  # the trainer reports it
            mode = self._mode
            if mode and self._pid == os.getpid() and mode.directory and mode.is_one_world:
                if mode.directory not in self._runs:
                    from procguard.adapters.auto.trackers.runs import Runs

                    self._runs[mode.directory] = Runs(mode.directory)
                return self._runs[mode.directory]
        return None

    @TRACKERS.function(otherwise=nullcontext(), even_if_off=True)
    def following(self, training: Training | None) -> AbstractContextManager[None]:
        runs = self.runs()
        return runs.following(training) if runs and training else nullcontext()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Turn the patches off for a training that a restart does not repeat, such as a search's trial."""
        mode = self._mode
        self._mode = None
        try:
            yield
        finally:
            self._mode = mode

    @TRACKERS.function()
    def script_ended(self, *, is_certain: bool = True) -> None:
        if self._pid == os.getpid():
            for runs in self._runs.values():
                runs.script_ended(is_certain=is_certain)

    def patch(self, owner: Any, name: str, wrapper: Method, *, is_collective: bool = False) -> None:
        """Replace a function of a class or module with ``wrapper(runs, original, ...)``, while in scope.

        A wrapper that ``is_collective`` must run on every rank, so it has to contain its own errors.
        """
        original = getattr(owner, name)

        @wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            if (runs := self.runs()) is None:
                return original(*args, **kwargs)
            if is_collective:
                return wrapper(runs, original, *args, **kwargs)
            return TRACKERS.call_wrapped(partial(wrapper, runs), original, args, kwargs)

        setattr(owner, name, patched)


scope = Scope()
