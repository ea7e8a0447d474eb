"""Detecting whether and how a trainer process has exited, with ``ProcessWatcher`` and ``WatchedProcess``.

The watcher runs in a listener, the process that monitors a trainer. It detects an exit through a pidfd or
through a robust mutex, which the kernel releases when the mutex's holder exits. The trainer's
``WatchedProcess`` holds that mutex in a shared memory page, which also contains the training status (such as
the step). A ``Cause`` records the exit code, signal, or ``exec`` that ended the trainer.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import resource
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from procguard.client.membership import process_watch as watch_module
from procguard.client.membership.process_watch import (
    ProcessWatcher,
    WatchedProcess,
    exit_cause,
)
from procguard.client.membership.robust_mutex import RobustMutex
from procguard.client.membership.session import TrainerStatus
from procguard.system.kernel_calls import P_PIDFD, pidfd_open, pidfd_send_signal
from procguard.system.proc import PF_EXITING, ProcEntry, ProcStat
from procguard.wire.messages import Cause, CauseKind, Phase

pytestmark = pytest.mark.slow

DEADLINE_MS = 30_000

exited = partial(Cause, CauseKind.PROCESS_EXIT)

# A trainer that sends its shared page to the test, then runs the given code. go() waits for the test.
TRAINER = """
import ctypes, os, resource, signal, socket, sys, threading
from procguard.client.membership.process_watch import WatchedProcess

link = socket.socket(fileno=int(sys.argv[1]))

def go():
    return link.recv(1)

def send_to_test(watched):
    socket.send_fds(link, [b"x"], watched.fds)
"""

MAIN_THREAD = "send_to_test(WatchedProcess())\n"

# A listener that waits only on the mutex and prints how the trainer exited.
LISTENER = """
import select, sys
from procguard.client.membership.process_watch import ProcessWatcher
watcher = ProcessWatcher(int(sys.argv[1]), int(sys.argv[2]))
poller = select.poll()
poller.register(watcher.fds()[0], select.POLLIN)
print("ready", flush=True)
poller.poll()
print(repr(watcher.poll()[1]), flush=True)
"""


class Trainer:
    """A real process with a shared page, and the test's socket to it."""

    def __init__(self, trainer_code: str, cwd: Path | None = None) -> None:
        self.link, remote = socket.socketpair()
        with remote:
            self.process = subprocess.Popen(
                [sys.executable, "-c", TRAINER + trainer_code, str(remote.fileno())],
                pass_fds=[remote.fileno()],
                cwd=cwd,
            )
        self.link.settimeout(DEADLINE_MS / 1000)
        _, (self.memfd, self.pidfd), _, _ = socket.recv_fds(self.link, 1, 2)

    def go(self) -> None:
        self.link.send(b"g")

    def kill(self) -> None:
        pidfd_send_signal(self.pidfd, signal.SIGKILL)

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.kill()
        self.process.kill()
        self.process.wait()
        self.link.close()
        os.close(self.memfd)
        os.close(self.pidfd)


StartTrainer = Callable[..., Trainer]


@pytest.fixture
def start_trainer() -> Iterator[StartTrainer]:
    with contextlib.ExitStack() as stack:

        def start(trainer_code: str, cwd: Path | None = None) -> Trainer:
            trainer = Trainer(trainer_code, cwd)
            stack.callback(trainer.close)
            return trainer

        yield start


@pytest.fixture
def start_listener() -> Iterator[Callable[[Trainer], subprocess.Popen[str]]]:
    with contextlib.ExitStack() as stack:

        def start(trainer: Trainer) -> subprocess.Popen[str]:
            fds = (trainer.memfd, trainer.pidfd)
            listener = subprocess.Popen(
                [sys.executable, "-c", LISTENER, *map(str, fds)],
                pass_fds=fds,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.callback(listener.communicate)
            stack.callback(listener.kill)
            assert listener.stdout is not None
            assert listener.stdout.readline() == "ready\n"
            return listener

        yield start


def await_readable(fd: int) -> None:
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    assert poller.poll(DEADLINE_MS), "the descriptor did not become readable"


def await_mutex(watcher: ProcessWatcher) -> Cause | None:
    """Wait until the mutex is released and return how the trainer exited.

    The pidfd is not awaited, so it cannot mask a failure of the mutex.
    """
    wake_fd, _ = watcher.fds()
    await_readable(wake_fd)
    return watcher.poll()[1]


def await_pidfd(watcher: ProcessWatcher) -> Cause | None:
    await_readable(watcher.fds()[-1])
    return watcher.poll()[1]


# --- kinds of exit ------------------------------------------------------------------------------

EXIT_KINDS = {
    "end of the program": ("go()", exited(exit_code=0)),
    "sys.exit": ("go(); sys.exit(3)", exited(exit_code=3)),
    "os._exit": ("go(); os._exit(7)", exited(exit_code=7)),
    "uncaught exception": ("sys.stderr = None; go(); 1 / 0", exited(exit_code=1)),
    "SIGKILL": ("go(); os.kill(os.getpid(), signal.SIGKILL)", exited(signal=signal.SIGKILL)),
    "SIGTERM": ("go(); os.kill(os.getpid(), signal.SIGTERM)", exited(signal=signal.SIGTERM)),
    "a real SIGSEGV": ("go(); ctypes.string_at(0)", exited(signal=signal.SIGSEGV)),
    "os.abort": ("go(); os.abort()", exited(signal=signal.SIGABRT)),
    "os._exit by a thread": (
        "threading.Thread(target=lambda: (go(), os._exit(9))).start(); signal.pause()",
        exited(exit_code=9),
    ),
    "SIGSEGV in a thread": (
        "threading.Thread(target=lambda: (go(), ctypes.string_at(0))).start(); signal.pause()",
        exited(signal=signal.SIGSEGV),
    ),
    "SIGSEGV while threads run": (
        "[threading.Thread(target=threading.Event().wait).start() for _ in range(8)]\n"
        "go(); ctypes.string_at(0)",
        exited(signal=signal.SIGSEGV),
    ),
    "os._exit in a session leader": ("os.setsid(); go(); os._exit(7)", exited(exit_code=7)),
    "exec": ("go(); os.execlp('sleep', 'sleep', '1000')", Cause(CauseKind.PROCESS_REPLACED)),
}
NO_CORE = "resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))\n"


@pytest.mark.core
@pytest.mark.parametrize(("trainer_code", "expected_exit"), EXIT_KINDS.values(), ids=EXIT_KINDS.keys())
def test_the_watcher_wakes_through_the_mutex_and_reports_the_exit_code_signal_or_exec(
    start_trainer: StartTrainer, trainer_code: str, expected_exit: Cause
) -> None:
    trainer = start_trainer(NO_CORE + MAIN_THREAD + trainer_code)
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert watcher.poll()[1] is None
    trainer.go()
    assert await_mutex(watcher) == expected_exit
    assert watcher.poll()[1] == expected_exit


@pytest.mark.parametrize(("trainer_code", "expected_exit"), EXIT_KINDS.values(), ids=EXIT_KINDS.keys())
def test_the_watcher_reports_the_exit_code_or_signal_with_only_a_pidfd(
    start_trainer: StartTrainer, trainer_code: str, expected_exit: Cause
) -> None:
    if expected_exit.kind is CauseKind.PROCESS_REPLACED:
        pytest.skip("a pidfd does not signal exec")
    trainer = start_trainer(NO_CORE + MAIN_THREAD + trainer_code)
    watcher = ProcessWatcher(None, trainer.pidfd)
    assert watcher.status is None
    assert watcher.fds() == (trainer.pidfd,)
    assert watcher.poll()[1] is None
    trainer.go()
    assert await_pidfd(watcher) == expected_exit


@pytest.mark.skipif(
    resource.getrlimit(resource.RLIMIT_CORE)[1] != resource.RLIM_INFINITY
    or Path("/proc/sys/kernel/core_pattern").read_text().startswith(("|", "/", "@")),
    reason="this machine writes no core file into the working directory",
)
def test_a_trainer_that_aborts_and_dumps_core_is_reported_with_its_signal_and_a_core_dump_flag(
    start_trainer: StartTrainer, tmp_path: Path
) -> None:
    trainer_code = "resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))\n" + MAIN_THREAD + "go(); os.abort()"
    trainer = start_trainer(trainer_code, cwd=tmp_path)
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    trainer.go()
    assert await_mutex(watcher) == exited(signal=signal.SIGABRT, core_dumped=True)
    assert list(tmp_path.iterdir())


def test_a_surviving_forked_child_does_not_delay_exit_detection(start_trainer: StartTrainer) -> None:
    trainer_code = "child = os.fork()\nif child: link.send(str(child).encode())\nsignal.pause()"
    trainer = start_trainer(MAIN_THREAD + trainer_code)
    child = int(trainer.link.recv(16))
    try:
        watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
        trainer.kill()
        assert await_mutex(watcher) == exited(signal=signal.SIGKILL)
        os.kill(child, 0)
    finally:
        os.kill(child, signal.SIGKILL)


def test_the_exit_of_a_forked_child_is_not_a_trainer_exit(start_trainer: StartTrainer) -> None:
    trainer = start_trainer(MAIN_THREAD + "if os.fork() == 0: os._exit(1)\nos.wait(); link.send(b'w'); go()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert trainer.link.recv(1) == b"w"
    assert watcher.poll()[1] is None
    trainer.kill()
    assert await_mutex(watcher) == exited(signal=signal.SIGKILL)


def test_the_exit_of_a_reparented_trainer_is_detected(start_trainer: StartTrainer) -> None:
    """The exit code may be unknown, because the new parent may reap the trainer first."""
    trainer = start_trainer("if os.fork(): os._exit(0)\nos.setsid()\n" + MAIN_THREAD + "go(); os._exit(7)")
    trainer.process.wait()
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert watcher.poll()[1] is None
    trainer.go()
    assert await_mutex(watcher) in (exited(exit_code=7), exited())


# --- exits before the watcher starts -------------------------------------------------------------


def test_a_watcher_started_on_a_zombie_trainer_reports_the_signal_that_killed_it(
    start_trainer: StartTrainer,
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    trainer.kill()
    os.waitid(P_PIDFD, trainer.pidfd, os.WEXITED | os.WNOWAIT)
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert await_mutex(watcher) == await_pidfd(watcher) == exited(signal=signal.SIGKILL)
    assert watcher.poll() == (TrainerStatus(), exited(signal=signal.SIGKILL))


def test_a_watcher_started_after_the_trainer_was_reaped_reports_it_as_exited(
    start_trainer: StartTrainer,
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    trainer.kill()
    trainer.process.wait()
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert watcher.poll()[1] is not None
    # The signal of a reaped process is unavailable before Linux 6.15
    assert await_pidfd(watcher) in (exited(signal=signal.SIGKILL), exited())


def test_the_exit_status_is_kept_after_the_trainer_is_reaped(start_trainer: StartTrainer) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    trainer.kill()
    assert await_mutex(watcher) == exited(signal=signal.SIGKILL)
    trainer.process.wait()
    assert watcher.poll() == (TrainerStatus(), exited(signal=signal.SIGKILL))


# --- several listeners ---------------------------------------------------------------------------


def test_a_listener_detects_the_exit_after_two_earlier_listeners_were_killed(
    start_trainer: StartTrainer, start_listener: Callable[[Trainer], subprocess.Popen[str]]
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    for _ in range(2):
        killed = start_listener(trainer)
        killed.kill()
        killed.wait()
    third = start_listener(trainer)
    trainer.kill()
    assert third.communicate(timeout=DEADLINE_MS / 1000)[0] == f"{exited(signal=9)!r}\n"


def test_two_concurrent_listeners_both_detect_the_trainers_exit(
    start_trainer: StartTrainer, start_listener: Callable[[Trainer], subprocess.Popen[str]]
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    listeners = [start_listener(trainer), start_listener(trainer)]
    trainer.kill()
    for listener in listeners:
        assert listener.communicate(timeout=DEADLINE_MS / 1000)[0] == f"{exited(signal=9)!r}\n"


def test_watchers_of_two_shared_pages_in_one_trainer_both_detect_its_exit(
    start_trainer: StartTrainer,
) -> None:
    trainer = start_trainer(MAIN_THREAD + "send_to_test(WatchedProcess())\ngo()")
    _, fds, _, _ = socket.recv_fds(trainer.link, 1, 2)
    watchers = [ProcessWatcher(trainer.memfd, trainer.pidfd), ProcessWatcher(*fds)]
    trainer.kill()
    for watcher in watchers:
        assert await_mutex(watcher) == exited(signal=signal.SIGKILL)
    for fd in fds:
        os.close(fd)


# --- a mutex held by a non-main thread ---------------------------------------------------------------


def test_the_exit_of_a_non_main_thread_that_holds_the_mutex_logs_a_warning_and_is_not_an_exit(
    start_trainer: StartTrainer, caplog: pytest.LogCaptureFixture
) -> None:
    """The watcher still detects the later exit of the trainer process through the pidfd."""
    trainer_code = (
        "thread = threading.Thread(target=lambda: (send_to_test(WatchedProcess()), go())); thread.start(); "
    )
    trainer = start_trainer(trainer_code + "thread.join(); signal.pause()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    trainer.go()
    with caplog.at_level(logging.WARNING):
        assert await_mutex(watcher) is None
        assert watcher.poll()[1] is None
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "main thread" in caplog.text
    trainer.kill()
    assert await_pidfd(watcher) == exited(signal=signal.SIGKILL)


def test_a_trainer_exit_is_detected_if_a_non_main_thread_holds_the_mutex(start_trainer: StartTrainer) -> None:
    trainer = start_trainer("threading.Thread(target=lambda: (send_to_test(WatchedProcess()), go())).start()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    trainer.kill()
    await_readable(watcher.fds()[0])
    assert await_pidfd(watcher) == exited(signal=signal.SIGKILL)


# --- process state ---------------------------------------------------------------------------------


def test_a_trainer_stopped_by_sigstop_is_reported_as_stopped_and_not_as_exited(
    start_trainer: StartTrainer,
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    trainer.process.send_signal(signal.SIGSTOP)
    os.waitid(P_PIDFD, trainer.pidfd, os.WSTOPPED)
    assert watcher.poll() == (TrainerStatus(is_suspended=True), None)
    trainer.kill()
    assert await_mutex(watcher) == exited(signal=signal.SIGKILL)


def stat(letter: str, flags: int = 0x400000, exit_status: int | None = 0) -> ProcStat:
    return ProcStat(letter, 1, 1, flags, threads=1, start_ticks=1, exit_status=exit_status)


ALIVE, HIDDEN = stat("S"), stat("S", exit_status=None)
ENDED = stat("R", PF_EXITING)
DUMPING = stat("D", exit_status=signal.SIGSEGV)


class ScriptedEntry(ProcEntry):
    """A fake /proc entry whose ``stat()`` returns ``stats`` in order and then repeats the last one."""

    def __init__(self, *stats: ProcStat, dumping: bool = False, no_core: bool = False) -> None:
        self.pid = 4242
        self._stats = itertools.chain(stats, itertools.repeat(stats[-1]))
        self._dumping = dumping
        self._no_core = no_core

    def stat(self) -> ProcStat:
        return next(self._stats)

    def core_dumping(self) -> bool:
        return self._dumping

    def core_dumps_enabled(self) -> bool:
        return not self._no_core


@pytest.fixture
def own_pidfd() -> Iterator[int]:
    pidfd = pidfd_open(os.getpid())
    yield pidfd
    os.close(pidfd)


@pytest.mark.core
@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        (ScriptedEntry(ALIVE), None),
        # The fatal signal arrives between two reads of /proc/PID/stat.
        (ScriptedEntry(ALIVE, DUMPING, dumping=True), exited(signal=11, core_dumped=True)),
        (ScriptedEntry(ALIVE, dumping=True), exited(core_dumped=True)),
        (ScriptedEntry(HIDDEN, dumping=True), exited(core_dumped=True)),
        (ScriptedEntry(DUMPING, dumping=True, no_core=True), exited(signal=11)),
    ],
    ids=["alive", "dumping", "dumping, an older kernel", "dumping, hidden", "no core allowed"],
)
def test_a_process_that_is_still_dumping_core_is_already_reported_as_exited(
    monkeypatch: pytest.MonkeyPatch, own_pidfd: int, entry: ProcEntry, cause: Cause | None
) -> None:
    """A fake /proc ``entry`` simulates the process, and ``cause`` is what the watcher must report."""
    monkeypatch.setattr(watch_module, "ProcEntry", lambda pidfd: entry)
    assert ProcessWatcher(None, own_pidfd).poll() == (TrainerStatus(), cause)


@pytest.mark.core
def test_an_exit_status_that_procfs_hides_from_the_watcher_is_reported_as_unknown_and_not_as_0(
    monkeypatch: pytest.MonkeyPatch, own_pidfd: int
) -> None:
    """After the exit, a hidden status reads as 0, so the watcher must detect the restriction earlier."""
    monkeypatch.setattr(watch_module, "ProcEntry", lambda pidfd: ScriptedEntry(HIDDEN, ENDED))
    watcher = ProcessWatcher(None, own_pidfd)
    assert watcher.poll() == (TrainerStatus(), None)
    assert watcher.poll()[1] == exited()


def test_without_procfs_the_exit_is_detected_by_the_pidfd(
    start_trainer: StartTrainer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def no_proc(pidfd: int) -> ProcEntry:
        raise FileNotFoundError(2, "No such file or directory", "/proc/self/fdinfo")

    monkeypatch.setattr(watch_module, "ProcEntry", no_proc)
    trainer = start_trainer(MAIN_THREAD + "go()")
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert "/proc" in caplog.text
    assert watcher.fds() == (trainer.pidfd,)
    assert watcher.poll() == (TrainerStatus(), None)
    trainer.kill()
    assert await_pidfd(watcher) in (exited(signal=signal.SIGKILL), exited())


# --- missing system features -------------------------------------------------------------------------


def test_the_watcher_falls_back_to_the_pidfd_if_the_shared_page_cannot_be_mapped(
    start_trainer: StartTrainer, caplog: pytest.LogCaptureFixture
) -> None:
    trainer = start_trainer(MAIN_THREAD + "go()")
    read_end, write_end = os.pipe()
    try:
        watcher = ProcessWatcher(read_end, trainer.pidfd)
    finally:
        os.close(read_end)
        os.close(write_end)
    assert "only the pidfd" in caplog.text
    assert watcher.status is None
    trainer.kill()
    assert await_pidfd(watcher) == exited(signal=signal.SIGKILL)


@pytest.mark.core
def test_without_robust_mutexes_the_pidfd_and_status_page_still_work(monkeypatch: pytest.MonkeyPatch) -> None:
    def unsupported(address: int) -> RobustMutex:
        raise OSError(95, "Operation not supported")

    monkeypatch.setattr(RobustMutex, "create", unsupported)
    watched = WatchedProcess()
    assert watched.memfd is not None
    assert watched.pidfd is not None
    watcher = ProcessWatcher(watched.memfd, watched.pidfd)
    assert watcher.fds() == (watched.pidfd,)
    assert watcher.status is not None
    watched.status.write(step=5)
    assert watcher.status.read().step == 5
    watched.close()


def test_an_exit_is_detected_even_if_the_trainers_python_lacks_memfd_create_and_pidfd_open(
    start_trainer: StartTrainer,
) -> None:
    trainer = start_trainer(
        "[vars(os).pop(name, 0) for name in ('memfd_create', 'pidfd_open')]\n"
        + MAIN_THREAD
        + "signal.pause()"
    )
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert watcher.status is not None
    trainer.kill()
    assert await_mutex(watcher) == exited(signal=signal.SIGKILL)


@pytest.mark.core
@pytest.mark.parametrize("denied_syscall", ["memfd_create", "pidfd_open"])
def test_a_denied_memfd_or_pidfd_syscall_is_logged_once_and_the_status_stays_writable(
    denied_syscall: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_permission_error(_: object) -> int:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(watch_module, denied_syscall, raise_permission_error)
    watched = WatchedProcess()
    assert watched.memfd is None
    assert (watched.pidfd is None) == (denied_syscall == "pidfd_open")
    (text,) = caplog.messages
    assert "(Operation not permitted)" in text
    watched.status.write(phase=1, progress=2, step=3)
    assert watched.status.read() == TrainerStatus(Phase(1), progress=2, step=3)
    watched.close()


@pytest.mark.core
def test_watched_process_close_is_idempotent_and_keeps_the_status_writable() -> None:
    watched = WatchedProcess()
    fds = watched.fds
    watched.close()
    watched.close()
    for fd in fds:
        with pytest.raises(OSError):
            os.fstat(fd)
    watched.status.write(step=1)


# --- training status ------------------------------------------------------------------------------------


def test_the_watcher_reads_the_trainers_latest_training_status_even_after_the_trainer_exits(
    start_trainer: StartTrainer,
) -> None:
    trainer_code = (
        "watched = WatchedProcess()\nsend_to_test(watched)\ngo()\n"
        "watched.status.write(phase=2, progress=2**63, step=7); link.send(b'1'); go()\n"
        "watched.status.write(progress=8); link.send(b'2'); go()"
    )
    trainer = start_trainer(trainer_code)
    watcher = ProcessWatcher(trainer.memfd, trainer.pidfd)
    assert watcher.status is not None
    assert watcher.status.read() == TrainerStatus(Phase(0), progress=0, step=0)
    trainer.go()
    assert trainer.link.recv(1) == b"1"
    assert watcher.status.read() == TrainerStatus(Phase(2), progress=2**63, step=7)
    trainer.go()
    assert trainer.link.recv(1) == b"2"
    trainer.kill()
    assert await_mutex(watcher) == exited(signal=signal.SIGKILL)
    assert watcher.status.read() == TrainerStatus(Phase(2), progress=8, step=7)


# --- wait statuses ---------------------------------------------------------------------------------------


@pytest.mark.core
@pytest.mark.parametrize(
    ("status", "expected_exit"),
    [
        (None, exited()),
        (0, exited(exit_code=0)),
        (3 << 8, exited(exit_code=3)),
        (255 << 8, exited(exit_code=255)),
        (9, exited(signal=9)),
        (11 | 0x80, exited(signal=11, core_dumped=True)),
    ],
)
def test_a_waitpid_status_is_decoded_into_an_exit_code_or_a_signal_and_core_dump_flag(
    status: int | None, expected_exit: Cause
) -> None:
    assert exit_cause(status) == expected_exit
