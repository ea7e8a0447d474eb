"""Reads process information from /proc and pidfds, without blocking, using only the standard library.

PIDs are reused, but ``(pid, start_ticks)`` is unique until the next boot. Signaling by PID is safe only for
an unreaped child. For other processes, use ``open_pidfd``, which verifies both the PID and the start time.

Functions such as ``find_stat`` return None or an empty result for a missing process. If the caller runs out
of descriptors or memory, they raise ``OSError`` instead, so that the shortage is not mistaken for an exit.
Field numbers follow ``man 5 proc_pid_stat``.

Where the kernel has no pidfds, ``kernel_calls`` emulates them. ``polled_process`` then returns the process
behind one, and otherwise None.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import resource
import select
import struct
from collections.abc import Iterator
from dataclasses import dataclass

from procguard.system.kernel_calls import pidfd_open, pidfd_send_signal, polled_process

PF_EXITING = 0x4
"""This task flag is set when exit begins, before robust mutexes are released (linux/sched.h)."""

_FIRST_FIELD = 3  # the first field after the command name, which may contain spaces and parentheses
_PARENT = 4 - _FIRST_FIELD
_SESSION = 6 - _FIRST_FIELD
_FLAGS = 9 - _FIRST_FIELD
_THREADS = 20 - _FIRST_FIELD
_START_TIME = 22 - _FIRST_FIELD
_RSS = 24 - _FIRST_FIELD
_START_CODE = 26 - _FIRST_FIELD
_EXIT_STATUS = 52 - _FIRST_FIELD
_CPU_TIMES = slice(14 - _FIRST_FIELD, 18 - _FIRST_FIELD)  # utime, stime, cutime, cstime
_START_CODE_HIDDEN = b"1"
_STAT_BYTES_MAX = 1024
_STATUS_BYTES_MAX = 8192
_FDINFO_BYTES_MAX = 1024
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")
_OUT_OF_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOMEM}

# The PIDFD_GET_INFO ioctl and struct pidfd_info (linux/pidfd.h). Reports exit statuses since Linux 6.15.
_PIDFD_GET_INFO = 0xC040FF0B
_PIDFD_INFO = struct.Struct("=QQ11Ii")
_PIDFD_INFO_EXIT = 1 << 3

_FIRST_PID_NAMESPACE = 0xEFFFFFFC
"""The inode of the initial PID namespace (PROC_PID_INIT_INO). Other namespaces start at 0xF0000000."""
_NAMESPACE_ID_MODULUS = 1 << 28


# --- /proc/PID/stat ---


@dataclass(frozen=True, slots=True)
class ProcStat:
    """Parsed ``/proc/PID/stat``. ``state_code`` and ``flags`` describe the main thread.

    ``start_ticks`` is the start time, in clock ticks since boot.
    """

    state_code: str
    """The state as ``ps`` shows it, such as R (running) or Z (zombie)."""
    parent: int
    session: int
    flags: int
    threads: int
    start_ticks: int
    exit_status: int | None
    """The wait status, valid once ``exiting`` is True. None if /proc hides it, as after a user ID change."""

    @property
    def exiting(self) -> bool:
        """Whether the main thread has irreversibly begun to exit."""
        return bool(self.flags & PF_EXITING) or self.state_code in "ZX"

    @property
    def ended(self) -> bool:
        """Whether all threads have exited, so that the process no longer holds resources."""
        return self.state_code in "ZX" and self.threads <= 1


def parse_stat(content: bytes) -> ProcStat:
    fields = _fields(content)
    # gVisor always reports 0 as the start time and exit status. Do not mistake that for a clean exit.
    hidden = fields[_START_CODE] == _START_CODE_HIDDEN or fields[_START_TIME] == b"0"
    return ProcStat(
        state_code=fields[0].decode("ascii"),
        parent=int(fields[_PARENT]),
        session=int(fields[_SESSION]),
        flags=int(fields[_FLAGS]),
        threads=int(fields[_THREADS]),
        start_ticks=int(fields[_START_TIME]),
        exit_status=None if hidden else int(fields[_EXIT_STATUS]),
    )


def parse_usage(content: bytes) -> tuple[float, int]:
    """Return the CPU seconds and resident bytes from the content of ``/proc/PID/stat``."""
    fields = _fields(content)
    return sum(map(int, fields[_CPU_TIMES])) / _TICKS_PER_S, int(fields[_RSS]) * _PAGE_BYTES


def _fields(content: bytes) -> list[bytes]:
    return content[content.rindex(b")") + 1 :].split()


def read_stat(pid: int) -> ProcStat:
    """Parse ``/proc/PID/stat`` for a live or unreaped process. Raises ``OSError`` for any other PID."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        return parse_stat(file.readall())


def find_stat(pid: int) -> ProcStat | None:
    """Parse ``/proc/PID/stat`` for a live or unreaped process. Returns None for any other PID."""
    content = read_entry(f"{pid}/stat")
    return parse_stat(content) if content else None


def state_of(pid: int) -> str:
    """Return a process's state letter, such as R or T, or X if it has exited."""
    stat = find_stat(pid)
    return "X" if stat is None or stat.ended else stat.state_code


class ProcEntry:
    """Keeps a process's /proc files open, which makes reads fast (under 10 us) and safe from PID reuse.

    The PID is taken from ``pidfd``, so it is correct even if /proc belongs to another PID namespace. The
    constructor raises ``ProcessLookupError`` if the process was reaped, or another ``OSError`` if it is not
    visible in /proc.
    """

    def __init__(self, pidfd: int) -> None:
        self.pid = pid_of(pidfd)
        with contextlib.ExitStack() as on_error:
            self._stat_fd = os.open(f"/proc/{self.pid}/stat", os.O_RDONLY)
            on_error.callback(os.close, self._stat_fd)
            self._status_fd = os.open(f"/proc/{self.pid}/status", os.O_RDONLY)
            on_error.callback(os.close, self._status_fd)
            pid_of(pidfd)  # raises if the process was reaped, in which case its PID may have been reused
            on_error.pop_all()

    def stat(self) -> ProcStat:
        """Read ``stat``; raises ``ProcessLookupError`` once the process has been reaped."""
        return parse_stat(os.pread(self._stat_fd, _STAT_BYTES_MAX, 0))

    def core_dumping(self) -> bool:
        """Whether the process is dumping core. Raises ``ProcessLookupError`` once it has been reaped."""
        return parse_core_dumping(os.pread(self._status_fd, _STATUS_BYTES_MAX, 0))

    def core_dumps_enabled(self) -> bool:
        """Whether ``RLIMIT_CORE`` is nonzero. True if unknown.

        ``core_dumping`` can briefly be True even if core dumps are disabled.
        """
        try:
            return resource.prlimit(self.pid, resource.RLIMIT_CORE)[0] != 0
        except (AttributeError, OSError):  # not Linux, or the process changed its user id
            return True


# --- the rest of /proc ---


def parse_core_dumping(content: bytes) -> bool:
    """Parse the ``CoreDumping`` field of ``/proc/PID/status``, available since Linux 4.15."""
    return b"\nCoreDumping:\t1\n" in content


def signal_in_mask(pid: int, signal_number: int, mask: bytes = b"SigCgt") -> bool:
    """Test a signal mask in ``/proc/PID/status``. The default mask lists the signals that have a handler."""
    for line in (read_entry(f"{pid}/status") or b"").splitlines():
        name, _, value = line.partition(b":")
        if name == mask:
            return bool(int(value, 16) >> (signal_number - 1) & 1)
    return False


def all_pids() -> Iterator[int]:
    return (int(name) for name in os.listdir("/proc") if name.isdigit())


def children_of(pid: int) -> list[int] | None:
    """Return a process's live and unreaped children, or None if this kernel does not list them."""
    children: list[int] = []
    for thread in threads_of(pid):  # each thread lists only the children that it created
        content = read_entry(f"{pid}/task/{thread}/children")
        if content is None and os.path.exists(f"/proc/{pid}/task/{thread}/stat"):
            return None  # the kernel lacks CONFIG_PROC_CHILDREN
        children += map(int, (content or b"").split())
    return children


def threads_of(pid: int) -> list[int]:
    """Return a process's thread IDs, or an empty list if it is gone."""
    try:
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError as error:
        _raise_if_out_of_resources(error)
        return []


def read_entry(path: str) -> bytes | None:
    """Return the content of a file under /proc, or None if it is missing or unreadable."""
    try:
        with open(f"/proc/{path}", "rb", buffering=0) as file:
            return file.readall()
    except OSError as error:
        _raise_if_out_of_resources(error)
        return None


def _raise_if_out_of_resources(error: OSError) -> None:
    if error.errno in _OUT_OF_RESOURCES:
        raise error


def boot_id() -> str:
    """Return the random ID of this boot, or an empty string without /proc."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return ""


def pid_namespace() -> int:
    """Return the inode of this process's PID namespace, or 0 if unknown."""
    try:
        return os.stat("/proc/self/ns/pid").st_ino
    except OSError:
        return 0


def process_name(pid: int) -> str:
    """Return a unique name for a process: ``HOST-PID``, or ``HOST-NAMESPACE-PID`` in a container.

    The PID namespace is needed because two containers can have the same hostname and the same PIDs.
    """
    namespace = pid_namespace()
    inside = f"{namespace % _NAMESPACE_ID_MODULUS}-" if namespace not in (0, _FIRST_PID_NAMESPACE) else ""
    return f"{os.uname().nodename}-{inside}{pid}"


# --- pidfds and wait statuses ---


def open_pidfd(pid: int, start_ticks: int) -> int | None:
    """Return a pidfd for exactly this process, or None if it is gone or its PID was reused."""
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return None
    stat = find_stat(pid)
    if stat is None or stat.start_ticks != start_ticks:
        os.close(pidfd)
        return None
    return pidfd


def pid_of(pidfd: int) -> int:
    """Return the PID of a pidfd's process, in the namespace of this /proc.

    Raises ``ProcessLookupError`` if it was reaped, or another ``OSError`` if /proc does not show it.
    """
    if (process := polled_process(pidfd)) is not None:
        if not process.exists():
            raise ProcessLookupError(f"the process of pidfd {pidfd} has been reaped")
        return process.pid
    with open(f"/proc/self/fdinfo/{pidfd}", "rb") as file:
        content = file.read(_FDINFO_BYTES_MAX)
    for line in content.splitlines():
        name, _, value = line.partition(b":")
        if name == b"Pid" and int(value) > 0:
            return int(value)
        if name == b"Pid" and int(value) < 0:
            raise ProcessLookupError(f"the process of pidfd {pidfd} has been reaped")
    raise OSError(f"descriptor {pidfd} is not a pidfd of a process visible in /proc")


def has_ended(pidfd: int) -> bool:
    """Whether all threads of the process have exited."""
    if (process := polled_process(pidfd)) is not None:
        return process.has_exited()
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def send_signal(pidfd: int, number: int) -> None:
    """Send a signal, ignoring a process that has exited or now belongs to another user."""
    with contextlib.suppress(OSError):
        pidfd_send_signal(pidfd, number)


def wait_status(found: os.waitid_result) -> int:
    """Convert the result of ``os.waitid`` to a wait status."""
    if found.si_code == os.CLD_EXITED:
        return int(found.si_status) << 8
    return int(found.si_status) | (0x80 if found.si_code == os.CLD_DUMPED else 0)


def reaped_exit_status(pidfd: int) -> int | None:
    """Return the wait status of an already reaped process, or None if the kernel does not keep it."""
    request = bytearray(_PIDFD_INFO.size)
    _PIDFD_INFO.pack_into(request, 0, _PIDFD_INFO_EXIT, *[0] * 13)
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, request)
    except OSError:
        return None
    valid_fields, *_, exit_status = _PIDFD_INFO.unpack(request)
    return int(exit_status) if valid_fields & _PIDFD_INFO_EXIT else None
