"""Locates and binds the Unix socket on which a guard (the process supervisor) accepts commands.

The socket is normally ``<state file>.sock``. If that path is too long, or its file system does not support
sockets, the socket goes in a runtime directory instead. It is then named after a hash of the state file's
path, so that clients can still find it.

A killed guard leaves its socket file behind, so the only way to tell whether a socket is live is to connect
to it. Stale sockets are replaced under a directory lock, in case two guards start simultaneously.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import stat
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from procguard.errors import StateError
from procguard.system.after_fork import close_in_children
from procguard.system.files import locked_folder

PATH_BYTES_MAX = 107
"""The size of ``sun_path`` without the terminating NUL."""
BACKLOG = 128
LOCK_TIMEOUT_S = 2.0
UNKNOWN_PID = 0

_UNSUPPORTED_LOCATION_ERRNOS = {
    *(errno.EOPNOTSUPP, errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EROFS, errno.EINVAL, errno.ENOSPC),
    errno.ENAMETOOLONG,
}
"""Errors that mean a directory cannot hold a socket, so the next one is tried."""


class Peer(NamedTuple):
    """The ``SO_PEERCRED`` credentials of the process at the other end of a connection."""

    pid: int
    uid: int


def peer_of(connection: socket.socket) -> Peer:
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, uid, _ = struct.unpack("3i", packed)
    return Peer(pid, uid)


def hashed_name(path: Path) -> str:
    return "guard-" + hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()[:16]


def candidate_socket_paths(state_file: Path, directories: Sequence[Path]) -> list[Path]:
    """Return the socket paths to try, in order: next to the state file, then in each of ``directories``."""
    whole = Path(os.path.realpath(state_file))
    places = [
        whole.with_name(whole.name + ".sock"),
        *(directory / f"{hashed_name(whole)}.sock" for directory in directories),
    ]
    return [place for place in places if len(os.fsencode(place)) <= PATH_BYTES_MAX]


def listener_pid(path: Path) -> int | None:
    """Return the PID of the process that listens on ``path``, or None if there is none.

    If the listen backlog is full, the PID cannot be read, and this returns ``UNKNOWN_PID``.

    Raises:
        PermissionError: the socket belongs to another user.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
            return peer_of(probe).pid
        except BlockingIOError:
            return UNKNOWN_PID
        except PermissionError:
            raise
        except OSError:  # missing, stale, not a socket, or the path is too long
            return None


def is_listening(socket_path: Path) -> bool:
    try:
        return listener_pid(socket_path) is not None
    except PermissionError:
        # Assume that another user's guard owns the socket. Connecting to it will report the permission error.
        return True


def is_private(directory: Path) -> bool:
    """Return whether this is a directory (not a symlink) that only the current user can access."""
    try:
        status = os.lstat(directory)
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def make_private(directory: Path) -> bool:
    """Create the directory if it is missing, and return whether it is private."""
    with contextlib.suppress(OSError):
        directory.mkdir(mode=0o700)
    return is_private(directory)


def open_listener(state_file: Path, directories: Sequence[Path]) -> tuple[socket.socket, Path]:
    """Listen at the first usable location, and return the nonblocking socket and its path (mode 0600).

    Raises:
        StateError: another guard is already listening, or no location supports a socket.
    """
    problems = []
    for place in candidate_socket_paths(state_file, directories):
        if place.parent in directories and not make_private(place.parent):
            problems.append(
                f"{place.parent}: not a private directory (it must have mode 0700 and must not be a symlink)"
            )
            continue
        try:
            return listen_at(place), place
        except OSError as error:
            if error.errno not in _UNSUPPORTED_LOCATION_ERRNOS:
                raise StateError(f"cannot listen at {place}: {error.strerror}") from None
            problems.append(f"{place}: {error.strerror}")
    reasons = "; ".join(problems) or f"every path is longer than {PATH_BYTES_MAX} bytes"
    raise StateError(
        f"cannot create the control socket: {reasons}. Use a shorter state_file path on a local disk, or set "
        "PROCGUARD_RUNTIME_DIR to a directory that you own"
    )


def listen_at(path: Path) -> socket.socket:
    """Listen at this path, replacing a stale socket file.

    Raises:
        StateError: the socket is in use, or the path exists and is not a socket.
        OSError: the socket cannot be created at this path.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # some file systems do not support directory locks
            stack.enter_context(locked_folder(path.parent, LOCK_TIMEOUT_S))
        _remove_stale_socket(path)
        # Close the socket in forked children, or this guard would still appear to be running after it exits.
        listener = close_in_children(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        try:
            # Set the mode before bind(), so that the socket file is never accessible to other users.
            os.fchmod(listener.fileno(), 0o600)
            listener.bind(str(path))
            path.chmod(0o600)
            listener.listen(BACKLOG)
            listener.setblocking(False)
        except BaseException:
            listener.close()
            raise
        return listener


def _remove_stale_socket(path: Path) -> None:
    try:
        mode = os.lstat(path).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise StateError(f"{path} exists and is not a socket; move or delete it")
    try:
        pid = listener_pid(path)
    except PermissionError:
        pid = UNKNOWN_PID
    if pid is not None:
        who = f"pid {pid}" if pid else "unknown pid"
        raise StateError(
            f"a guard is already listening at {path} ({who}); see `procguard status --socket {path}`"
        )
    path.unlink(missing_ok=True)
