"""Reading process information from /proc, tested with synthetic file content and with real processes.

A ``ProcEntry`` is a handle to the /proc files of one process, opened from a pidfd.
"""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from procguard.system import proc
from procguard.system.kernel_calls import pidfd_open
from procguard.system.proc import (
    PF_EXITING,
    ProcEntry,
    boot_id,
    parse_core_dumping,
    parse_stat,
    pid_of,
    read_stat,
    reaped_exit_status,
)
from tests.guard.processes import SLEEP_FOREVER, process, python
from tests.guard.programs import no_descriptor_left
from tests.harness.waiting import until


def stat_line(
    command: str = "python3",
    state_code: str = "S",
    flags: int = 0x400000,
    start_code: int = 4194304,
    status: int = 0,
) -> bytes:
    """Return a ``/proc/PID/stat`` line with all 52 fields."""
    fields = ["0"] * 49
    fields[3 - 3], fields[9 - 3], fields[22 - 3] = state_code, str(flags), "109673"
    fields[26 - 3], fields[51 - 3] = str(start_code), "17"
    return f"4242 ({command}) {' '.join(fields)} {status}\n".encode()


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.communicate()


@pytest.fixture
def pidfd(child: subprocess.Popen[bytes]) -> Iterator[int]:
    fd = pidfd_open(child.pid)
    yield fd
    os.close(fd)


def kill_without_reaping(child: subprocess.Popen[bytes]) -> None:
    """Kill the child and wait until it is a zombie, without reaping it."""
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)


def test_parse_stat_returns_the_state_and_start_time_of_a_running_process() -> None:
    stat = parse_stat(stat_line())
    assert (stat.state_code, stat.start_ticks, stat.exit_status, stat.exiting) == ("S", 109673, 0, False)


@pytest.mark.parametrize("command", ["a b", "evil) R 1 1", "((", "))", ""])
def test_parse_stat_is_not_confused_by_spaces_or_parentheses_in_the_command_name(command: str) -> None:
    assert parse_stat(stat_line(command, status=139)) == parse_stat(stat_line(status=139))


@pytest.mark.parametrize(
    ("state_code", "flags"),
    [("R", 0x400000 | PF_EXITING), ("Z", 0x400000), ("X", 0x400000), ("D", PF_EXITING)],
)
def test_parse_stat_detects_an_exiting_process(state_code: str, flags: int) -> None:
    stat = parse_stat(stat_line(state_code=state_code, flags=flags, status=9))
    assert stat.exiting
    assert stat.exit_status == 9


def test_parse_stat_returns_none_instead_of_0_for_an_exit_status_that_the_kernel_hides() -> None:
    """The kernel shows an exit status of 0 to a reader that lacks permission to inspect the process."""
    assert parse_stat(stat_line(start_code=1)).exit_status is None
    assert parse_stat(stat_line(start_code=0)).exit_status == 0


@pytest.mark.parametrize(
    ("lines", "dumping"),
    [
        ("Name:\tx\nCoreDumping:\t1\nTHP_enabled:\t1\n", True),
        ("Name:\tx\nCoreDumping:\t0\nTHP_enabled:\t1\n", False),
        ("Name:\tCoreDumping:\\t1\nThreads:\t1\n", False),
    ],
)
def test_the_core_dumping_flag_is_parsed_from_the_status_file(lines: str, dumping: bool) -> None:
    assert parse_core_dumping(lines.encode()) is dumping


def test_a_proc_entry_can_be_opened_from_a_pidfd(child: subprocess.Popen[bytes], pidfd: int) -> None:
    entry = ProcEntry(pidfd)
    assert entry.pid == pid_of(pidfd) == child.pid
    assert not entry.stat().exiting
    assert not entry.core_dumping()
    assert entry.stat().start_ticks == read_stat(child.pid).start_ticks


def test_a_zombie_is_exiting_and_has_an_exit_status(child: subprocess.Popen[bytes], pidfd: int) -> None:
    entry = ProcEntry(pidfd)
    kill_without_reaping(child)
    assert entry.stat().state_code == "Z"
    assert entry.stat().exiting
    assert entry.stat().exit_status == signal.SIGKILL
    assert reaped_exit_status(pidfd) is None


def test_proc_entry_raises_process_lookup_error_after_its_process_is_reaped(
    child: subprocess.Popen[bytes], pidfd: int
) -> None:
    entry = ProcEntry(pidfd)
    child.kill()
    child.wait()
    with pytest.raises(ProcessLookupError):
        entry.stat()
    with pytest.raises(ProcessLookupError):
        entry.core_dumping()
    with pytest.raises(ProcessLookupError):
        ProcEntry(pidfd)
    # Before Linux 6.15, a pidfd does not provide the exit status of a reaped process.
    assert reaped_exit_status(pidfd) in (signal.SIGKILL, None)


@pytest.mark.parametrize("reaped_after", ["stat", "status"])
def test_proc_entry_leaks_no_descriptor_if_the_process_is_reaped_while_its_files_are_opened(
    child, pidfd, monkeypatch, reaped_after
):
    real_open, opened = os.open, []

    def open_and_reap(path, flags):
        opened.append(real_open(path, flags))
        if path.endswith(reaped_after):
            child.kill()
            child.wait()
        return opened[-1]

    with monkeypatch.context() as patch, pytest.raises((FileNotFoundError, ProcessLookupError)):
        patch.setattr(os, "open", open_and_reap)
        ProcEntry(pidfd)
    assert opened
    assert not [fd for fd in opened if os.path.lexists(f"/proc/self/fd/{fd}")]


def test_a_descriptor_that_is_not_a_pidfd_is_rejected() -> None:
    with open(os.devnull) as file, pytest.raises(OSError, match="not a pidfd"):
        ProcEntry(file.fileno())


def test_reading_a_nonexistent_process_raises_os_error() -> None:
    with pytest.raises(OSError):
        read_stat(0)


def test_the_boot_id_is_a_stable_uuid() -> None:
    assert len(boot_id()) == 36
    assert boot_id() == boot_id()


def test_find_stat_returns_the_parent_and_session_of_the_current_process() -> None:
    stat = proc.find_stat(os.getpid())
    assert stat is not None
    assert (stat.parent, stat.session, stat.ended) == (os.getppid(), os.getsid(0), False)
    assert os.getpid() in proc.all_pids()


def test_a_zombie_with_parentheses_in_its_name_is_parsed() -> None:
    script = "import ctypes, os; ctypes.CDLL(None).prctl(15, b'a) Z 1 (b', 0, 0, 0); os._exit(3)"
    with process(python(script)) as child:
        stat = until(lambda: ended(child.pid), "the child exits")
        assert (stat.state_code, stat.parent, stat.exit_status) == ("Z", os.getpid(), 3 << 8)
        assert proc.open_pidfd(child.pid, stat.start_ticks + 1) is None
    assert proc.find_stat(child.pid) is None
    assert proc.open_pidfd(child.pid, stat.start_ticks) is None


THREAD_EXIT_SYSCALL = {"x86_64": 60, "aarch64": 93}
"""The number of the ``exit`` system call, which ends only one thread and has no libc wrapper."""


@pytest.mark.skipif(
    platform.machine() not in THREAD_EXIT_SYSCALL, reason="no system call number for this machine"
)
def test_process_whose_main_thread_has_exited_counts_as_running_while_another_thread_runs(tmp_path) -> None:
    # The main thread waits, because ``process`` reads the environment, which disappears with that thread.
    os.mkfifo(gate := tmp_path / "gate")
    script = (
        "import threading, time, ctypes; threading.Thread(target=time.sleep, args=[1000]).start(); "
        f"open({str(gate)!r}).read(); ctypes.CDLL(None).syscall({THREAD_EXIT_SYSCALL[platform.machine()]}, 0)"
    )
    with process(python(script)) as child:
        gate.write_text("")
        pidfd = pidfd_open(child.pid)
        stat = until(lambda: zombie(child.pid), "the main thread exits")
        assert stat.threads > 1
        assert not stat.ended
        assert not proc.has_ended(pidfd)
        child.send_signal(signal.SIGKILL)
        child.wait()
        assert proc.has_ended(pidfd)
        os.close(pidfd)


def test_children_of_lists_child_processes() -> None:
    with process(SLEEP_FOREVER) as child:
        assert child.pid in (proc.children_of(os.getpid()) or [])
        assert proc.children_of(child.pid) == []
    assert proc.children_of(child.pid) == []


def test_running_out_of_descriptors_is_not_mistaken_for_an_exited_process() -> None:
    with no_descriptor_left():
        for read in (proc.find_stat, proc.threads_of, proc.children_of):
            with pytest.raises(OSError, match="Too many open files"):
                read(os.getpid())


def test_signal_in_mask_is_true_only_if_a_running_process_has_a_handler_for_the_signal() -> None:
    program = "import signal; signal.signal(signal.SIGUSR2, lambda *_: None); signal.pause()"
    with process(python(program)) as worker:
        until(lambda: proc.signal_in_mask(worker.pid, signal.SIGUSR2), "the handler is installed")
        assert not proc.signal_in_mask(worker.pid, signal.SIGUSR1)
        worker.kill()
        worker.wait()
        assert not proc.signal_in_mask(worker.pid, signal.SIGUSR2)


def ended(pid: int) -> proc.ProcStat | None:
    stat = proc.find_stat(pid)
    return stat if stat and stat.ended else None


def zombie(pid: int) -> proc.ProcStat | None:
    stat = proc.find_stat(pid)
    return stat if stat and stat.state_code == "Z" else None


def test_process_name_is_host_and_pid_plus_a_namespace_number_inside_a_pid_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    host = os.uname().nodename
    monkeypatch.setattr(proc, "pid_namespace", lambda: 0xEFFFFFFC)
    assert proc.process_name(12) == f"{host}-12"
    monkeypatch.setattr(proc, "pid_namespace", lambda: 0xF0000000 + 731)
    assert proc.process_name(1) == f"{host}-731-1"
