"""The messages between a worker and its node's snapshot server.

They are JSON objects on a Unix socket in a private directory. A connection carries, in this order:

1. The server's ``Greeting``.
2. The worker's ``Request``. If it asks for mirrors, ``MirrorService`` handles the rest of the connection.
3. One empty object per requested rank, with the file descriptors of that rank's slots attached. The worker
   then writes its snapshots to the slots directly.
4. Any number of ``WorkerUpdate`` and ``ServerUpdate`` messages.

A worker and its launcher can be one release apart. Keep the field names, and ignore unknown fields.
"""

from __future__ import annotations

import os
import socket
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from procguard.errors import ProtocolError
from procguard.snapshots import channel
from procguard.system.decoding import resolved

SOCKET_ENV_VAR = "PROCGUARD_SNAPSHOTS"
READY_SUFFIX = ".ready"
"""Names the file, next to the directory report, that the launcher creates once it has read the lease."""
LOCAL_RANKS_MAX = 4096
NAN_CAUSE = "the weights became NaN"
"""Begins the reason with which a launcher ends the round. The other launchers then blame no host."""

M = TypeVar("M", bound=Struct)


class Greeting(Struct, frozen=True, omit_defaults=True):
    protocol: int
    node: str
    """A random ID, with which ranks find out whether they share a node."""
    mirrors: bool = False
    """Whether the server can mirror snapshots."""
    restarts: bool = False
    """Whether it answers ``WorkerUpdate.restart_for``."""
    has_buffers: bool = True
    """False if the workers must keep no snapshots, because memory has run out."""
    retries_nan: bool = False
    """Whether to ask for another restart if a NaN returns in the repeated steps."""


class Request(Struct, frozen=True, omit_defaults=True):
    directory: str
    """The job's checkpoint directory."""
    ranks: Annotated[int, Meta(ge=0, le=LOCAL_RANKS_MAX)] | None = None
    """The number of ranks on this node that need slots. 0 only announces the directory."""
    mirrors: bool = False
    """Whether this connection is for mirroring. It then has no ``ranks``."""
    versions: dict[str, str] = {}
    """The versions of the worker's Python and frameworks, which can differ from the launcher's."""
    supersedes: list[str] = []
    """The directories of trainings that the script has left behind. Their snapshots are saved and freed."""

    def __post_init__(self) -> None:
        if not self.directory or b"\0" in os.fsencode(self.directory):
            raise ValueError(f"`directory` is not a path: {self.directory!r}")
        if self.ranks is None and not self.mirrors:
            raise ValueError("`ranks` is required unless `mirrors` is true")


class WorkerUpdate(Struct, frozen=True, omit_defaults=True):
    """A worker sets one field per message."""

    stopped: bool = False
    """The worker is exiting because a stop was requested."""
    save: bool | None = None
    """True if training is blocked, so the newest snapshot should be written. False once it continues."""
    earlier: int | None = None
    """The number of steps of the script's earlier trainings, which the launcher's count includes."""
    finished: int | None = None
    """From rank 0: the job has ended normally with the checkpoint of this step."""
    left_early: bool = False
    """The script has left its epoch loop early, and rank 0 writes ``ENDED_FILE`` when it exits."""
    warning: tuple[str, str] | None = None
    """A topic, and a text for the launcher's last line and its report. An empty text withdraws the topic."""
    restart_for: str | None = None
    """The reason for which the job should go back to its newest snapshot. A ``ServerUpdate`` answers."""
    writing: bool = False
    """The worker's own write of a checkpoint has just made progress."""
    write_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    """How long the worker needs for its part of a checkpoint, as measured by the one that it has written."""
    write_failing: bool | None = None
    """Whether the worker's last write of a checkpoint failed or is stalled."""
    resumed: bool = False
    """The worker has loaded a saved state."""
    nan_gradients: tuple[Annotated[int, Meta(ge=0, le=1 << 32)], bool] | None = None
    """A repeated step has spoiled the weights again: the rank, and whether its own gradients were NaN."""
    was_signaled: bool | None = None
    """Precedes ``stopped`` if a signal to only some ranks is the cause: whether this rank is among them."""
    restart_grace: tuple[int, Annotated[float, Meta(ge=0, le=1e9)]] | None = None
    """The worker's PID, and the seconds after the announcement of a restart at which it may be killed."""


class ServerUpdate(Struct, frozen=True, omit_defaults=True):
    restart: bool = False
    """The next SIGTERM is for a restart, not a preemption."""
    obstacle: str | None = None
    """Why a requested restart is denied. "" allows it, so the worker exits. None in any other message."""


def send(connection: socket.socket, message: Struct) -> None:
    channel.send(connection, msgspec.to_builtins(message))


def receive(connection: socket.socket, kind: type[M]) -> M:
    """Return the next message. After a ``ProtocolError``, the connection is still usable."""
    try:
        content, descriptors = channel.receive(connection)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the {kind.__name__} is not valid JSON: {error}") from None
    for descriptor in descriptors:  # none of these messages carries any
        os.close(descriptor)
    return parse(content, kind)


def parse(content: object, kind: type[M]) -> M:
    """Convert decoded JSON to a message, or raise ``ProtocolError``."""
    try:
        return msgspec.convert(content, resolved(kind))
    except (msgspec.ValidationError, UnicodeError) as error:
        raise ProtocolError(f"the {kind.__name__} {content!r:.200} is invalid: {error}") from None
