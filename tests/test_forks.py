"""Failure detection for a trainer that forks child processes, such as data loader workers.

Each test runs a real trainer process and a real lighthouse. A listener is the monitor process that a trainer
starts to report its exit to the lighthouse.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.harness.process import REPOSITORY
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

PRELUDE = """
import ctypes, os, signal, threading
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.client.membership import listener_hosts

def make_manager(**options):
    return Manager(RingProcessGroup(), None, None, 1, replica_id="a", **options)

def fork():
    child = os.fork()
    if not child:
        signal.pause()
    return child

def is_watched(manager):
    keeper = manager._membership._supervisor
    keeper.await_listener(30)
    return keeper._process_slot.is_ready

def die():
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture(scope="module")
def lighthouse() -> Iterator[Lighthouse]:
    with Lighthouse("--port=0") as lighthouse:
        yield lighthouse.listening()


@contextmanager
def trainer(lighthouse: Lighthouse, program: str) -> Iterator[subprocess.Popen[str]]:
    """Run ``program`` as a trainer, and kill its whole process group afterward."""
    process = subprocess.Popen(
        [sys.executable, "-W", "ignore", "-c", PRELUDE + program],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONPATH": ".", "PROCGUARD_LIGHTHOUSE": lighthouse.address},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def cause(lighthouse: Lighthouse) -> str:
    """Return the lighthouse's log line for the next failure."""
    return lighthouse.error_line("sending failure notification")


def test_a_crash_is_reported_even_if_the_trainer_forked_while_its_manager_was_starting(
    lighthouse: Lighthouse,
) -> None:
    program = """
done = threading.Event()
def keep_forking():
    for _ in range(100):
        if not done.is_set():
            fork()
thread = threading.Thread(target=keep_forking)
thread.start()
manager = make_manager()
print(is_watched(manager), flush=True)
done.set()
thread.join()
die()
"""
    with trainer(lighthouse, program) as process:
        assert read_line(process) == "True"
        assert "killed by SIGKILL" in cause(lighthouse)


@pytest.mark.parametrize("listener_state", ["survives", "is killed too", "is disabled"])
def test_a_crash_is_detected_without_a_heartbeat_timeout_while_a_forked_child_survives(
    lighthouse: Lighthouse, listener_state: str
) -> None:
    """The trainer is killed right after startup. Its listener survives, is killed too, or is disabled."""
    program = f"""
manager = make_manager(proactive_recovery={listener_state != "is disabled"})
fork()
if {listener_state == "is killed too"}:
    [os.kill(pid, signal.SIGKILL) for pid in manager.listening_pids()]
die()
"""
    with trainer(lighthouse, program):
        found = cause(lighthouse)
    assert "killed by SIGKILL" in found or "connection" in found
    assert "timed out" not in found


def test_a_forked_child_keeps_none_of_the_trainers_sockets_open(lighthouse: Lighthouse) -> None:
    program = """
manager = make_manager()
is_watched(manager)
manager.start_quorum()
manager.should_commit()
if not os.fork():
    paths = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    kinds = [os.readlink(path) for path in paths if os.path.lexists(path)]
    ours = ("socket:", "/memfd:", "anon_inode:[pidfd]")
    print([kind for kind in kinds if kind.startswith(ours)], flush=True)
    os._exit(0)
os.wait()
manager.shutdown()
"""
    with trainer(lighthouse, program) as process:
        assert read_line(process) == "[]"


def test_a_killed_listener_is_replaced_although_a_forked_child_holds_its_socket(
    lighthouse: Lighthouse,
) -> None:
    """The trainer must notice that its listener died, even though the socket between them stays open.

    The child is forked through libc, which bypasses the ``os.register_at_fork`` hooks that would close the
    socket.
    """
    program = """
libc, link_pair = ctypes.PyDLL(None), listener_hosts.link_pair
def inherited():
    pair = link_pair()
    if not libc.fork():
        libc.pause()
    return pair
listener_hosts.link_pair = inherited
manager = make_manager()
assert is_watched(manager)
(first,) = manager.listening_pids()
os.kill(first, signal.SIGKILL)
while manager.listening_pids() in ([], [first]):
    threading.Event().wait(0.001)
print("replaced", flush=True)
die()
"""
    with trainer(lighthouse, program) as process:
        assert read_line(process) == "replaced"
        assert "timed out" not in cause(lighthouse)
