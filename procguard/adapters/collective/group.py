"""``RingProcessGroup``: all-reduce of NumPy arrays over TCP, for the demo, tests and CPU jobs.

The ring is rebuilt for each *quorum*, the set of replicas that currently train together. The design favors
abortability over speed: ``abort`` immediately unblocks ``configure`` and ``RingWork.wait``, and an aborted
``allreduce`` never writes to the caller's buffers.

The base class ``FencedGroup`` tracks the current quorum and implements ``abort``, and an ``IoThread`` runs
the sockets. The Gloo and NCCL groups (``torch.groups.group``) also use a ring, to ``announce`` their
collectives.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

from procguard.adapters.requirements import explain_missing

with explain_missing("procguard.adapters.collective", "numpy", numpy="numpy"):
    import numpy as np  # imported first, for a clear error if it is missing

from numpy.typing import NDArray

from procguard.adapters.collective.fenced_group import (
    FencedGroup,
    GroupWork,
    QuorumConfig,
    Task,
    check_configure_args,
    positive_seconds,
)
from procguard.adapters.collective.io_thread import IoThread, RingQuorum
from procguard.adapters.collective.links import RingConfig, prepare_socket, split_handle
from procguard.adapters.collective.ring import Announcement, InPlace, Payload, new_pool
from procguard.errors import CollectiveAborted, UsageError
from procguard.system.network.peer_ports import bind_address, listen

BACKLOG = 128
COMPARISON_DIGEST = 1  # distinguishes a comparison from an all-reduce of the same size
SHUTDOWN_TIMEOUT_S = 5.0  # the I/O thread exits within a millisecond unless it is in a DNS lookup

RingWork = GroupWork[RingQuorum]


class RingProcessGroup(FencedGroup[RingQuorum]):
    """Abortable all-reduce of NumPy arrays (float16/32/64, int32/64) over a TCP ring.

    Quorum IDs must increase, and each is configured once. A forked child cannot use the group.

    Args:
        timeout: the time limit for each collective. Default: the Manager's ``timeout``.
        host: the address at which peers reach this rank.
        port: the port to listen on. 0 selects a free one, within ``PROCGUARD_PORT_RANGE`` if that is set.
    """

    compares_checksums = True

    def __init__(self, timeout: timedelta | None = None, host: str | None = None, port: int = 0) -> None:
        super().__init__(timeout, host)
        self._pool = new_pool()
        self._secret = b""
        self._requested_port = port
        self._port = 0
        self._listen(bind_address(host))

    def _listen(self, address: str) -> None:
        listener = prepare_socket(listen(address, self._requested_port, BACKLOG, preferred=self._port))
        self._bound = address
        self._port = listener.getsockname()[1]
        self._io = IoThread(listener, lambda: self._quorum)

    def advertise(self, host: str) -> None:
        """Set the host at which peers reach this rank. If it is loopback, listen on that address only."""
        super().advertise(host)
        if bind_address(host) != self._bound and not (self._is_shut_down or self._in_forked_child()):
            if self._quorum is not None:
                self.abort(self._quorum.config.quorum_id)
            self._close()
            self._listen(bind_address(host))

    def authenticate(self, secret: bytes) -> None:
        """Require peers to prove that they know ``secret``, starting with the next ``configure``."""
        self._secret = secret

    def handle(self) -> str:
        """This rank's address, which peers pass to ``configure``: ``host:port`` (IPv6: ``[host]:port``)."""
        return f"[{self._host}]:{self._port}" if ":" in self._host else f"{self._host}:{self._port}"

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        """Abort the previous quorum, and connect to both ring neighbors in the new quorum.

        Raises:
            CollectiveAborted: this quorum was aborted or replaced.
            CollectiveTimeout: a neighbor did not respond within ``timeout``.
            CollectiveError: a neighbor rejected or closed the connection.
        """
        check_configure_args(handles, rank, quorum_id, split_handle)
        timeout_s = positive_seconds(timeout)
        quorum = self._switch_quorum(RingConfig(quorum_id, rank, tuple(handles), self._secret), timeout_s)
        self._io.wake()
        self._await(quorum.connect_task.future, quorum, "configure", timeout_s)

    def allreduce(
        self,
        buffers: Sequence[NDArray[Any]],
        op: str = "sum",
        *,
        in_place: bool = False,
        quorum_id: int | None = None,
        step: int | None = None,
    ) -> RingWork:
        """Start reducing ``buffers`` elementwise with ``op`` (sum, avg, max or min).

        All ranks must make the same calls, with the same ``step``, in the same order. They get bitwise
        identical results. Sums use the arrays' dtype, and ``avg`` rounds integers down. The result is written
        to ``buffers`` only if the collective succeeds. This backend ignores ``in_place``.

        Raises:
            UsageError: an operand is unsupported. Communication errors surface in the returned work.
            CollectiveAborted: ``quorum_id`` was given and is not the current quorum.
        """
        self._check_not_forked()
        return self._submit(Task(Payload(buffers, op, self._pool, step)), quorum_id)

    def confirm(self, step: int) -> RingWork:
        """See ``ProcessGroup.confirm``."""
        return self.announce(InPlace(step, "sum", 0, [np.empty(0)]), None, None)

    def compare_checksums(self, checksum: int, step: int, timeout: timedelta) -> bool:
        """See ``ProcessGroup.compare_checksums``."""
        own = np.array([checksum], np.uint64).view(np.int64)
        bounds = np.concatenate([own, ~own])  # the maximum of the complements gives the minimum
        self.announce(InPlace(step, "max", COMPARISON_DIGEST, [bounds]), None, None).wait(timeout)
        return bool(bounds[0] == ~bounds[1])

    def announce(
        self,
        announcement: Announcement | InPlace,
        quorum_id: int | None,
        checked: Callable[[Future[Any]], None] | None,
        may_block: timedelta | None = None,
    ) -> RingWork:
        """Check that this rank and its predecessor in the ring are about to run the same collective.

        The collective itself runs on another backend, such as NCCL, unless it is ``InPlace``.

        Args:
            announcement: describes the collective.
            checked: a callback that receives the result of the check as a completed future. For checks that
                pass, it runs on the I/O thread, in the order of the ``announce`` calls.
            may_block: how long this call may wait for the peers. Pass it if a wait follows immediately.
        """
        task = Task(announcement)
        if checked is not None:
            task.future.add_done_callback(checked)
        return self._submit(task, quorum_id, may_block)

    def _submit(self, task: Task, quorum_id: int | None, may_block: timedelta | None = None) -> RingWork:
        quorum = self._quorum
        if quorum is None:
            raise UsageError("allreduce before configure(); configure the process group first")
        if quorum_id not in (None, quorum.config.quorum_id):
            raise CollectiveAborted(f"{quorum.config} replaced the previous quorum", quorum_id)
        if may_block is None:
            quorum.submit(task)
        else:
            self._io.run_here(quorum, task, may_block.total_seconds())
        return RingWork(self, quorum, task.future)

    def _new_quorum(self, config: QuorumConfig, timeout_s: float) -> RingQuorum:
        assert isinstance(config, RingConfig)
        return RingQuorum(config, self._io, timeout_s)

    def _close(self) -> None:
        self._io.stop(SHUTDOWN_TIMEOUT_S)

    def _describe_wait(self) -> tuple[str, tuple[int, ...]]:
        return self._io.describe_wait()
