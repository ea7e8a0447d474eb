"""Exit reports, with which the agent that runs a remote worker notifies the lighthouse of the worker's exit.

The lighthouse is the server that tracks the live replicas and forms quorums.
"""

from __future__ import annotations

import os
import socket
from contextlib import closing

import pytest

from procguard.guard.remote_agent import obituary
from procguard.guard.remote_agent.obituary import ExitReporter, cause_of
from procguard.process.exits import Exit, ExitKind
from procguard.system import proc
from procguard.transport.base import Frame
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.wire.codec import decode, encode
from procguard.wire.messages import Ack, Cause, CauseKind, Obituary, Process
from procguard.wire.protocol import KIND_OF
from tests.harness.waiting import until

KILLED = Exit(ExitKind.SIGNAL, signal="SIGKILL")


@pytest.mark.parametrize(
    ("exit_", "cause"),
    [
        (KILLED, Cause(CauseKind.PROCESS_EXIT, signal=9)),
        (Exit(ExitKind.ERROR, 3), Cause(CauseKind.PROCESS_EXIT, 3)),
        (Exit(ExitKind.CLEAN, 0), Cause(CauseKind.LEFT)),
        (Exit(ExitKind.OPERATOR, signal="SIGTERM"), Cause(CauseKind.LEFT, signal=15)),
        (Exit(ExitKind.UNKNOWN), Cause(CauseKind.PROCESS_EXIT)),
    ],
)
def test_successful_or_operator_requested_exit_is_reported_as_a_graceful_leave(
    exit_: Exit, cause: Cause
) -> None:
    """Every other exit is reported as a failure, with the exit code or signal if it is known."""
    assert cause_of(exit_) == cause


def test_lighthouse_receives_an_exit_report_with_the_host_pid_start_time_and_cause_of_the_exit() -> None:
    with closing(ZmqLighthouseTransport("127.0.0.1", 0)) as lighthouse:
        exit_reporter = ExitReporter({"PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{lighthouse.port}"})
        exit_reporter.record_start(os.getpid())
        exit_reporter.report_exit(KILLED)

        def receive_frame() -> Frame | None:
            lighthouse.wait(0.1)
            return next((found for found in lighthouse.drain(10) if isinstance(found, Frame)), None)

        frame = until(receive_frame, "the exit report")
        stat = proc.read_stat(os.getpid())
        process = Process(
            socket.gethostname(), proc.boot_id(), os.getpid(), stat.start_ticks, proc.pid_namespace()
        )
        assert decode(frame.payload) == Obituary("default", b"", process, cause_of(KILLED))
        lighthouse.send(frame.peer, encode(Ack(KIND_OF[Obituary], b"")))
        exit_reporter.close(10.0)


def test_no_exit_report_is_sent_if_no_lighthouse_address_is_configured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    results: list[object] = []
    monkeypatch.setattr(obituary, "_report", lambda *what: results.append(what))
    exit_reporter = ExitReporter({})
    exit_reporter.record_start(os.getpid())
    exit_reporter.report_exit(KILLED)
    exit_reporter.close(10.0)
    assert results == []
