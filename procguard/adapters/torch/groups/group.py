"""``ProcessGroupGloo`` and ``ProcessGroupNCCL``: abortable process groups for all-reducing PyTorch tensors.

Any thread may call ``abort``, which immediately unblocks ``configure`` and ``TorchWork.wait``. An aborted
all-reduce never writes to the caller's tensors, unless it was started with ``in_place=True``.

Here, a *rank* is a replica's index in the quorum. The base class, ``FencedGroup``, switches between quorums
and implements ``abort``. Each quorum has its own backend and pending tasks, in a ``TorchQuorum``.
"""

from __future__ import annotations

import threading
import time
import weakref
import zlib
from abc import abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import (
    FencedGroup,
    GroupWork,
    QuorumConfig,
    Task,
    check_configure_args,
    positive_seconds,
)
from procguard.adapters.collective.group import RingProcessGroup
from procguard.adapters.collective.links import split_handle
from procguard.adapters.collective.ring import Announcement, InPlace
from procguard.adapters.torch.groups.backends import GlooBackend, check_gloo_interfaces, has_own_route
from procguard.adapters.torch.groups.completion import Waiting, interpreter_exit, poll_until
from procguard.adapters.torch.groups.futures import torch_future
from procguard.adapters.torch.groups.nccl import NcclBackend
from procguard.adapters.torch.groups.payload import Payload, new_pool
from procguard.adapters.torch.groups.quorum import Backend, TorchQuorum, WaitHandles, backend_error
from procguard.adapters.torch.groups.store import await_ranks, missing_ranks, sync_stores
from procguard.containment.error_log import record_failed_step
from procguard.errors import CollectiveError, CollectiveTimeout, UsageError

ABORT_GRACE_S = 0.3
"""A connection error fails the step, so it waits this long for a failure notification that would save it."""
RING_DTYPES = frozenset({torch.float32, torch.float64, torch.int32, torch.int64})


class TorchWork(GroupWork[TorchQuorum]):
    """The handle of a pending all-reduce, which can also wait on a CUDA stream."""

    def __init__(
        self, group: FencedGroup[TorchQuorum], quorum: TorchQuorum, future: Future[Any], waits: WaitHandles
    ) -> None:
        super().__init__(group, quorum, future)
        self._stream_wait, self._wait_briefly, self._is_computing = waits

    def wait_for_device(self, limit: timedelta) -> timedelta:
        """Wait until this rank's GPU has produced the operands, and return what is left of ``limit``."""
        is_computing = self._is_computing
        began = time.monotonic()
        if is_computing is None:
            return limit
        poll_until(lambda: self._future.done() or not is_computing(), limit.total_seconds())
        return max(timedelta(0), limit - timedelta(seconds=time.monotonic() - began))

    def wait(self, timeout: timedelta | None = None) -> bool:
        wait_briefly = self._wait_briefly
        self._wait_briefly = None
        if wait_briefly is not None and timeout != timedelta(0) and not self._future.done():
            wait_briefly()  # avoids a thread handoff if the collective ends within a few milliseconds
        return super().wait(timeout)

    def synchronize(self) -> bool:
        """Make the current CUDA stream wait without blocking the host. Returns False if it cannot."""
        if self._stream_wait is not None:
            self._stream_wait()
        return self._stream_wait is not None


class TorchProcessGroup(FencedGroup[TorchQuorum]):
    """The base class of the Gloo and NCCL process groups.

    ``timeout`` limits each collective, and defaults to the timeout passed to ``configure``. ``host`` is the
    address at which peers reach this machine. Each ``configure`` call needs a higher quorum ID than the last.
    A forked child process cannot use the group.

    The ranks are also connected in a TCP ring (a ``RingProcessGroup``), which bootstraps Gloo or NCCL and
    detects mismatched collectives. For each all-reduce, a rank sends its neighbor an *announcement*: the
    step, the reduce op, and a checksum of the tensors' dtypes and sizes.

    On CPUs, the ring carries a step's 32-bit and 64-bit tensors itself, instead of the announcement. That
    spares a round trip and the handoffs to Gloo's threads, and an abort stops it. The exception is a quorum
    in which a rank has given Gloo its own interface or transport.
    """

    compares_checksums = True
    _stages_cuda = False
    """Whether CUDA tensors are accepted and reduced as copies in host memory."""

    def __init__(self, timeout: timedelta | None = None, host: str | None = None) -> None:
        super().__init__(timeout, host)
        self._pool = new_pool()
        self._ring = RingProcessGroup(host=host)
        self._at_exit = partial(_shut_down, weakref.ref(self))
        interpreter_exit.register(self._at_exit)

    @abstractmethod
    def _backend(self, store: dist.Store, config: QuorumConfig, timeout_s: float) -> Backend:
        """Create the backend after all ranks have joined the quorum's ring. May block."""

    def handle(self) -> str:
        """Return the ``host:port`` (``[host]:port`` for IPv6) that peers pass to ``configure``."""
        return self._ring.handle()

    def advertise(self, host: str) -> None:
        self._ring.advertise(host)
        super().advertise(host)

    def authenticate(self, secret: bytes) -> None:
        """Require peers to prove that they know ``secret`` in the next ``configure``."""
        self._ring.authenticate(secret)

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        """Connect to the members of a new quorum, aborting the previous one.

        Raises:
            CollectiveAborted: this quorum was aborted or replaced.
            CollectiveTimeout: a peer did not connect within ``timeout``.
            CollectiveError: a peer is unreachable.
        """
        check_configure_args(handles, rank, quorum_id, split_handle)
        config = QuorumConfig(quorum_id, rank, tuple(handles))
        timeout_s = positive_seconds(timeout)
        quorum = self._switch_quorum(config, timeout_s)
        if config.world_size == 1:
            quorum.finish(quorum.connect_task)
        else:
            self._connect_in_background(quorum, partial(self._rendezvous, quorum, timeout))
        try:
            self._await(quorum.connect_task.future, quorum, "configure", timeout_s)
        except CollectiveTimeout as error:
            ranks = missing_ranks(config)
            absent = ", ".join(f"replica rank {rank} ({handles[rank]})" for rank in ranks)
            text = f"{error}: waiting for {absent or 'torch to connect the ranks'}"
            raise CollectiveTimeout(text, quorum_id, ranks) from None

    def allreduce(
        self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False, step: int | None = None
    ) -> TorchWork:
        """Start reducing ``buffers`` elementwise with ``op`` (sum, avg, max or min).

        All ranks must make the same calls in the same order, which is verified if they pass ``step``. Sums
        use the tensors' dtype, and ``avg`` rounds integers down. Unsupported operands raise ``UsageError``;
        other errors surface in the returned work.

        By default, the operation reduces a copy and writes the tensors only on success. ``in_place`` avoids
        that copy, but a failed operation may then keep writing to the tensors.
        """
        self._check_not_forked()
        quorum = self._quorum
        if quorum is None or not quorum.connect_task.future.done():
            raise UsageError("allreduce before configure(); configure the process group first")
        payload = Payload(
            buffers, op, self.device_type, quorum.config.world_size, self._pool, in_place, self._stages_cuda
        )
        task = Task(payload)
        is_in_place = payload.is_in_place
        if step is None or quorum.config.world_size == 1:
            waits = quorum.submit(task)
        else:
            waits = self._submit_checked(quorum, task, _announcement(payload, op, step))
        # Waiting on the CUDA stream is not enough if the result must still be copied back or divided.
        return TorchWork(
            self, quorum, task.future, waits if is_in_place else waits._replace(stream_wait=None)
        )

    def confirm(self, step: int) -> GroupWork[Any]:
        """Start a barrier that succeeds only if all ranks completed the same collectives in ``step``."""
        return self._confirm_and_sum(step, None, None)

    def _confirm_and_sum(self, step: int, totals: Any, may_block: timedelta | None) -> GroupWork[Any]:
        # ``InPlace`` is an all-reduce on the ring itself, here without a checksum of the shapes (0).
        # ``TrainingManager`` passes ``totals`` to have them summed without another collective.
        barrier = InPlace(step, "sum", 0, [np.empty(0) if totals is None else totals])
        # ``may_block`` is how long this call may wait for the peers, if a wait would follow anyway.
        return self._ring.announce(barrier, None, None, may_block)

    def compare_checksums(self, checksum: int, step: int, timeout: timedelta) -> bool:
        """See ``ProcessGroup.compare_checksums``. It runs on the ring, so it launches no kernel."""
        return self._ring.compare_checksums(checksum, step, timeout)

    def foreign_future(self, future: Future[Any], value: Any) -> torch.futures.Future[Any]:
        return torch_future(future, value)

    def _submit_checked(self, quorum: TorchQuorum, task: Task, announcement: Announcement) -> WaitHandles:
        """Launch ``task`` once the previous rank in the ring has announced a matching collective.

        Checking one neighbor is enough, because the all-reduce cannot complete until every rank launches it.
        The check must precede the launch, because Gloo terminates the process if tensor sizes differ.
        """
        flats = task.payload.flats
        step, op, digest, _ = announcement
        # Register the task before it is launched, so that an abort fails it too.
        quorum.register(task)
        if quorum.may_use_ring and flats and RING_DTYPES.issuperset([flat.dtype for flat in flats]):
            on_ring = InPlace(step, op, digest, [flat.numpy() for flat in flats])
            self._announce(quorum, on_ring, partial(quorum.finish, task))
        else:
            self._announce(quorum, announcement, partial(quorum.launch, task))
        return WaitHandles()

    def _announce(
        self, quorum: TorchQuorum, announcement: Announcement | InPlace, then: Callable[[], object]
    ) -> Future[Any] | None:
        """Start a ring operation. Call ``then`` if it succeeds, and end the quorum if it fails."""

        def checked(future: Future[Any]) -> None:
            error = future.exception()
            if isinstance(error, CollectiveError):
                quorum.end(error)
            else:
                with interpreter_exit.delay():
                    then()

        if quorum.error is not None:
            return None
        return self._ring.announce(announcement, quorum.config.quorum_id, checked).get_future()

    def _new_quorum(self, config: QuorumConfig, timeout_s: float) -> TorchQuorum:
        # Abort the ring when the quorum ends, so that peers find out. Gloo and NCCL do not notify peers.
        return TorchQuorum(config, timeout_s, partial(self._ring.abort, config.quorum_id))

    def _close(self) -> None:
        self._ring.shutdown()
        interpreter_exit.unregister(self._at_exit)

    def _rendezvous(self, quorum: TorchQuorum, timeout: timedelta) -> None:
        """Wait for all ranks, then connect the backend. Ranks exchange ``Store`` entries over the ring."""
        config = quorum.config
        store = dist.HashStore()
        # The ring's timeout is the longest, so that the user sees one of the other timeout errors.
        limit = 2 * max(timeout, timedelta(seconds=quorum.timeout_s))
        # If any rank has given Gloo its own interface or transport, the tensors must take that route.
        any_has_own_route = await_ranks(self._ring, config, limit, has_own_route(self._host))
        quorum.may_use_ring = not any_has_own_route
        store.set_timeout(timeout)
        connected = threading.Event()

        def connect() -> None:
            backend = self._backend(store, config, quorum.timeout_s)
            quorum.attach(backend)
            backend.connect()
            connected.set()

        self._connect_in_background(quorum, connect)
        sync_stores(self._ring, config, store, connected.is_set)
        # Allow collectives only now, so that their announcements do not interleave with store entries.
        quorum.finish(quorum.connect_task)

    def _connect_in_background(self, quorum: TorchQuorum, connect: Callable[[], None]) -> None:
        """Run ``connect`` on a daemon thread, so that an abort does not have to wait for it."""

        def run() -> None:
            with interpreter_exit.delay():
                try:
                    connect()
                except Exception as error:  # noqa: BLE001 # configure() re-raises the error
                    record_failed_step(error)
                    if wait([quorum.connect_task.future], ABORT_GRACE_S).done:
                        return  # the quorum has already connected or been aborted
                    if not isinstance(error, CollectiveError):
                        error = backend_error(
                            f"the ranks of {quorum.config} cannot connect", error, quorum.config
                        )
                    quorum.end(error)

        threading.Thread(target=run, name="procguard-torch-configure", daemon=True).start()


class ProcessGroupGloo(TorchProcessGroup):
    """Abortable all-reduce with Gloo. CUDA tensors are copied through host memory.

    Args:
        timeout: for each collective. Default: the Manager's ``timeout``.
        host: the address at which peers reach this rank. If ``GLOO_SOCKET_IFNAME`` is set, Gloo sends the
            tensors over the interfaces that it names instead.
    """

    _stages_cuda = True

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        # If Gloo rejected a bad ``GLOO_SOCKET_IFNAME`` later, the step would just fail and be retried.
        check_gloo_interfaces()
        super().configure(handles, rank, quorum_id, timeout)

    def _backend(self, store: dist.Store, config: QuorumConfig, timeout_s: float) -> Backend:
        return GlooBackend(store, config, timeout_s, self._host)


class ProcessGroupNCCL(TorchProcessGroup):
    """Abortable all-reduce with NCCL on the current CUDA device. Tested against an emulator, never on a GPU.

    Args:
        timeout: for each collective. Default: the Manager's ``timeout``.
        host: the address at which peers reach this rank. NCCL chooses its own network interfaces.

    Raises:
        UsageError: there is no CUDA device, or PyTorch lacks NCCL or cannot abort it.
    """

    device_type = "cuda"
    # Run the ``confirm`` barrier before committing a step. An aborted NCCL kernel can look successful to its
    # peers even though it skipped some data.
    confirms_steps = True

    def __init__(self, timeout: timedelta | None = None, host: str | None = None) -> None:
        if not dist.is_nccl_available() or not torch.cuda.is_available():
            raise UsageError(
                f"ProcessGroupNCCL needs a PyTorch built with NCCL and a CUDA device, and PyTorch "
                f"{torch.__version__} here lacks one; use ProcessGroupGloo on CPUs"
            )
        if not hasattr(dist.ProcessGroupNCCL, "abort"):
            raise UsageError(
                f"PyTorch {torch.__version__} cannot abort NCCL collectives; upgrade to 2.6 or later, "
                "or use ProcessGroupGloo"
            )
        super().__init__(timeout, host)
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._waiting: Waiting = nullcontext

    def track_waits(self, waiting: Waiting) -> None:
        self._waiting = waiting

    def _backend(self, store: dist.Store, config: QuorumConfig, timeout_s: float) -> Backend:
        barrier = partial(_barrier, self._ring, config, timedelta(seconds=timeout_s))
        return NcclBackend(store, config, timeout_s, self._device, barrier, self._waiting)

    def _submit_checked(self, quorum: TorchQuorum, task: Task, announcement: Announcement) -> WaitHandles:
        """Launch ``task`` immediately, without waiting for the neighbor's announcement.

        Launching from the caller's thread keeps the kernel order deterministic across NCCL communicators.
        The result does wait, because a mismatched kernel can finish first if the sizes are equal. If the
        announcements differ, the kernel is aborted and ``confirm`` fails.
        """
        return quorum.submit(task, self._announce(quorum, announcement, lambda: None))


def _barrier(ring: RingProcessGroup, config: QuorumConfig, timeout: timedelta) -> None:
    ring.allreduce([], quorum_id=config.quorum_id).wait(timeout)


def _announcement(payload: Payload, op: str, step: int) -> Announcement:
    operands = [(str(flat.dtype), flat.numel()) for flat in payload.flats]
    return Announcement(step, op, zlib.crc32(repr(operands).encode()), sum(size for _, size in operands))


def _shut_down(group: weakref.ref[TorchProcessGroup]) -> None:
    if (present := group()) is not None:
        present.shutdown()
