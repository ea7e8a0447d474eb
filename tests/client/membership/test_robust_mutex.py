"""``RobustMutex``, a POSIX robust mutex in shared memory that wakes all waiters when its holder exits."""

from __future__ import annotations

import errno
import mmap
import os
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from procguard.client.membership import robust_mutex
from procguard.client.membership.robust_mutex import MUTEX_BYTES, RobustMutex, map_shared
from procguard.system.kernel_calls import memfd_create
from tests.harness.waiting import DEADLINE_S

HOLDER = """
import os, sys
from procguard.client.membership.robust_mutex import RobustMutex, map_shared
address = map_shared(int(sys.argv[1]), 4096)
for offset in range(0, 4096, 64)[:int(sys.argv[2])]:
    RobustMutex.create(address + offset).hold()
print("held", flush=True)
sys.stdin.read()
"""

WAITER = """
import sys
from procguard.client.membership.robust_mutex import RobustMutex, map_shared
mutex = RobustMutex(map_shared(int(sys.argv[1]), 4096))
print("waiting", flush=True)
mutex.wait_for_owner_exit()
print("woken", flush=True)
"""


@pytest.fixture
def memfd() -> Iterator[int]:
    fd = memfd_create("test")
    os.ftruncate(fd, mmap.PAGESIZE)
    yield fd
    os.close(fd)


_spawned: list[subprocess.Popen[str]] = []


@pytest.fixture(autouse=True)
def _no_process_left() -> Iterator[None]:
    yield
    for process in _spawned:
        process.kill()
        process.communicate()
    _spawned.clear()


def spawn(script: str, memfd: int, *arguments: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", script, str(memfd), *arguments],
        pass_fds=[memfd],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    _spawned.append(process)
    assert process.stdout is not None
    assert process.stdout.readline() in ("held\n", "waiting\n")
    return process


def waiting_thread(mutex: RobustMutex) -> threading.Thread:
    thread = threading.Thread(target=mutex.wait_for_owner_exit, daemon=True)
    thread.start()
    return thread


def assert_woken(thread: threading.Thread) -> None:
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


@pytest.mark.parametrize("kill", [True, False], ids=["killed", "normal exit"])
def test_a_waiter_wakes_when_the_holder_exits(memfd: int, kill: bool) -> None:
    holder = spawn(HOLDER, memfd, "1")
    waiter = waiting_thread(RobustMutex(map_shared(memfd, mmap.PAGESIZE)))
    if kill:
        holder.kill()
    holder.communicate()
    assert_woken(waiter)


def test_every_mutex_of_a_process_is_released_when_the_process_exits(memfd: int) -> None:
    holder = spawn(HOLDER, memfd, "8")
    address = map_shared(memfd, mmap.PAGESIZE)
    waiters = [waiting_thread(RobustMutex(address + n * MUTEX_BYTES)) for n in range(8)]
    holder.kill()
    holder.communicate()
    for waiter in waiters:
        assert_woken(waiter)


def test_the_holders_exit_wakes_all_waiting_threads_and_processes_and_later_waits_return(memfd: int) -> None:
    holder = spawn(HOLDER, memfd, "1")
    mutex = RobustMutex(map_shared(memfd, mmap.PAGESIZE))
    other_process = spawn(WAITER, memfd)
    threads = [waiting_thread(mutex) for _ in range(3)]
    holder.kill()
    holder.communicate()
    for thread in threads:
        assert_woken(thread)
    assert other_process.communicate(timeout=DEADLINE_S)[0] == "woken\n"
    assert_woken(waiting_thread(mutex))


def test_a_waiter_still_wakes_on_the_holders_exit_after_earlier_waiters_were_killed(memfd: int) -> None:
    holder = spawn(HOLDER, memfd, "1")
    for _ in range(2):
        waiter = spawn(WAITER, memfd)
        waiter.kill()
        assert waiter.communicate()[0] == ""
    thread = waiting_thread(RobustMutex(map_shared(memfd, mmap.PAGESIZE)))
    holder.kill()
    holder.communicate()
    assert_woken(thread)


def test_a_waiter_blocks_while_the_holding_thread_runs_and_wakes_when_it_exits(memfd: int) -> None:
    mutex = RobustMutex.create(map_shared(memfd, mmap.PAGESIZE))
    held, end = threading.Event(), threading.Event()

    def hold() -> None:
        mutex.hold()
        held.set()
        end.wait(DEADLINE_S)

    threading.Thread(target=hold, daemon=True).start()
    assert held.wait(DEADLINE_S)
    woken = threading.Event()

    def wait() -> None:
        mutex.wait_for_owner_exit()
        woken.set()

    threading.Thread(target=wait, daemon=True).start()
    assert not woken.wait(0.02)
    end.set()
    assert woken.wait(DEADLINE_S)


def test_waiting_for_an_unheld_mutex_raises_einval(memfd: int) -> None:
    mutex = RobustMutex.create(map_shared(memfd, mmap.PAGESIZE))
    with pytest.raises(OSError) as caught:
        mutex.wait_for_owner_exit()
    assert caught.value.errno == errno.EINVAL


def test_mapping_more_bytes_than_the_file_contains_raises_os_error(memfd: int) -> None:
    with pytest.raises(OSError, match="shorter than"):
        map_shared(memfd, mmap.PAGESIZE + 1)


def test_mapping_a_read_only_file_raises_permission_error() -> None:
    with open(sys.executable, "rb") as read_only, pytest.raises(PermissionError):
        map_shared(read_only.fileno(), mmap.PAGESIZE)


def test_a_libc_without_robust_mutexes_raises_enotsup(memfd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    address = map_shared(memfd, mmap.PAGESIZE)
    monkeypatch.setattr(robust_mutex, "_libc", object())
    with pytest.raises(OSError) as caught:
        RobustMutex.create(address)
    assert caught.value.errno == errno.ENOTSUP
