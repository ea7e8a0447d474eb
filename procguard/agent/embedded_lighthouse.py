"""Runs a lighthouse (the rendezvous server) on node 0 for jobs that do not specify one.

The lighthouse is a child process that exits with node 0's agent. As with torchrun's store, any client that
can reach the port can join the job. On an untrusted network, run your own lighthouse with authentication
keys.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path
from subprocess import DEVNULL
from tempfile import TemporaryDirectory
from typing import BinaryIO

from procguard.admin.query import Observer, read_snapshot
from procguard.errors import SignalException, UsageError
from procguard.system.helper_process import HelperProcess
from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.wire.rendezvous_messages import RunEnd
from procguard.wire.snapshot_messages import MemberState, Snapshot, SnapshotRequest

RESTART_DELAY_S = 0.2
START_TIMEOUT_S = 60.0
LEAVE_TIMEOUT_S = 10.0
"""How long node 0 waits for the other nodes to disconnect after the run has ended."""
POLL_S = 0.05
_LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)


class EmbeddedLighthouse:
    """Runs a lighthouse process, and restarts it if it exits, until ``close`` is called.

    Raises:
        UsageError: The lighthouse cannot be started.
    """

    def __init__(self, port: int, bind: str) -> None:
        self._loopback, self.port = "::1" if ":" in bind else "127.0.0.1", port
        with ExitStack() as stack:
            try:
                directory = TemporaryDirectory(prefix="procguard_lighthouse_", ignore_cleanup_errors=True)
                log = stack.enter_context(Path(stack.enter_context(directory), "lighthouse.log").open("a+b"))
                self._helper = HelperProcess(
                    "procguard.lighthouse.cli",
                    *("--port", str(port), "--bind", bind, "--insecure", "--http-port", "0"),
                    *("--log-level", "warning", "--state-dir", directory.name),
                    stdout=DEVNULL,
                    stderr=log,
                )
            except OSError as error:
                raise UsageError(f"cannot start the job's lighthouse: {error}") from None
            stack.callback(self._helper.close)
            self._wait_until_listening(log)
            self._helper.keep_running("the lighthouse", RESTART_DELAY_S)
            self._stack = stack.pop_all()

    def close(self) -> None:
        """Stop the lighthouse without waiting for the other nodes."""
        self._stack.close()

    def __enter__(self) -> EmbeddedLighthouse:
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *error: object) -> None:
        """Stop the lighthouse once the other nodes have left, or immediately after a stop signal."""
        is_interrupted = exc_type is not None and issubclass(exc_type, (SignalException, KeyboardInterrupt))
        with closing(self):
            # Keep the lighthouse up until the other nodes have received the job's result.
            while exc_type is None and self._has_running_nodes():
                time.sleep(10 * POLL_S)
            until = time.monotonic() + (0.0 if is_interrupted else LEAVE_TIMEOUT_S)
            while time.monotonic() < until and self._has_members():
                time.sleep(POLL_S)

    def _has_running_nodes(self) -> bool:
        found = _snapshot(self._loopback, self.port, "", LEAVE_TIMEOUT_S)
        runs = [job.run for job in found.jobs if job.run] if found else []
        return any(run.nodes and run.status.end is RunEnd.OPEN for run in runs)

    def _wait_until_listening(self, log: BinaryIO) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while _snapshot(self._loopback, self.port, "", 10 * POLL_S) is None:
            if self._helper.process.poll() is not None or time.monotonic() > deadline:
                log.seek(0)
                *_, why = log.read().decode(errors="replace").strip().split("Error: ")
                raise UsageError(
                    f"cannot start the job's lighthouse: {why or 'no response'}\n"
                    "Choose another port with --rdzv-conf lighthouse_port=PORT on all nodes, "
                    "or use a running lighthouse with --rdzv-endpoint HOST:PORT."
                )

    def _has_members(self) -> bool:
        found = _snapshot(self._loopback, self.port, "", LEAVE_TIMEOUT_S)
        return found is not None and any(
            member.state in _LIVE_STATES for job in found.jobs for member in job.members
        )


def accepts_nodes(host: str, port: int, job_id: str) -> bool:
    """Whether a lighthouse is reachable at this address and the job has not already ended on it.

    An embedded lighthouse exits soon after its job ends, so new nodes must not join it.
    """
    found = _snapshot(host, port, job_id, 2.0)
    return found is not None and all(job.run.status.end is RunEnd.OPEN for job in found.jobs if job.run)


def _snapshot(host: str, port: int, job_id: str, timeout_s: float) -> Snapshot | None:
    with closing(Observer(ZmqMemberTransport(host, port))) as observer:
        return observer.request(SnapshotRequest(job_id), read_snapshot, timeout_s)
