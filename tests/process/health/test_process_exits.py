"""How the health monitor learns of a worker's start and exit, from process manager events or the kernel."""

from __future__ import annotations

import os
import signal

import pytest

from procguard.guard.monitoring.process_exits import ProcessExit, ProcessStart, from_pid, from_worker_event
from procguard.process.events import WorkerEnded, WorkerStarted, WorkerUnkillable
from procguard.process.exits import Exit, ExitKind, not_started
from procguard.process.health.events import Ended
from procguard.process.health.process_tree import descendants
from procguard.system.kernel_calls import pidfd_open
from tests.guard.programs import WAIT, no_descriptor_left, process, state_letter_of
from tests.harness.waiting import until


@pytest.mark.parametrize("kind", ExitKind)
def test_exit_is_a_failure_unless_it_was_clean_or_initiated_by_the_supervisor(kind: ExitKind) -> None:
    exit_ = Exit(kind, 3, text="exit reason")
    ending = from_worker_event(WorkerEnded("w", exit_, 1.5))
    no_fault = kind in (ExitKind.CLEAN, ExitKind.OPERATOR, ExitKind.WATCHDOG, ExitKind.UNKILLABLE)
    assert ending == ProcessExit(Ended(not no_fault, "exit reason"), exit_)


def test_exit_event_of_a_worker_that_could_not_be_launched_is_a_failure_marked_never_started() -> None:
    ending = from_worker_event(WorkerEnded("w", not_started("no such file"), 1.5))
    assert isinstance(ending, ProcessExit) and ending.event.failed and ending.event.never_started


def test_subclass_of_the_worker_ended_event_is_also_converted_to_a_process_exit() -> None:
    class Killed(WorkerEnded):
        """A user-defined subclass of an event."""

    exit_ = Exit(ExitKind.ERROR, 3, text="exit code 3")
    assert from_worker_event(Killed("w", exit_, 1.5)) == ProcessExit(Ended(True, "exit code 3"), exit_)


def test_worker_started_event_is_converted_and_worker_unkillable_event_is_ignored() -> None:
    """``from_worker_event`` returns a ``ProcessStart`` for the former and None for the latter."""
    assert from_worker_event(WorkerStarted("w", 7, 1.5)) == ProcessStart(7, 1.5)
    assert from_worker_event(WorkerUnkillable("w", 7, 1.5)) is None


@pytest.mark.parametrize(
    ("program", "failed", "text"),
    [
        ("pass", False, "exit code 0"),
        ("import sys; sys.exit(3)", True, "exit code 3"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", True, "killed by SIGKILL"),
    ],
)
def test_exit_status_of_a_child_is_read_without_reaping_it(program: str, failed: bool, text: str) -> None:
    with process(program) as child:
        until(lambda: state_letter_of(child.pid) == "Z")
        assert from_pid(child.pid).event == Ended(failed, text, defunct=True)
        assert child.wait() in (0, 3, -signal.SIGKILL)


def test_exit_status_of_a_non_child_zombie_is_read() -> None:
    with process("sh -c 'exit 5' & read x", python=False) as parent:
        until(lambda: descendants(parent.pid) and state_letter_of(descendants(parent.pid)[0]) == "Z")
        assert from_pid(descendants(parent.pid)[0]).event == Ended(True, "exit code 5", defunct=True)


def test_exit_status_of_a_reaped_process_is_unknown_without_a_pidfd() -> None:
    with process(WAIT) as child:
        pidfd = pidfd_open(child.pid)
        assert child.stdin is not None
        child.stdin.close()
        child.wait()
        assert from_pid(child.pid).event == Ended(True, "exited with unknown status")
        known = from_pid(child.pid, pidfd).event
        # Before Linux 6.15, a pidfd does not give the exit status of a reaped process.
        assert known in (
            Ended(False, "exit code 0"),
            from_pid(child.pid).event,
        )
        os.close(pidfd)


def test_exit_status_of_a_non_child_zombie_is_unknown_while_out_of_descriptors() -> None:
    with process("import os, sys\nif not os.fork(): os._exit(3)\nsys.stdin.read()") as parent:
        until(lambda: descendants(parent.pid) and state_letter_of(descendants(parent.pid)[0]) == "Z")
        (zombie,) = descendants(parent.pid)
        with no_descriptor_left():
            assert from_pid(zombie).event == Ended(True, "exited with unknown status", defunct=False)
        assert from_pid(zombie).event == Ended(True, "exit code 3", defunct=True)
