"""What is known about each rank, and its encoding for other nodes. Pure."""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from procguard.agent.hook.locations import is_installed
from procguard.wire.messages import DATA_BYTES_MAX

DECODED_BYTES_MAX = 16 << 20
_WAITS = re.compile(r"/torch/distributed/(distributed_c10d|rendezvous)\.py|/procguard/client/(step|group)/")
_COMMUNICATION = re.compile(
    r"\A(Dist(Network|Backend|Store)Error|ReplicaGroupLost|CollectiveError|QuorumTimeout):"
    r"(?!.*failed to (listen|bind))"
    r"|\ARuntimeError: .*(gloo/transport|Gloo connectFullMesh|NCCL communicator was aborted)"
)
_TIMEOUT = re.compile(r"timed out|timeout", re.IGNORECASE)


class Frame(NamedTuple):
    """One line of a Python stack."""

    file: str
    line: int
    function: str

    @property
    def is_library(self) -> bool:
        return is_installed(self.file) or self.file == "<string>"

    def __str__(self) -> str:
        return f"{self.function} ({self.file.rpartition('/')[2]}:{self.line})"


Stack = tuple[Frame, ...]
"""Innermost frame last."""


class Call(msgspec.Struct, frozen=True):
    """One collective, as one rank called it. ``is_unusual`` means that it differs from all earlier ones."""

    number: int
    name: str
    tensors: str = ""
    backend: str = "gloo"
    is_pending: bool = False
    is_unusual: bool = False
    stack: Stack = ()


class Group(msgspec.Struct, frozen=True):
    """One rank's view of a process group. ``last`` is the number of the latest collective that it entered."""

    members: tuple[int, ...]
    last: int
    calls: tuple[Call, ...]


class RankState(msgspec.Struct, frozen=True):
    """Everything known about one rank.

    Attributes:
        groups: Its process groups by name. None if its collectives are unknown.
        condition: Why it did not answer, such as "is suspended".
        error: Its uncaught exception, as "Type: message".
        exit: How it failed, unless the agent terminated it.
        failed_at: Unix time of the exception or exit.
        aborted_in_background: A native thread, such as Gloo's or NCCL's, aborted the process.
    """

    rank: int
    host: str
    stack: Stack = ()
    groups: dict[str, Group] | None = None
    condition: str = ""
    error: str = ""
    traceback: str = ""
    exit: str = ""
    failed_at: float = 0.0
    has_succeeded: bool = False
    aborted_in_background: bool = False

    @property
    def lost_peer(self) -> bool:
        """Whether its exception only reports that another rank was lost or late."""
        return bool(_COMMUNICATION.search(self.error))

    @property
    def timed_out(self) -> bool:
        return self.lost_peer and bool(_TIMEOUT.search(self.error))

    @property
    def is_waiting(self) -> bool:
        """Whether it is blocked on other ranks, or failed while it was."""
        if self.has_succeeded:
            return False
        is_pending = any(call.is_pending for group in (self.groups or {}).values() for call in group.calls)
        below = self.stack[_innermost_own(self.stack) + 1 :]
        return is_pending or self.lost_peer or any(_WAITS.search(frame.file) for frame in below)


class NodeNote(msgspec.Struct, frozen=True):
    """The ranks of one node. ``is_final`` means that they have all exited."""

    ranks: tuple[RankState, ...]
    is_final: bool = False


def location(stack: Stack) -> Frame | None:
    """Return the innermost frame in the user's code, or else the innermost one."""
    return stack[_innermost_own(stack)] if stack else None


def encode(note: NodeNote) -> bytes:
    """Encode a note, dropping detail if it exceeds the size of a store value."""
    data = zlib.compress(msgspec.json.encode(note))
    if len(data) <= DATA_BYTES_MAX:
        return data
    brief = [
        msgspec.structs.replace(rank, groups=None, traceback="", stack=rank.stack[-8:]) for rank in note.ranks
    ]
    data = zlib.compress(msgspec.json.encode(NodeNote(tuple(brief), note.is_final)))
    return data if len(data) <= DATA_BYTES_MAX else b""


def decode(values: Sequence[bytes]) -> list[NodeNote]:
    """Decode the notes of other nodes, skipping any that this version cannot read."""
    notes = []
    for value in values:
        try:
            text = zlib.decompressobj().decompress(value, DECODED_BYTES_MAX)
            notes.append(msgspec.json.decode(text, type=NodeNote))
        except (zlib.error, msgspec.DecodeError):
            continue
    return notes


def printable(text: str) -> str:
    """Escape the lone surrogates of undecodable file names, which JSON cannot encode."""
    return text.encode(errors="backslashreplace").decode()


def _innermost_own(stack: Stack) -> int:
    return max((index for index, frame in enumerate(stack) if not frame.is_library), default=-1)
