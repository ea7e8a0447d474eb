"""Reports a worker's exit to the lighthouse (the quorum server), if ``PROCGUARD_LIGHTHOUSE`` is set.

Normally the worker's own monitor process, the *listener*, reports the exit first. This module sends the same
exit report, an ``Obituary`` message, in case the listener dies together with the worker. The lighthouse
ignores reports about unknown processes.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Mapping
from contextlib import closing
from functools import partial

from procguard.env import Address, TrainerSettings
from procguard.errors import ProcGuardError
from procguard.process.exits import Exit
from procguard.system import proc
from procguard.system.signals import signal_number
from procguard.system.threads import JobThread
from procguard.transport.zmq.key_files import find_interactive_key, read_member
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import encode, try_decode
from procguard.wire.messages import Ack, Cause, CauseKind, Obituary, Process

_log = logging.getLogger(__name__)

DEFAULT_JOB = "default"
REPORT_TIMEOUT_S = 10.0
RETRY_INTERVAL_S = 0.2
_STOP_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP")


class ExitReporter:
    """Sends one worker's exit reports in the background.

    Args:
        environment: the worker's environment, which specifies the lighthouse address and authentication key.

    Raises:
        ConfigError: an environment variable is invalid, or the key cannot be read.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        found = TrainerSettings.read(environment)
        self._lighthouse = found.lighthouse
        self._job_id = found.job_id or DEFAULT_JOB
        self._keys = (
            read_member(find_interactive_key(found.keys)) if found.lighthouse and found.keys else None
        )
        self._process: Process | None = None
        self._jobs = JobThread("procguard-obituary")

    def record_start(self, pid: int) -> None:
        """Record the identity of a newly started worker process, for use in ``report_exit``."""
        stat = proc.find_stat(pid) if self._lighthouse else None
        if stat is None:
            self._process = None
            return
        self._process = Process(
            socket.gethostname(), proc.boot_id(), pid, stat.start_ticks, proc.pid_namespace()
        )

    def report_exit(self, exit_: Exit) -> None:
        process, self._process = self._process, None
        if process is not None and self._lighthouse is not None:
            exit_report = Obituary(self._job_id, b"", process, cause_of(exit_))
            self._jobs.call(partial(_report, self._lighthouse, self._keys, exit_report))

    def close(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the last report to be sent."""
        self._jobs.close(timeout_s)


def cause_of(exit_: Exit) -> Cause:
    """Classify an exit. Code 0, SIGTERM, SIGINT and SIGHUP count as a graceful departure (``LEFT``)."""
    number = signal_number(exit_.signal, "signal") if exit_.signal else None
    if exit_.code == 0 or exit_.signal in _STOP_SIGNALS:
        return Cause(CauseKind.LEFT, signal=number)
    return Cause(CauseKind.PROCESS_EXIT, exit_.code, number, exit_.core_dumped)


def _report(address: Address, keys: MemberKeys | None, exit_report: Obituary) -> None:
    until = time.monotonic() + REPORT_TIMEOUT_S
    try:
        with closing(ZmqMemberTransport(address.host, address.port, keys)) as transport:
            while time.monotonic() < until:
                transport.send(encode(exit_report))
                transport.wait(RETRY_INTERVAL_S)
                if any(isinstance(try_decode(frame), Ack) for frame in transport.receive(count_max=100)):
                    return
                transport.reconnect()  # alternate between IPv4 and IPv6 if the host has both
    except ProcGuardError as error:
        _log.warning("Could not report the worker's exit to the lighthouse: %s", error)
        return
    _log.warning("The lighthouse at %s did not acknowledge the worker's exit", address)
