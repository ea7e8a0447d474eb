"""Spawns, adopts, signals and reaps worker processes for a ``ProcessManager``.

Here, the *guard* is the process that owns the manager: ProcGuard's process supervisor, or a launcher.

Each worker's main process runs in its own session. After it exits, it is not reaped until its *orphans*
(surviving descendants) are gone too. This keeps the kernel from reusing its PID, group ID and session ID.

Running Python between fork and exec is unsafe, so ``preexec_fn`` is not used. Nor is PR_SET_PDEATHSIG, which
fires when the parent *thread* exits.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence

from procguard.errors import UsageError
from procguard.process.orphans import is_resource_tracker
from procguard.system import proc
from procguard.system.fork_lock import fork_lock
from procguard.system.kernel_calls import eventfd, pidfd_open, pidfd_wait
from procguard.system.open_files import restore_limit
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

GUARDS_OWN_VARIABLES = (
    "NOTIFY_SOCKET",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "LISTEN_PID",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "PROCGUARD_TOKEN",
)
"""Environment variables that workers must not inherit.

With them, a worker could send systemd notifications in the guard's name, or leak the guard's API token.
"""
DEFAULT_VARIABLES = {"PYTHONUNBUFFERED": "1"}
"""Python buffers output to a file or pipe. A worker that prints little would look idle, and a kill would
discard its lines."""
OUT_OF_RESOURCES = "cannot create another process"
_EXHAUSTION = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)


class OutOfResources(UsageError):
    """A process could not be started for lack of memory, PIDs or file descriptors."""


class MainProcess:
    """A process tracked by its pidfd. Call ``close`` after it and its orphans have exited."""

    def __init__(
        self, pid: int, pidfd: int, start_ticks: int, popen: subprocess.Popen[bytes] | None = None
    ) -> None:
        self.pid = pid
        self.pidfd = pidfd
        self.start_ticks = start_ticks
        self._popen = popen
        self._is_child = popen is not None

    @classmethod
    def reparented(cls, pid: int) -> MainProcess:
        """Wrap a forked worker that has been reparented to this process. Raises ``OSError``."""
        stat = proc.find_stat(pid)
        if stat is None or stat.parent != os.getpid():
            raise OSError("the forked process did not become a child of this one")
        process = cls(pid, pidfd_open(pid), stat.start_ticks)
        process._is_child = True
        return process

    @classmethod
    def adopted(cls, pid: int, start_ticks: int) -> MainProcess | None:
        """Adopt a process that a previous guard started. Return None if it has exited."""
        pidfd = proc.open_pidfd(pid, start_ticks)
        if pidfd is None:
            return None
        if proc.has_ended(pidfd):
            os.close(pidfd)
            return None
        return cls(pid, pidfd, start_ticks)

    @property
    def is_adopted(self) -> bool:
        """Whether a previous guard started the process. If so, it is not a child of this one."""
        return not self._is_child

    def has_ended(self) -> bool:
        return proc.has_ended(self.pidfd)

    def status(self) -> int | None:
        """Return the wait status of the exited process without reaping it, or None if unknown."""
        if self._is_child:
            with contextlib.suppress(OSError):  # other code may already have reaped the process
                found = pidfd_wait(self.pidfd, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if found is not None:
                    return proc.wait_status(found)
        stat = proc.find_stat(self.pid)
        if stat and stat.ended and stat.start_ticks == self.start_ticks and stat.exit_status is not None:
            return stat.exit_status
        return proc.reaped_exit_status(self.pidfd)

    def signal(self, number: int) -> None:
        proc.send_signal(self.pidfd, number)

    def signal_group_unless_python(self, number: int) -> bool:
        """Signal the process group if the main process is not Python, and return whether a signal was sent.

        A wrapper such as a shell may not forward signals to its children. For a Python process, the caller
        should signal only that process, because a graceful stop still needs the DataLoader workers.
        """
        with contextlib.suppress(OSError):
            program = os.path.basename(os.readlink(f"/proc/{self.pid}/exe"))
            if "python" not in program and not self.has_ended():
                os.killpg(self.pid, number)
                os.killpg(self.pid, signal.SIGCONT)
                return True
        return False

    def group_contains(self, pid: int) -> bool:
        with contextlib.suppress(OSError):
            return os.getpgid(pid) == self.pid
        return False

    def kill_group(self) -> None:
        """Send SIGKILL to the process, and to its process group if the group ID cannot have been reused.

        Spares the ``multiprocessing`` resource tracker, so that it can clean up shared memory.
        """
        proc.send_signal(self.pidfd, signal.SIGKILL)
        if not self._is_child:
            return
        with contextlib.suppress(OSError):
            # pidfd_wait raises if the process was already reaped. Its group ID may then have been reused.
            pidfd_wait(self.pidfd, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            members = [pid for pid in proc.all_pids() if self.group_contains(pid)]
            others = [pid for pid in members if not is_resource_tracker(pid)]
            if others == members:
                os.killpg(self.pid, signal.SIGKILL)
                return
            for pid in others:
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)

    def close(self) -> None:
        """Reap the process and close its pidfd."""
        if self._is_child:
            with contextlib.suppress(OSError):
                pidfd_wait(self.pidfd, os.WEXITED | os.WNOHANG)
        if self._popen is not None:
            self._popen.returncode = 0  # keep Popen from waiting for the reaped process
        os.close(self.pidfd)

    def release(self) -> None:
        """Close the pidfd and leave the process running."""
        if self._popen is not None:
            self._popen.returncode = 0
        os.close(self.pidfd)


Forker = Callable[[Sequence[str], Mapping[str, str], Sequence[int]], MainProcess | None]
"""Forks a worker without exec, given its command, environment and standard streams.

If it returns None, ``spawn`` starts the worker with ``Popen`` instead.
"""


def spawn(
    worker_id: str,
    command: Sequence[str],
    *,
    working_dir: str | None,
    environment: Mapping[str, str],
    stdout: int,
    stderr: int,
    inherit_stdin: bool = False,
    forker: Forker | None = None,
) -> MainProcess:
    """Start a process in its own session. Raises ``UsageError`` if it cannot be started."""
    if working_dir is not None and not os.path.isdir(working_dir):
        raise UsageError(
            f"{worker_id}: working_dir: {working_dir!r} is not a directory; create it or correct the path"
        )
    if forker and inherit_stdin and (forked := forker(command, environment, (0, stdout, stderr))):
        restore_limit(forked.pid)
        return forked
    try:
        with fork_lock:
            popen = subprocess.Popen(
                list(command),
                stdin=None if inherit_stdin else subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                cwd=working_dir,
                env=environment,
                start_new_session=True,
            )
    except (OSError, ValueError) as error:
        kind = OutOfResources if getattr(error, "errno", None) in _EXHAUSTION else UsageError
        raise kind(f"{worker_id}: {_spawn_error_message(command, working_dir, environment, error)}") from None
    # The supervisor has raised its own limit on open files, which the worker should not inherit.
    restore_limit(popen.pid)
    try:
        stat = proc.find_stat(popen.pid)
        return MainProcess(popen.pid, _pidfd_of(popen.pid), stat.start_ticks if stat else 0, popen)
    except OSError as error:  # never leave an unmonitored process running
        with contextlib.suppress(ProcessLookupError):
            os.killpg(popen.pid, signal.SIGKILL)
        popen.wait()
        raise UsageError(f"{worker_id}: cannot be monitored ({error.strerror}); raise ulimit -n") from None


def environment_of(
    inherited: Mapping[str, str], own: Mapping[str, str], added: Mapping[str, str], token: str
) -> dict[str, str]:
    """Build a worker's environment from the defaults and three mappings. Later ones take precedence.

    Args:
        inherited: The guard's environment.
        own: The ``env`` setting in the worker's configuration.
        added: Variables for this launch only.
        token: A unique ID, appended to ``PROCGUARD_START``, that identifies the process's descendants.
    """
    kept = {name: value for name, value in inherited.items() if name not in GUARDS_OWN_VARIABLES}
    # Keep the tokens of any supervisors above this one, so that they find these processes too.
    above = inherited.get(PROCESS_TAGS_VARIABLE, "")
    tokens = f"{above}:{token}" if above else token
    return {**DEFAULT_VARIABLES, **kept, **own, **added, PROCESS_TAGS_VARIABLE: tokens}


def _pidfd_of(pid: int) -> int:
    try:
        return pidfd_open(pid)
    except ProcessLookupError:
        # This happens if the process was already reaped, for example because SIGCHLD is ignored. Return an
        # eventfd that polls as readable, like the pidfd of an exited process.
        return eventfd(1)


def _spawn_error_message(
    command: Sequence[str], working_dir: str | None, environment: Mapping[str, str], error: Exception
) -> str:
    program = command[0]
    number = error.errno if isinstance(error, OSError) else None
    text = f"command: {program!r}"
    if number == errno.ENOENT and _program_exists(program, working_dir, environment):
        return f"{text}: the interpreter in its #! line was not found; correct that line"
    if number in (errno.ENOENT, errno.ENOTDIR):
        where = "no such file" if "/" in program else f"not found in PATH={environment.get('PATH', '')}"
        return f"{text}: {where}; correct it, or give its full path"
    if number == errno.EACCES:
        return f"{text}: permission denied; check the path and run chmod +x"
    if number == errno.ENOEXEC:
        return f"{text}: invalid executable format; a script must start with a line such as #!/bin/sh"
    if number in (errno.EAGAIN, errno.ENOMEM):
        return f"{OUT_OF_RESOURCES} ({error}); check ulimit -u and available memory"
    if number == errno.E2BIG:
        return "command and env together are too long for this system; pass a file instead"
    if number in (errno.EMFILE, errno.ENFILE):
        return f"{OUT_OF_RESOURCES} ({error}); raise ulimit -n"
    return f"{text}: cannot be started: {error}"


def _program_exists(program: str, working_dir: str | None, environment: Mapping[str, str]) -> bool:
    here = working_dir or os.curdir
    if "/" in program:
        return os.path.isfile(os.path.join(here, program))
    folders = (os.path.join(here, folder) for folder in os.get_exec_path(environment))
    return shutil.which(program, path=os.pathsep.join(folders)) is not None
