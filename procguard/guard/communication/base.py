"""The adapter interface between a guard (ProcGuard's process supervisor) and its workers.

An adapter delivers the workers' heartbeats to the guard, and the guard's commands to the workers. The
``communication.adapter_type`` setting selects one. A custom adapter subclasses ``CommunicationAdapter`` and
should pass ``tests/adapters/communication/test_contract.py``, which tests these guarantees:

- A transport outage does not make the guard kill healthy workers. During an outage, the adapter synthesizes
  heartbeats for the workers that were last known to be healthy.
- A misbehaving worker never makes a method raise. A failed call returns False or a ``CommandAnswer`` with
  ``ok=False``. ``UsageError`` is reserved for errors that the caller can fix.
- No call blocks for longer than the adapter's timeout, or the timeout passed to it.
- Callbacks run on an adapter thread or on the thread that calls ``send_heartbeat``. They should return
  quickly, and their exceptions are logged. They must not call ``request`` or ``send_command``, which could
  deadlock.
- Messages from unregistered workers are ignored.
- Commands to one worker arrive in order, each at most once.
- All methods are thread-safe. ``initialize`` and ``close`` may be called repeatedly.
"""

from __future__ import annotations

import json
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from procguard.errors import UsageError

_log = logging.getLogger(__name__)

HeartbeatCallback = Callable[[str], object]
"""Receives the worker ID of each heartbeat."""
FailureCallback = Callable[["Sequence[WorkerFailure]"], None]
CommandCallback = Callable[[str, Mapping[str, Any]], Any]
"""Receives a command and its arguments. Returns the result, or raises."""


class CommandAnswer(NamedTuple):
    """The result of a command sent to a worker."""

    ok: bool
    """Whether the worker executed the command."""
    result: Any = None
    """The JSON-serializable value that the worker returned."""
    error: str = ""
    """The error message. Empty if ``ok`` is True."""


class WorkerFailure(NamedTuple):
    """A failure that an adapter reports because the guard cannot detect it locally."""

    worker_id: str
    reason: str
    """A human-readable cause, such as "heartbeat timed out"."""
    pid: int
    """The PID on ``host``, or 0 if unknown. The guard ignores the report if the worker has a new PID."""
    host: str


class CommunicationAdapter(ABC):
    """Base class for communication between a guard and its workers.

    A subclass must implement ``send_heartbeat`` and at least one of ``send_command`` and ``request``.
    As a context manager, an adapter calls ``initialize`` on entry and ``close`` on exit.
    """

    heartbeat_callback: HeartbeatCallback | None = None
    """Set by the default ``set_heartbeat_callback``. Call it with a worker ID to report a heartbeat."""

    def request(
        self,
        worker_id: str,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> CommandAnswer:
        """Send a command to a worker and wait for the result.

        If a subclass implements only ``send_command``, this method calls it and ignores ``timeout_s``.

        Args:
            worker_id: The worker that receives the command.
            command: An application-defined command name.
            arguments: JSON-serializable arguments.
            timeout_s: Timeout in seconds. Defaults to the adapter's timeout.

        Raises:
            UsageError: If the arguments cannot be serialized, or if called from an adapter callback.
        """
        if type(self).send_command is CommunicationAdapter.send_command:
            raise NotImplementedError(f"{type(self).__name__} must implement send_command or request")
        if self.send_command(worker_id, command, **(arguments or {})):
            return CommandAnswer(True)
        return CommandAnswer(False, error=f"command {command!r} failed for worker {worker_id!r}")

    def send_command(self, worker_id: str, command: str, **arguments: Any) -> bool:
        """Send a command to a worker and return whether it succeeded. Use ``request`` to get its result."""
        return self.request(worker_id, command, arguments).ok

    @abstractmethod
    def send_heartbeat(self, worker_id: str) -> bool:
        """Record a heartbeat on behalf of a worker, from code that runs in the guard process.

        Returns:
            False if the worker is not registered or the adapter is closed.
        """

    def initialize(self) -> None:  # noqa: B027  # optional hook
        """Open the adapter's connections.

        Raises:
            UsageError: If the configuration cannot be used, for example because a port is in use.
        """

    def close(self) -> None:  # noqa: B027  # optional hook
        """Close the adapter within its timeout. Pending and later commands fail."""

    def register_worker(self, worker_id: str) -> None:  # noqa: B027  # optional hook
        """Accept messages from a worker and discard its previous connections.

        The guard calls this on its monitoring thread each time the worker starts, so it must not block.
        """

    def unregister_worker(self, worker_id: str) -> None:  # noqa: B027  # optional hook
        """Stop accepting messages from a worker. Does nothing if the worker is not registered."""

    def set_heartbeat_callback(self, callback: HeartbeatCallback | None) -> None:
        """Set the function to call for each heartbeat, typically ``ProcessMonitor.heartbeat``."""
        self.heartbeat_callback = callback

    def _report_heartbeats(self, *worker_ids: str) -> None:
        callback = self.heartbeat_callback or (lambda worker_id: None)
        for worker_id in worker_ids:
            try:
                callback(worker_id)
            except Exception:  # noqa: BLE001  # a failing callback must not stop the adapter
                _log.exception("The heartbeat callback failed for worker %s", worker_id)

    def connected_workers(self) -> list[str]:
        """Return the sorted IDs of the workers that are known to be connected."""
        return []

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables that a worker needs to connect to this adapter."""
        return {}

    def set_failure_callback(self, callback: FailureCallback | None) -> None:  # noqa: B027  # optional hook
        """Set the function to call with failures that the adapter detects."""

    def set_replica_ids(self, replica_ids: Mapping[str, str]) -> None:  # noqa: B027  # optional hook
        """Receive the replica ID of each worker, keyed by worker ID, after a configuration reload."""

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        """Wait until newly started workers are ready. The default returns True immediately."""
        return True

    def __enter__(self) -> CommunicationAdapter:
        self.initialize()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class CheckpointAdapter(ABC):
    """Hooks that run during recovery, for example to save and restore worker state.

    Hooks run on their own thread, while other workers may be running. An exception is logged, and recovery
    continues. A hook that blocks delays recovery for at most ``recovery_timeout``.
    """

    @abstractmethod
    def before_stop(self, worker_ids: Sequence[str]) -> None:
        """Called before the workers are stopped. Some of them may have exited already."""

    @abstractmethod
    def after_restart(self, worker_ids: Sequence[str]) -> None:
        """Called after the workers have restarted."""


def encode_arguments(command: str, arguments: Mapping[str, Any] | None) -> bytes:
    """Validate a command and return its arguments as JSON. Raises ``UsageError``."""
    if not isinstance(command, str) or not command:
        raise UsageError(f"invalid command {command!r}; expected a non-empty string")
    try:
        return json.dumps(dict(arguments or {}), allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(
            f"the arguments of {command!r} cannot be sent ({error}); use JSON-serializable values"
        ) from None
