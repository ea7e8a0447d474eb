"""The data types that describe a rank's state, and their encoding for transfer to other nodes. No I/O.

``collector`` fills in the states, and ``root_cause`` compares those of all ranks to find the culprit.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from procguard.hook.locations import is_installed
from procguard.wire.messages import DATA_BYTES_MAX

DECODED_BYTES_MAX = 16 << 20
_BLOCKING_CALL_FILES = re.compile(
    r"/torch/(distributed/(distributed_c10d|rendezvous|elastic/utils/store|rpc/api)|futures/__init__)\.py"
    r"|/procguard/client/(step|group)/"
)
"""Matches the source files of calls that block on other ranks."""
_COMMUNICATION_ERROR = re.compile(
    r"\A(Dist(Network|Backend|Store)Error|ReplicaGroupLost|CollectiveError|QuorumTimeout):"
    r"(?!.*failed to (listen|bind))"
    r"|\ARuntimeError: .*(gloo/transport|Gloo connectFullMesh|NCCL communicator was aborted|monitoredBarrier)"
    r"|\ARuntimeError: (NCCL [\w ]+(Error|failed|timed out)|Failed to initialize NCCL communicator)"
    r"|\ARuntimeError: (Operation timed out!|Wait timeout|Socket Timeout)"
)
_QUEUE_OR_FUTURE_FILES = re.compile(r"/queue\.py|/concurrent/futures/")
_TIMEOUT = re.compile(r"timed out|timeout|failed to pass monitoredBarrier", re.IGNORECASE)


class Frame(NamedTuple):
    file: str
    line: int
    function: str

    @property
    def is_library(self) -> bool:
        return is_installed(self.file) or self.file == "<string>"

    def __str__(self) -> str:
        return f"{self.function} ({self.file.rpartition('/')[2]}:{self.line})"


Stack = tuple[Frame, ...]
"""A Python stack, innermost frame last."""


class Call(msgspec.Struct, frozen=True):
    """One rank's call of a collective.

    Attributes:
        number: The call's sequence number in its process group.
        tensors: A description of the input tensors, including their shapes.
        is_unusual: This rank has earlier recorded calls in this process group, and none of them had the same
            ``name`` and ``tensors``. When ranks make mismatched calls, an unusual call is more likely to be
            the wrong one.
    """

    number: int
    name: str
    tensors: str = ""
    backend: str = "gloo"
    is_pending: bool = False
    is_unusual: bool = False
    stack: Stack = ()

    @property
    def size(self) -> int:
        """The number of input elements."""
        shapes = re.findall(r"\[(.*?)\]", self.tensors)
        return sum(math.prod(map(int, re.findall(r"\d+", shape))) for shape in shapes)


class Group(msgspec.Struct, frozen=True):
    """One rank's view of a process group. ``last`` is the sequence number of its latest collective."""

    members: tuple[int, ...]
    last: int
    calls: tuple[Call, ...]


class Wait(msgspec.Struct, frozen=True):
    """A blocking call other than a collective, such as ``recv()`` or ``new_group()``.

    Attributes:
        members: The peer of a send or receive, or the ranks of the process group being created. Empty if the
            peers are unknown, as in ``Work.wait()`` or a store operation.
        new_group: The name of the process group being created, if any.
    """

    members: tuple[int, ...] = ()
    new_group: str = ""


class Helper(msgspec.Struct, frozen=True):
    """A thread or child process of a rank. ``is_blocking`` means that the main thread waits for it."""

    name: str
    stack: Stack
    is_blocking: bool = False


class CaughtException(msgspec.Struct, frozen=True):
    """An exception that the script caught, or that terminated a background thread.

    Attributes:
        when: One of:

            - ``now``: The rank is handling the exception, or exited while handling it.
            - ``recently``: The rank logged the exception, which may have caused the current hang or failure.
            - ``earlier``: The exception is probably unrelated, because the rank completed a collective after
              logging it, or logged it too long ago.

        thread: The name of the thread that the exception terminated, if any.
    """

    error: str
    stack: Stack
    traceback: str = ""
    when: Literal["now", "recently", "earlier"] = "now"
    at: float = 0.0
    thread: str = ""


class RankState(msgspec.Struct, frozen=True):
    """Everything known about one rank.

    Attributes:
        groups: Its process groups by name. None if its collectives are unknown.
        condition: Why the process did not respond to the agent, such as "is suspended" or "holds the GIL".
        error: Its uncaught exception, or the communication error that stopped it, as "Type: message".
        exit: How the process failed, such as "SIGABRT". Empty if the agent terminated it.
        failed_at: Unix time of the exception or exit.
        aborted_in_background: A native thread, such as Gloo's or NCCL's, aborted the process.
        exit_call: The stack of its call to ``sys.exit()`` or a similar function.
        is_exiting: Its script has finished, and the interpreter is shutting down or has exited.
        has_left: It has left its process groups with ``destroy_process_group()``, but may still be running.
        by_watchdog: A background thread, such as a watchdog, exited the process while its collectives were
            stalled.
        internal_error: The type and the place of ``error``, if that is a bug in ProcGuard.
        is_communicating: Its GPU is known to have reached an NCCL operation that has not completed.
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
    wait: Wait | None = None
    helpers: tuple[Helper, ...] = ()
    caught: CaughtException | None = None
    exit_call: Stack = ()
    is_exiting: bool = False
    has_left: bool = False
    by_watchdog: bool = False
    internal_error: str = ""
    is_communicating: bool = False

    @property
    def lost_peer(self) -> bool:
        """Whether its exception is a communication error, which another rank caused."""
        return is_communication_error(self.error)

    @property
    def timed_out(self) -> bool:
        return self.lost_peer and self.mentions_timeout

    @property
    def mentions_timeout(self) -> bool:
        return bool(_TIMEOUT.search(self.error or (self.cause.error if self.cause else "")))

    @property
    def has_departed(self) -> bool:
        """Whether the rank has finished, is exiting, or has destroyed its process groups."""
        return self.has_succeeded or self.is_exiting or self.has_left

    @property
    def has_pending_call(self) -> bool:
        return any(call.is_pending for group in (self.groups or {}).values() for call in group.calls)

    @property
    def blocker(self) -> Helper | None:
        """The thread or child process that blocks the rank's main thread."""
        blocking = [helper for helper in self.helpers if helper.is_blocking]
        needs_item = any(_QUEUE_OR_FUTURE_FILES.search(frame.file) for frame in library_frames(self.stack))
        # The main thread waits on a queue or future, which only its single helper can fill.
        if not blocking and needs_item and len(self.helpers) == 1 and not self.is_waiting:
            return self.helpers[0]
        return blocking[0] if blocking else None

    @property
    def waits_for_thread(self) -> bool:
        """Whether its main thread is blocked on a queue, event or future."""
        return (
            bool(self.stack) and self.stack[-1].is_library and self.stack[-1].file.endswith("/threading.py")
        )

    @property
    def is_waiting(self) -> bool:
        """Whether the rank is waiting for other ranks, or failed with a communication error."""
        if self.lost_peer or self.has_succeeded:
            return self.lost_peer
        stack = next((helper.stack for helper in self.helpers if helper.is_blocking), self.stack)
        if self.is_exiting and not stack:
            return False
        below = library_frames(stack)
        # Gloo marks calls as completed with a delay, so the last call of an exiting rank may still look
        # pending.
        is_pending = self.has_pending_call and not self.is_exiting
        return is_pending or self.wait is not None or any(_BLOCKING_CALL_FILES.search(f.file) for f in below)

    @property
    def cause(self) -> CaughtException | None:
        """The caught exception, if it plausibly explains why this rank hung or exited."""
        caught = self.caught
        if caught is None:
            return None
        has_ended = self.has_departed or bool(self.exit)
        if caught.thread:
            return caught if self.waits_for_thread or (has_ended and caught.when == "recently") else None
        # Libraries routinely catch their own exceptions, so blaming one requires further evidence.
        if caught.when == "now":
            return caught if has_ended or self.is_waiting or has_user_code(caught.stack) else None
        return caught if caught.when == "recently" and (self.has_departed or self.is_waiting) else None


class BrokenLinks(NamedTuple):
    """The links that have ended a round, which no rank state shows, and the hosts to blame."""

    summary: str
    hosts: tuple[str, ...]


class NodeReport(msgspec.Struct, frozen=True):
    """The states of one node's ranks. ``is_final`` means that all of these ranks have exited."""

    ranks: tuple[RankState, ...]
    is_final: bool = False
    broken_links: BrokenLinks | None = None


def is_communication_error(error: str) -> bool:
    """Whether this "Type: message" string is only a symptom of another rank's failure or delay."""
    return bool(_COMMUNICATION_ERROR.search(error))


def has_user_code(stack: Stack) -> bool:
    return _innermost_user_frame(stack) >= 0


def library_frames(stack: Stack) -> Stack:
    """Return the library frames that were called from the innermost frame of the user's code."""
    return stack[_innermost_user_frame(stack) + 1 :]


def location(stack: Stack) -> Frame | None:
    """Return the innermost frame in user code, or the innermost frame if all are in libraries."""
    return stack[_innermost_user_frame(stack)] if stack else None


def encode(report: NodeReport) -> bytes:
    """Serialize a report as compressed JSON of at most ``DATA_BYTES_MAX`` bytes.

    An oversized report loses details such as tracebacks. If it still does not fit, the result is empty.
    """
    data = zlib.compress(msgspec.json.encode(report))
    if len(data) <= DATA_BYTES_MAX:
        return data
    brief = [
        msgspec.structs.replace(
            rank,
            groups=None,
            traceback="",
            stack=rank.stack[-8:],
            helpers=tuple(helper for helper in rank.helpers if helper.is_blocking)[:1],
            caught=rank.caught and msgspec.structs.replace(rank.caught, traceback=""),
        )
        for rank in report.ranks
    ]
    data = zlib.compress(msgspec.json.encode(msgspec.structs.replace(report, ranks=tuple(brief))))
    return data if len(data) <= DATA_BYTES_MAX else b""


_decode_report = msgspec.json.Decoder(NodeReport).decode


def decode(values: Sequence[bytes]) -> list[NodeReport]:
    """Deserialize the nodes' reports, skipping any that this version cannot read."""
    notes = []
    for value in values:
        try:
            text = zlib.decompressobj().decompress(value, DECODED_BYTES_MAX)
            notes.append(_decode_report(text))
        except (zlib.error, msgspec.DecodeError):
            continue
    return notes


def printable(text: str) -> str:
    """Escape lone surrogates, which occur in undecodable file names and which JSON cannot encode."""
    return text.encode(errors="backslashreplace").decode()


def _innermost_user_frame(stack: Stack) -> int:
    return max((index for index, frame in enumerate(stack) if not frame.is_library), default=-1)
