"""One member of a benchmark job: a real Manager and listener, blocked in a collective.

Its process group has no connections, and ``allreduce`` blocks until it is aborted. Only ProcGuard's failure
notification, and not a connection reset, can therefore unblock a survivor.

It prints JSON events: ``joining``, ``ready``, ``in_quorum`` with the quorum's size, ``notified`` with the
time of ``on_failure``, and ``leaving``. It reads two commands on stdin: ``leave``, and ``regroup``, which
completes the collective so that the next step begins.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import click

from procguard.client import Manager
from procguard.client.step.process_group import ProcessGroup, Work
from procguard.errors import CollectiveAborted
from procguard.wire.messages import Notice

MEBIBYTE = 1 << 20
TOUCH_BYTES = 4096


class BlockingWork:
    """A pending collective whose peers never arrive."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._future.result(timeout.total_seconds() if timeout else None)
        return True

    def get_future(self) -> Future[Any]:
        return self._future


class BlockingGroup(ProcessGroup):
    """A process group in which every collective blocks until it is aborted."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._quorum_id = 0
        self._aborted = 0
        self._pending: list[Future[Any]] = []

    def handle(self) -> str:
        return "nowhere:1"

    def advertise(self, host: str) -> None:
        pass

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        self._quorum_id = quorum_id

    def allreduce(self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False) -> Work:
        future: Future[Any] = Future()
        with self._lock:
            self._pending.append(future)
            aborted = self._aborted >= self._quorum_id
        if aborted:
            self.abort(self._quorum_id)
        return BlockingWork(future)

    def abort(self, quorum_id: int) -> None:
        with self._lock:
            self._aborted = max(self._aborted, quorum_id)
        for future in self._take_pending():
            future.set_exception(CollectiveAborted(f"quorum {quorum_id} was aborted", quorum_id))

    def complete(self) -> None:
        """Complete the pending collectives as if the peers had arrived."""
        for future in self._take_pending():
            future.set_result([])

    def _take_pending(self) -> list[Future[Any]]:
        with self._lock:
            pending, self._pending = self._pending, []
        return pending

    def errored(self) -> Exception | None:
        return None

    def shutdown(self) -> None:
        self.abort(self._quorum_id)


class EventPrinter:
    """Prints JSON events on stdout. Lines from different threads do not interleave."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def emit(self, event: str, **facts: Any) -> None:
        line = json.dumps({"event": event, **facts})
        with self._lock:
            sys.stdout.write(line + "\n")
            sys.stdout.flush()


class FailureCallback:
    """The ``on_failure`` callback. It counts notifications and prints the time of each."""

    def __init__(self, printer: EventPrinter) -> None:
        self._printer = printer
        self.count = 0

    def __call__(self, notice: Notice) -> None:
        at = time.monotonic()
        self.count += 1
        self._printer.emit("notified", replica_id=notice.replica_id, at=at)


class Member:
    """Runs steps indefinitely, blocking in each until a failure or a ``regroup`` command."""

    def __init__(self, printer: EventPrinter, spin: bool) -> None:
        self._printer = printer
        self._spin = spin
        self._regroup = False
        self._group = BlockingGroup()
        state: dict[str, Any] = {}
        self._manager = Manager(self._group, state.update, lambda: state, min_replica_size=1, init_sync=False)
        self._notifications = FailureCallback(printer)
        self._manager.on_failure(self._notifications)

    def run(self) -> None:
        manager = self._manager
        self._printer.emit("ready")
        while True:
            seen_count = self._notifications.count
            manager.start_quorum()
            size = manager.num_participants()
            self._regroup = False  # a command that arrived during the wait was for the previous quorum
            self._printer.emit("in_quorum", size=size, listeners=manager.listening_pids())
            if self._spin:
                while self._notifications.count == seen_count and not self._regroup:
                    pass
            else:
                manager.allreduce([]).wait()
            manager.should_commit()

    def read_commands(self) -> None:
        """Run the commands on stdin."""
        for line in sys.stdin:
            if line.strip() == "regroup":
                self._regroup = True
                self._group.complete()
            elif line.strip() == "leave":
                self._printer.emit("leaving", at=time.monotonic())
                self._manager.shutdown(finished=False)  # otherwise the lighthouse records the job as finished


def fork(count: int) -> None:
    """Fork idle children, as a DataLoader forks its workers."""
    for _ in range(count):
        if not os.fork():
            signal.pause()


@click.command()
@click.option("--memory-mib", default=0, help="Private memory to touch.")
@click.option("--children", default=0, help="Idle children to fork, the first before joining.")
@click.option("--spin", is_flag=True, help="Spin in Python instead of blocking in a collective.")
def main(memory_mib: int, children: int, spin: bool) -> None:
    """Run as a member until killed."""
    if children:
        os.setpgid(0, 0)  # lets the benchmark kill the children as a process group
        fork(1)
    ballast = bytearray(memory_mib * MEBIBYTE)
    for offset in range(0, len(ballast), TOUCH_BYTES):
        ballast[offset] = 1
    printer = EventPrinter()
    printer.emit("joining")
    member = Member(printer, spin)
    fork(children - 1)
    threading.Thread(target=member.read_commands, daemon=True).start()
    member.run()


if __name__ == "__main__":
    main()
