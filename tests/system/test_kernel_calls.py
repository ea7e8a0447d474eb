"""Wrappers for the system calls that some builds of Python lack.

Each test runs with Python's own functions, and with the libc fallback for Python builds that lack them.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess

import psutil
import pytest

from procguard.snapshots.slots import Slot
from procguard.system.kernel_calls import (
    P_PIDFD,
    eventfd,
    eventfd_read,
    eventfd_write,
    memfd_create,
    pidfd_open,
    pidfd_send_signal,
    pread_into,
    sched_getaffinity,
    sendfile,
)


@pytest.fixture(params=["os module", "libc fallback"], autouse=True)
def syscall_implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test twice, the second time as on a Python build without these system calls."""
    if request.param == "libc fallback":
        for name in ("memfd_create", "pidfd_open", "eventfd", "eventfd_read", "eventfd_write", "sendfile"):
            monkeypatch.delattr(os, name, raising=False)
        for name in ("preadv", "posix_fallocate", "sched_getaffinity"):
            monkeypatch.delattr(os, name, raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)


def test_memfd_create_returns_a_noninheritable_memory_file() -> None:
    memory = memfd_create("test")
    try:
        assert not os.get_inheritable(memory)
        os.pwrite(memory, b"shared", 0)
        assert os.pread(memory, 10, 0) == b"shared"
        assert "memfd:test" in os.readlink(f"/proc/self/fd/{memory}")
    finally:
        os.close(memory)


def test_pidfd_can_be_used_to_poll_for_exit_send_a_signal_and_wait_for_a_process() -> None:
    with subprocess.Popen(["sleep", "1000"]) as child:
        pidfd = pidfd_open(child.pid)
        try:
            assert select.select([pidfd], [], [], 0)[0] == []
            pidfd_send_signal(pidfd, signal.SIGKILL)
            found = os.waitid(P_PIDFD, pidfd, os.WEXITED | os.WNOWAIT)
            assert found is not None
            assert (found.si_pid, found.si_status) == (child.pid, signal.SIGKILL)
            assert select.select([pidfd], [], [], 0)[0] == [pidfd]
            child.wait()
            with pytest.raises(ProcessLookupError):
                pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)


def test_a_failed_system_call_raises_os_error_with_its_errno() -> None:
    with pytest.raises(OSError, match=r"\[Errno 22\] Invalid argument"):
        pidfd_open(-1)


def test_eventfd_is_a_nonblocking_noninheritable_counter():
    counter = eventfd(1)
    try:
        assert not os.get_inheritable(counter)
        eventfd_write(counter, 300)
        assert eventfd_read(counter) == 301
        with pytest.raises(BlockingIOError):
            eventfd_read(counter)
    finally:
        os.close(counter)


def test_sendfile_copies_from_an_offset_without_moving_the_source(tmp_path):
    (tmp_path / "source").write_bytes(b"0123456789")
    with open(tmp_path / "source", "rb", 0) as source, open(tmp_path / "target", "wb", 0) as target:
        assert [sendfile(target.fileno(), source.fileno(), at, 4) for at in (2, 8, 10)] == [4, 2, 0]
        assert source.tell() == 0
    assert (tmp_path / "target").read_bytes() == b"234589"


def test_a_snapshot_buffer_can_be_created_and_grown():
    slot = Slot()
    try:
        slot.reserve(8192, lambda: 1 << 20)
        assert os.fstat(slot.descriptor).st_blocks * 512 >= 8192
    finally:
        slot.close()


def test_pread_into_fills_the_start_of_the_buffer_at_the_end_of_the_file(tmp_path):
    (tmp_path / "source").write_bytes(b"0123456789")
    buffer = bytearray(b"....")
    with open(tmp_path / "source", "rb") as source:
        assert pread_into(source.fileno(), memoryview(buffer), 8) == 2
    assert buffer == b"89.."


def test_sched_getaffinity_agrees_with_psutil():
    assert sched_getaffinity() == set(psutil.Process().cpu_affinity())
