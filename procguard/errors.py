"""Every exception ProcGuard raises, in one tree.

::

    ProcGuardError
    ├── UsageError (ValueError)              the caller's mistake: names the thing, the value, the remedy
    │   └── ConfigError                      ... in a YAML file or a variable: names the key's path
    ├── ProtocolError                        a peer's mistake: its frame is dropped and counted
    ├── StateError                           a state file or directory that cannot be used
    ├── LighthouseError
    │   ├── LighthouseUnreachable (ConnectionError)   nobody answered in time
    │   ├── LighthouseRejected               it answered, and said no
    │   ├── QuorumTimeout (TimeoutError)     no quorum in time; says what it waited for
    │   ├── QuorumForgone                    a replica that is to stop waits no longer for a quorum
    │   ├── RendezvousTimeout (TimeoutError) no round of elastic agents in time; says what it waited for
    │   └── RendezvousClosed                 the run is over for all its nodes
    ├── GuardError                           a guard could not, or would not, do what was asked
    │   ├── GuardUnreachable (ConnectionError)   none runs where one was looked for, or it did not answer
    │   ├── Conflict                         somebody else has what was asked for, such as a worker id
    │   └── NotRegistered                    it does not know this launcher, which has to register first
    ├── AgentError                           the elastic agent's run has not ended well
    │   ├── ChildFailedError                 workers failed, and no restart was left; carries their failures
    │   └── SignalException                  the agent was told to end; carries the signal
    ├── CollectiveError                      a collective operation failed; carries its quorum id
    │   ├── CollectiveAborted                ... because ``abort(quorum_id)`` was called
    │   └── CollectiveTimeout (TimeoutError) ... because a peer did not answer in time
    ├── CheckpointError                      a state dict could not be sent, fetched or trusted
    │   └── UnsupportedState (TypeError)     ... because of an object in it: names the object's key path
    └── ReplicaGroupLost                     another rank of one's own replica group died

Which one to raise: what a peer can cause is ``ProtocolError``, what the caller can cause is
``UsageError``, what only ProcGuard itself can cause is an ``assert``.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from typing import Any, TypeVar

E = TypeVar("E", bound=BaseException)


class ProcGuardError(Exception):
    """Root of the tree: ``except ProcGuardError`` catches all that ProcGuard raises."""


class UsageError(ProcGuardError, ValueError):
    """The caller passed something that cannot work."""


class ConfigError(UsageError):
    """A configuration file or an environment variable holds something that cannot work."""


class ProtocolError(ProcGuardError):
    """A frame from a peer that is not a valid message."""


class StateError(ProcGuardError):
    """A state file or directory that cannot be used; the message names the path and the remedy."""


class LighthouseError(ProcGuardError):
    """The lighthouse could not, or would not, do what was asked."""


class LighthouseUnreachable(LighthouseError, ConnectionError):
    """No lighthouse answered at the address within the connect timeout."""


class LighthouseRejected(LighthouseError):
    """The lighthouse answered and refused, for example because the replica id is in use."""


class QuorumTimeout(LighthouseError, TimeoutError):
    """No quorum within the quorum timeout; the message says what the lighthouse was waiting for."""


class QuorumForgone(LighthouseError):
    """This replica is to stop, and a quorum might come too late; the message says what it waited for.

    ``stops``: the ``StopScope`` that is wanted, and ``reason`` why, if an operator wants it. ``all_wait``:
    all others that live wait, too, so the lighthouse says.
    """

    def __init__(self, message: str, stops: int = 0, reason: str = "", *, all_wait: bool = False) -> None:
        super().__init__(message)
        self.stops = stops
        self.reason = reason
        self.all_wait = all_wait


class RendezvousTimeout(LighthouseError, TimeoutError):
    """The nodes of a run did not come together within the join timeout; says what was missing."""


class RendezvousClosed(LighthouseError):
    """The run is over for all its nodes, or this node has left it.

    ``succeeded``: all workers have ended well, so that a node which was not needed has nothing to regret.
    """

    def __init__(self, message: str, *, succeeded: bool = False) -> None:
        super().__init__(message)
        self.succeeded = succeeded


class GuardError(ProcGuardError):
    """The guard could not, or would not, do what was asked."""


class GuardUnreachable(GuardError, ConnectionError):
    """No guard runs where one was looked for, or it did not answer in time."""


class Conflict(GuardError):
    """Somebody else has what was asked for; the message says who, and the remedy."""


class NotRegistered(GuardError):
    """The guard does not know this launcher, or knows it from an earlier start: it has to register."""


class AgentError(ProcGuardError):
    """The elastic agent's run has not ended well."""


class NodeUnfit(AgentError):
    """This node cannot take part in the job: a check says so, or it has no room for workers."""


class ChildFailedError(AgentError):
    """Workers failed, and no restart was left; ``failures`` has a ``ProcessFailure`` for each, by global
    rank."""

    def __init__(self, message: str, failures: Mapping[int, Any]) -> None:
        super().__init__(message)
        self.failures = failures

    def get_first_failure(self) -> tuple[int, Any]:
        """The rank that failed first, and its failure."""
        return min(self.failures.items(), key=lambda item: float(item[1].timestamp))


class SignalException(AgentError):
    """The agent got a signal that tells it to end; its workers have."""

    def __init__(self, message: str, sigval: int) -> None:
        super().__init__(message)
        self.sigval = sigval


class CollectiveError(ProcGuardError):
    """A collective operation failed.

    ``quorum_id`` is the packed id of the quorum in which it ran, so that an error of an old
    quorum is never taken for one of the present.
    """

    def __init__(self, message: str, quorum_id: int) -> None:
        super().__init__(message)
        self.quorum_id = quorum_id


class CollectiveAborted(CollectiveError):
    """The operation was ended by ``abort(quorum_id)``."""


class CollectiveMismatch(CollectiveError):
    """Replicas called different collectives, or collectives of different steps."""


class CollectiveTimeout(CollectiveError, TimeoutError):
    """A peer did not take part within the timeout."""


class CheckpointError(ProcGuardError):
    """A state dict could not be sent, fetched, verified or loaded."""


class UnsupportedState(CheckpointError, TypeError):
    """The state dict holds an object that cannot be sent; the message names its key path."""


class ReplicaGroupLost(ProcGuardError):
    """Another rank of this replica group died: the group must be restarted as a whole."""


class Origin(Exception):
    """The cause of an error that was kept: its traceback, as text."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


def without_frames(error: E) -> E:
    """The same error, to be kept: where it came from is text now.

    A traceback holds its frames, their callers and all their local variables. One of those holds, as a rule,
    who keeps the error: a cycle, with the gradients and states of a step in it.
    """
    is_plain = isinstance(error, ProcGuardError) and error.__cause__ is None  # says all there is to say
    if error.__traceback__ is not None and not is_plain:
        error.__cause__ = Origin("".join(traceback.format_exception(type(error), error, error.__traceback__)))
    error.__traceback__ = error.__context__ = None
    return error
