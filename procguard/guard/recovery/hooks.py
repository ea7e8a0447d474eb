"""Calls the user's adapters during a recovery. Exceptions and timeouts are logged, and recovery continues."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from procguard.guard.recovery.workers import Clock, EnvironmentOf

_log = logging.getLogger(__name__)

HOOK_TIME_FRACTION = 0.5
"""A hook's timeout, as a fraction of the time that remains until the recovery's deadline."""
READY_CHECK_S = 1.0
"""Timeout of one readiness check, so that new failures are noticed between checks."""
READY_GRACE_S = 5.0
"""Seconds by which a readiness check may exceed ``READY_CHECK_S`` before it counts as hung."""
READY_POLL_S = 0.05


class Checkpoints(Protocol):
    """The ``CheckpointAdapter`` methods that a recovery calls."""

    def before_stop(self, worker_ids: Sequence[str], /) -> object:
        """Called before these workers are stopped."""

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
        self._environments = [each for each in (getattr(adapter, "environment", None), environment) if each]
        self._clock = clock
        self.saves = checkpoint is not None
        self.reports_readiness = self._wait_ready is not None

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables for a worker's start. Adapter exceptions propagate."""
        environment: dict[str, str] = {}
        for of in self._environments:
            environment |= of(worker_id)
        return environment

    def before_stop(self, worker_ids: Sequence[str], deadline: float) -> None:
        """Let the checkpoint adapter save these workers' state."""
        if self._checkpoint is not None:
            self._call("before_stop", self._checkpoint.before_stop, worker_ids, deadline)

    def after_restart(self, worker_ids: Sequence[str], deadline: float) -> None:
        """Notify the checkpoint adapter that these workers have restarted."""
        if self._checkpoint is not None:
            self._call("after_restart", self._checkpoint.after_restart, worker_ids, deadline)

    def ready(self, worker_ids: Sequence[str], deadline: float) -> bool:
        """Wait up to a second for these workers, and return whether they are ready.

        Also returns True if the adapter has no readiness check, or if the check raises or hangs.
        """
        if self._wait_ready is None:
            return True
        wait_ready = self._wait_ready
        asked_at = self._clock.now()
        slice_s = min(READY_CHECK_S, max(0.0, deadline - asked_at))
        try:
            ready = call_with_timeout(lambda: wait_ready(worker_ids, slice_s), slice_s + READY_GRACE_S)
        except Exception:  # noqa: BLE001 - third-party adapter code
            _log.exception("wait_ready failed; continuing the recovery")
            return True
        if not ready and self._clock.now() - asked_at < READY_POLL_S:
            self._clock.sleep(READY_POLL_S)
        return bool(ready)

    def _call(
        self, name: str, hook: Callable[[Sequence[str]], object], worker_ids: Sequence[str], deadline: float
    ) -> None:
        timeout_s = HOOK_TIME_FRACTION * max(0.0, deadline - self._clock.now())
        try:
            call_with_timeout(lambda: hook(worker_ids), timeout_s)
        except HookTimeout:
            _log.error("Checkpoint adapter hook %s timed out after %.0f s; continuing", name, timeout_s)
        except Exception:  # noqa: BLE001 - third-party adapter code
            _log.exception("Checkpoint adapter hook %s failed; continuing", name)


_thread = threading.local()


def in_hook() -> bool:
    """Return whether the current thread runs a hook that a recovery is waiting for."""
    return getattr(_thread, "runs_hook", False)


class HookTimeout(Exception):
    """A hook has not returned in time."""


def call_with_timeout(hook: Callable[[], Any], timeout_s: float) -> Any:
    """Run a hook and return its result. If it hangs, its thread is abandoned.

    Raises:
        HookTimeout: the hook did not return in time. The hook's own exceptions propagate.
    """
    results: list[Any] = []
    errors: list[BaseException] = []

    def run() -> None:
        _thread.runs_hook = True
        try:
            results.append(hook())
        except BaseException as error:  # noqa: BLE001 - re-raised on the calling thread
            errors.append(error)

    thread = threading.Thread(target=run, name="procguard-hook", daemon=True)
    thread.start()
    thread.join(timeout_s)
    if errors:
        raise errors[0]
    if not results:
        raise HookTimeout
    return results[0]
