"""Calls the user's adapters while the supervisor recovers from a worker failure.

Checkpoint and readiness hooks run with a timeout. If one raises or hangs, the recovery logs this and
continues.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import Any, Protocol

from procguard.guard.recovery.workers import Clock, EnvironmentOf

_log = logging.getLogger(__name__)

HOOK_TIME_FRACTION = 0.5
"""A checkpoint hook may use this fraction of the time left until the recovery times out."""
READY_CHECK_TIMEOUT_S = 1.0
"""Readiness is checked in short calls, so that new worker failures are noticed in between."""
READY_GRACE_S = 5.0
"""A readiness check counts as hung if it overruns its timeout by this long."""
READY_POLL_S = 0.05


class Checkpoints(Protocol):
    """The ``CheckpointAdapter`` methods that a recovery calls."""

    def before_stop(self, worker_ids: Sequence[str], /) -> object:
        """Called before these workers are stopped, to save their state."""

    def after_restart(self, worker_ids: Sequence[str], /) -> object:
        """Called after these workers have restarted."""


class Hooks:
    """Wraps an optional ``CommunicationAdapter`` and an optional ``CheckpointAdapter``.

    Args:
        environment: returns additional environment variables for a worker's start.

    Attributes:
        saves: whether there is a checkpoint adapter.
        reports_readiness: whether the communication adapter can report that workers are ready.
    """

    def __init__(
        self, adapter: Any, checkpoint: Checkpoints | None, environment: EnvironmentOf | None, clock: Clock
    ) -> None:
        self._checkpoint = checkpoint
        self._wait_ready: Callable[[Sequence[str], float], bool] | None = getattr(adapter, "wait_ready", None)
        self._environments = [
            source for source in (getattr(adapter, "environment", None), environment) if source
        ]
        self._clock = clock
        self.saves = checkpoint is not None
        self.reports_readiness = self._wait_ready is not None

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables for a worker's start. Adapter exceptions propagate."""
        environment: dict[str, str] = {}
        for environment_of in self._environments:
            environment |= environment_of(worker_id)
        return environment

    def before_stop(self, worker_ids: Sequence[str], deadline: float) -> None:
        if self._checkpoint is not None:
            self._call_checkpoint_hook("before_stop", self._checkpoint.before_stop, worker_ids, deadline)

    def after_restart(self, worker_ids: Sequence[str], deadline: float) -> None:
        if self._checkpoint is not None:
            self._call_checkpoint_hook("after_restart", self._checkpoint.after_restart, worker_ids, deadline)

    def ready(self, worker_ids: Sequence[str], deadline: float) -> bool:
        """Wait up to a second for these workers, and return whether they are ready.

        Also returns True if the adapter has no readiness check, or if the check raises or hangs.
        """
        if self._wait_ready is None:
            return True
        wait_ready = self._wait_ready
        asked_at = self._clock.now()
        slice_s = min(READY_CHECK_TIMEOUT_S, max(0.0, deadline - asked_at))
        try:
            ready = call_with_timeout(lambda: wait_ready(worker_ids, slice_s), slice_s + READY_GRACE_S)
        except Exception:  # noqa: BLE001 - third-party adapter code
            _log.exception("wait_ready failed; continuing the recovery")
            return True
        if not ready and self._clock.now() - asked_at < READY_POLL_S:
            self._clock.sleep(READY_POLL_S)
        return bool(ready)

    def _call_checkpoint_hook(
        self, name: str, hook: Callable[[Sequence[str]], object], worker_ids: Sequence[str], deadline: float
    ) -> None:
        timeout_s = HOOK_TIME_FRACTION * max(0.0, deadline - self._clock.now())
        try:
            call_with_timeout(lambda: hook(worker_ids), timeout_s)
        except HookTimeout:
            _log.error("Checkpoint adapter hook %s timed out after %.0f s; continuing", name, timeout_s)
        except Exception:  # noqa: BLE001 - third-party adapter code
            _log.exception("Checkpoint adapter hook %s failed; continuing", name)


_thread_local = threading.local()


def in_hook() -> bool:
    """Return whether the caller is inside a hook. ``handler`` must not let it wait for its own recovery."""
    return getattr(_thread_local, "runs_hook", False)


class HookTimeout(Exception):
    """A hook did not return in time."""


def call_with_timeout(hook: Callable[[], Any], timeout_s: float) -> Any:
    """Run a hook on a new thread, and return its result or re-raise its exception.

    Raises ``HookTimeout`` if the hook hangs. Its thread is then abandoned.
    """
    future: Future[Any] = Future()

    def run() -> None:
        _thread_local.runs_hook = True
        try:
            future.set_result(hook())
        except BaseException as error:  # noqa: BLE001 - re-raised on the calling thread
            future.set_exception(error)

    threading.Thread(target=run, name="procguard-hook", daemon=True).start()
    if not wait([future], timeout_s).done:
        raise HookTimeout
    return future.result()
