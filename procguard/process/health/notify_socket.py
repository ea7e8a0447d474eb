"""Receives systemd ``sd_notify`` messages from workers, such as ``READY=1`` and ``WATCHDOG=1``.

See ``man 3 sd_notify`` for the protocol. ProcGuard's process supervisor and ``procguard-run`` also receive
their workers' progress reports on this socket.

All workers share one datagram socket, and the kernel identifies each sender (``SCM_CREDENTIALS``). The socket
is bound to a file rather than an abstract address, because a file has permissions and is reachable from other
network namespaces. Its path is stable, so running workers can still reach a restarted supervisor.

File descriptors attached to a datagram are closed immediately, which is how ``BARRIER=1`` is acknowledged.
Receiving never blocks, and malformed input never raises.
"""

from __future__ import annotations

import array
import contextlib
import hashlib
import logging
import math
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from procguard.errors import StateError
from procguard.process.health.events import (
    Event,
    Heartbeat,
    HeartbeatTimeoutSet,
    Notified,
    Ready,
    Reported,
    Stopping,
    TimeoutExtended,
    WatchdogTriggered,
)
from procguard.system.after_fork import close_in_children
from procguard.system.event_loop import EventLoop
from procguard.system.fork_lock import fork_lock
from procguard.wire import progress_messages

_log = logging.getLogger(__name__)

SOCKET_NAME = "notify.sock"
DATAGRAM_BYTES_MAX = 8192
DATAGRAMS_PER_WAKE_MAX = 256
DESCRIPTORS_MAX = 253
"""The kernel's SCM_MAX_FD: the maximum number of descriptors per datagram."""
STATUS_CHARACTERS_MAX = 200
PATH_BYTES_MAX = 107
"""The capacity of ``sun_path``, excluding its final NUL."""
TIMEOUT_US_MAX = 24 * 60 * 60 * 1_000_000
UNMATCHED_DATAGRAMS_MAX = 64
UNMATCHED_TTL_S = 5.0
UNMATCHED_LOG_INTERVAL_S = 1.0

STACK_SIGNAL = "X_PROCGUARD_STACK_SIGNAL"
"""A ProcGuard extension: the signal that makes the sender dump its stacks to stderr (see ``stacks``)."""

_CREDENTIALS = struct.Struct("3i")
_IGNORED = ("RELOADING", "MAINPID", "MONOTONIC_USEC", "BUSERROR", "ERRNO", "FDSTORE", "FDNAME", "BARRIER")


@dataclass(frozen=True, slots=True)
class Datagram:
    """A parsed datagram: its health events, and the names of any unsupported fields."""

    pid: int
    events: tuple[Event, ...]
    status: str | None = None
    """The ``STATUS=`` text, with control characters replaced."""
    stack_signal: int | None = None
    unsupported: tuple[str, ...] = ()


def parse(content: bytes, pid: int) -> Datagram:
    """Parse a datagram, skipping anything that is invalid."""
    prefix = progress_messages.PREFIX.encode()
    if content.startswith(prefix):
        report = progress_messages.parse(content[len(prefix) :])
        return Datagram(pid, () if report is None else (Reported(pid, report),))
    events: list[Event] = []
    unsupported: list[str] = []
    status = None
    stack_signal = None
    for line in content.decode(errors="replace").splitlines():
        name, _, value = line.partition("=")
        if (event := _event(name, value)) is not None:
            events.append(event)
        elif name == "STATUS":
            status = "".join(
                character if character.isprintable() else "?" for character in value[:STATUS_CHARACTERS_MAX]
            )
        elif name == STACK_SIGNAL and value.isascii() and value.isdigit():
            stack_signal = int(value)
        elif name in _IGNORED:
            unsupported.append(name)
    # ``Notified`` stands for any other message, which shows activity but is not a heartbeat.
    return Datagram(pid, tuple(events) or (Notified(),), status, stack_signal, tuple(unsupported))


def _event(name: str, value: str) -> Event | None:
    match name, value:
        case "READY", "1":
            return Ready()
        case "STOPPING", "1":
            return Stopping()
        case "WATCHDOG", "1":
            return Heartbeat()
        case "WATCHDOG", "trigger":
            return WatchdogTriggered()
        case "WATCHDOG_USEC" | "EXTEND_TIMEOUT_USEC", _ if value.isascii() and value.isdigit():
            time_s = min(int(value[:20]), TIMEOUT_US_MAX) / 1_000_000
            if name == "EXTEND_TIMEOUT_USEC":
                return TimeoutExtended(time_s)
            return HeartbeatTimeoutSet(time_s) if time_s > 0 else None
    return None


def socket_path(state_dir: Path) -> Path:
    """Return the socket's path for a state directory. The result is stable across restarts.

    The socket is inside ``state_dir``. If that path is too long for a Unix socket, a per-user directory is
    used instead.
    """
    path = state_dir.absolute() / SOCKET_NAME
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        return path
    base = os.environ.get("XDG_RUNTIME_DIR", "")
    place = Path(base) if os.path.isabs(base) and len(base) <= PATH_BYTES_MAX // 2 else Path("/tmp")
    name = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
    return place / f"procguard-{os.getuid()}" / f"{name}.sock"


class NotifySocket:
    """A datagram socket bound to ``path``, replacing any stale file. Raises ``StateError``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._is_repair_failing = False
        self._bind()

    def _bind(self) -> None:
        path = self.path
        self._socket = close_in_children(
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        )
        try:
            _make_private_directory(path.parent)
            with contextlib.suppress(FileNotFoundError):
                path.unlink()
            self._socket.bind(os.fspath(path))
            path.chmod(0o600)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        except OSError as error:
            self._socket.close()
            raise StateError(
                f"{path}: cannot create the notify socket ({error.strerror or error}); state_file must be "
                "in a writable directory"
            ) from None

    def repair(self, loop: EventLoop, on_readable: Callable[[], None]) -> bool:
        """Try to recreate the socket file if it was deleted. Return whether the file was missing."""
        if os.path.lexists(self.path):
            return False
        old = self._socket
        try:
            self._bind()
        except StateError as error:
            self._socket = old
            if not self._is_repair_failing:
                _log.error("Hang detection is suspended until the deleted socket is recreated: %s", error)
            self._is_repair_failing = True
        else:
            self._is_repair_failing = False
            loop.remove_reader(old.fileno())
            old.close()
            loop.add_reader(self.fileno(), on_readable)
            _log.warning("%s was deleted, and has been created again", self.path)
        return True

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive(self) -> list[Datagram]:
        """Return up to ``DATAGRAMS_PER_WAKE_MAX`` pending datagrams without blocking."""
        received = []
        for _ in range(DATAGRAMS_PER_WAKE_MAX):
            try:
                with fork_lock:  # a fork now would leak received descriptors to the child
                    received += self._receive_one()
            except BlockingIOError:
                break
            except OSError:  # skip a datagram that the kernel could not deliver
                continue
        return received

    def close(self) -> None:
        """Close the socket and remove its file, so that later sends fail instead of being lost."""
        self._socket.close()
        with contextlib.suppress(OSError):
            self.path.unlink()

    def _receive_one(self) -> list[Datagram]:
        room = socket.CMSG_SPACE(_CREDENTIALS.size) + socket.CMSG_SPACE(
            DESCRIPTORS_MAX * array.array("i").itemsize
        )
        content, ancillary, flags, _ = self._socket.recvmsg(DATAGRAM_BYTES_MAX, room, socket.MSG_CMSG_CLOEXEC)
        sender = 0
        for level, kind, payload in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
                sender = _CREDENTIALS.unpack_from(payload)[0]
            elif (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                _close_all(payload)
        whole = not flags & socket.MSG_TRUNC
        return [parse(content, sender)] if sender > 0 and whole else []


class _Unmatched(NamedTuple):
    received_at: float
    datagram: Datagram
    ancestors: Collection[int]


class UnmatchedDatagrams:
    """Briefly buffers datagrams from unknown PIDs, which can arrive before a worker's start event."""

    def __init__(self) -> None:
        self._kept: deque[_Unmatched] = deque(maxlen=UNMATCHED_DATAGRAMS_MAX)
        self._count = 0
        self._logged_at = -math.inf

    def add(self, datagram: Datagram, ancestors: Collection[int], now: float) -> None:
        """Buffer a datagram. ``ancestors`` holds the PIDs of the sender and its ancestors."""
        self._kept.append(_Unmatched(now, datagram, ancestors))
        self._count += 1
        if now - self._logged_at >= UNMATCHED_LOG_INTERVAL_S:
            _log.warning(
                "NOTIFY_SOCKET: process %d belongs to no worker; its message is dropped unless it is "
                "matched within %g s (%d such messages so far)",
                datagram.pid,
                UNMATCHED_TTL_S,
                self._count,
            )
            self._logged_at = now

    def pop_matching(self, pid: int, now: float) -> list[tuple[float, Datagram]]:
        """Remove and return the datagrams of ``pid`` and its descendants, with their arrival times."""
        recent = [entry for entry in self._kept if entry.received_at >= now - UNMATCHED_TTL_S]
        self._kept = deque(
            (entry for entry in recent if pid not in entry.ancestors), maxlen=UNMATCHED_DATAGRAMS_MAX
        )
        return [(at, datagram) for at, datagram, ancestors in recent if pid in ancestors]


def _close_all(payload: bytes) -> None:
    descriptors = array.array("i")
    descriptors.frombytes(payload[: len(payload) - len(payload) % descriptors.itemsize])
    for descriptor in descriptors:
        os.close(descriptor)


def _make_private_directory(directory: Path) -> None:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if directory.name == f"procguard-{os.getuid()}" and directory.lstat().st_uid != os.getuid():
        raise PermissionError(f"{directory} belongs to another user")
