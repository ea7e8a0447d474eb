"""ProcGuard's public exceptions, which derive from ``ProcGuardError``, and a helper for storing errors.

The *lighthouse* is the server that decides which replicas train together (the *quorum*). The *guard* is the
process supervisor, and the *elastic agent* is the ``torchrun`` replacement.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from typing import Any, TypeVar

E = TypeVar("E", bound=BaseException)


class ProcGuardError(Exception):
    """Base class of ProcGuard's public exceptions."""


class UsageError(ProcGuardError, ValueError):
    """An argument is invalid, or the requested operation is not supported."""


class ConfigError(UsageError):
    """A configuration file or environment variable has an invalid value."""


class ProtocolError(ProcGuardError):
    """A peer sent an invalid message."""


class StateError(ProcGuardError):
    """A state file or directory cannot be read, written, or locked."""


class LighthouseError(ProcGuardError):
    """A request to the lighthouse failed."""


class LighthouseUnreachable(LighthouseError, ConnectionError):
    """The lighthouse did not respond within the connect timeout."""


class LighthouseRejected(LighthouseError):
    """The lighthouse rejected the request, for example because the replica ID is in use."""


class QuorumTimeout(LighthouseError, TimeoutError):
    """No quorum formed within the quorum timeout. The message includes the reason."""


class QuorumAbandoned(LighthouseError):
    """This replica stopped waiting for a quorum, because it was asked to stop training.

    Attributes:
        stops: The ``StopScope`` value that specifies what must stop: this replica or the whole job.
        reason: The operator's reason for the stop, if any.
        all_wait: Whether all other live replicas were also waiting for the quorum.
    """

    def __init__(self, message: str, stops: int = 0, reason: str = "", *, all_wait: bool = False) -> None:
        super().__init__(message)
        self.stops = stops
        self.reason = reason
        self.all_wait = all_wait


QuorumForgone = QuorumAbandoned  # not in procguard.aliases, which the monitor process must not load


class ReplicaQuarantined(LighthouseError):
    """This replica failed repeatedly, and the lighthouse will not readmit it. Replace its node."""


class JobFinished(LighthouseError):
    """The job finished while this replica was down. The replica must not start over from step 0."""


class RendezvousTimeout(LighthouseError, TimeoutError):
    """The rendezvous did not complete within the join timeout."""


class RendezvousClosed(LighthouseError):
    """The run has finished, or this node has left it.

    Attributes:
        succeeded: Whether all workers of the run exited successfully.
    """

    def __init__(self, message: str, *, succeeded: bool = False) -> None:
        super().__init__(message)
        self.succeeded = succeeded


class GuardError(ProcGuardError):
    """A request to the guard failed."""


class GuardUnreachable(GuardError, ConnectionError):
    """The guard is not running or did not respond in time."""


class Conflict(GuardError):
    """The requested resource, such as a worker ID, is already in use."""


class NotRegistered(GuardError):
    """The remote agent (``procguard-worker``) must register with the guard before it sends this request."""


class AgentError(ProcGuardError):
    """The elastic agent's run failed."""


class NodeUnfit(AgentError):
    """This node failed a health check or lacks the resources to run workers."""


class ChildFailedError(AgentError):
    """Workers failed and will not be restarted, for example because the restart limit was reached.

    Attributes:
        failures: A mapping from global rank to ``ProcessFailure``.
    """

    def __init__(self, message: str, failures: Mapping[int, Any]) -> None:
        super().__init__(message)
        self.failures = failures

    def get_first_failure(self) -> tuple[int, Any]:
        """Return the rank that caused the failure if known, or else the earliest, and its failure."""
        return min(
            self.failures.items(),
            key=lambda item: (getattr(item[1], "is_secondary", False), float(item[1].timestamp)),
        )


class SignalException(AgentError):
    """The agent received the termination signal ``sigval`` and stopped its workers."""

    def __init__(self, message: str, sigval: int) -> None:
        super().__init__(message)
        self.sigval = sigval


class CollectiveError(ProcGuardError):
    """A collective operation failed.

    Attributes:
        quorum_id: The ID of the quorum in which the operation ran, packed into one integer.
    """

    def __init__(self, message: str, quorum_id: int) -> None:
        super().__init__(message)
        self.quorum_id = quorum_id


class CollectiveAborted(CollectiveError):
    """The operation was canceled by ``abort(quorum_id)``."""


class CollectiveMismatch(CollectiveError):
    """Replicas called different collectives, or called a collective at different training steps."""


class DeviceConflict(CollectiveError):
    """Two replicas use the same GPU, which NCCL does not support."""


class CollectiveTimeout(CollectiveError, TimeoutError):
    """A peer did not join the operation within the timeout.

    Attributes:
        silent_ranks: The replica ranks that the operation was waiting for, if they are known.
    """

    def __init__(self, message: str, quorum_id: int, silent_ranks: tuple[int, ...] = ()) -> None:
        super().__init__(message, quorum_id)
        self.silent_ranks = silent_ranks


class CheckpointError(ProcGuardError):
    """A state dict could not be sent, fetched, verified or loaded."""


class UnsupportedState(CheckpointError, TypeError):
    """The state dict contains an object that cannot be serialized. The message includes its key path."""


class ReplicasDiverged(ProcGuardError):
    """Replicas have different weights even after resynchronizing. The message lists the keys that differ."""


class ReplicaGroupLost(ProcGuardError):
    """Another rank of this replica group failed. All ranks of the group must be restarted."""


class Origin(Exception):
    """Holds an exception's original traceback as text. ``without_frames`` sets it as the ``__cause__``."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


def without_frames(error: E) -> E:
    """Replace the traceback of ``error`` with text and return the error.

    A stored traceback would keep local variables, such as gradients, alive in a reference cycle. For a
    ``ProcGuardError`` without a cause, the message is enough, so the traceback is simply dropped.
    """
    is_plain = isinstance(error, ProcGuardError) and error.__cause__ is None
    if error.__traceback__ is not None and not is_plain:
        error.__cause__ = Origin("".join(traceback.format_exception(type(error), error, error.__traceback__)))
    error.__traceback__ = error.__context__ = None
    return error
