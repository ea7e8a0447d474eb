"""The NCCL backend of ProcGuard's process group. It is tested against an emulator, never on a GPU.

Each quorum gets its own communicator. Any NCCL call can hang on a dead peer, so all calls run on background
threads that can be abandoned.

``allreduce`` hands the launch to ``_launcher``, which is a thread here. The ``CompletionWatcher`` then polls
the operation, and calls ``on_complete`` with its error or None. The CUDA event ``ready`` follows the
computation of the inputs, and ``done`` follows the all-reduce. A payload's ``flats`` are its flattened
tensors. ``waiting`` marks time as spent waiting for peers, and ``interpreter_exit.delay`` keeps Python from
shutting down during a call.

The process group in ``group`` creates the backend and calls ``connect``, on a background thread of its own.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import QuorumConfig
from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.backends import timeout_error
from procguard.adapters.torch.groups.communicators import new_communicator
from procguard.adapters.torch.groups.completion import (
    CompletionWatcher,
    OnComplete,
    Operation,
    Waiting,
    interpreter_exit,
    poll_until,
)
from procguard.adapters.torch.groups.payload import Payload
from procguard.adapters.torch.groups.quorum import WaitHandles
from procguard.errors import CollectiveAborted
from procguard.system.cuda.threads import on_device, private_stream
from procguard.system.threads import JobThread

LAUNCH_GRACE_S = 2.0
"""How long an abort waits for a launch, which takes longer only if a peer fails while NCCL is connecting."""

_idle_launchers: list[JobThread] = []
"""Reused, because in PyTorch 2.6 a ``Work`` corrupts memory if it outlives the thread that created it."""
_find_dec_pending_event_queries = cache(internals.find_dec_pending_event_queries)
_log = logging.getLogger(__name__)


class NcclBackend:
    """One nonblocking NCCL communicator. ``barrier`` waits for all ranks, and raises if the quorum aborts."""

    def __init__(
        self,
        store: dist.Store,
        config: QuorumConfig,
        timeout_s: float,
        device: torch.device,
        barrier: Callable[[], object],
        waiting: Waiting,
    ) -> None:
        self._config = config
        self._timeout_s = timeout_s
        self._device = device
        self._barrier = barrier
        self._waiting = waiting
        with on_device(device):
            self._communicator = new_communicator(store, config, timeout_s, device)
            try:
                self._launcher = _idle_launchers.pop()
            except IndexError:
                self._launcher = JobThread("procguard-nccl-launch")
            # Each live communicator has its own, so that a hung one blocks no other.
            self._completion_stream = private_stream(device.index, f"completions {id(self._launcher)}")
            # Completion callbacks need their own stream, or they would queue behind collectives.
            self._result_stream = private_stream(device.index, "results")
        self._closed: Future[Any] = Future()
        self._communicator_lock = threading.Lock()
        """Serializes collective launches, status polls and the abort, which race in PyTorch:

        - Polling during a launch caches the status "in progress", which hides all later errors.
        - Polling during an abort blocks while holding the GIL.
        - Aborting during a launch leaves the launching thread polling a null communicator.
        """
        self._seen_collective_kinds: set[Hashable] = set()
        self._inputs_ready_event = torch.cuda.Event()
        self._watcher = CompletionWatcher("procguard-nccl", waiting=waiting, device=device)

    def connect(self) -> None:
        try:
            with on_device(self._device):
                self._communicator.connect()
        finally:
            if self._closed.done():  # close() may have run before there was a communicator to abort
                self._abort()

    def allreduce(self, payload: Payload, on_complete: OnComplete) -> WaitHandles:
        """Start an all-reduce, and return once its kernels are queued.

        NCCL connects to peers lazily, on the first use of each algorithm, and cannot be aborted cleanly while
        it connects. So a barrier precedes any collective that might select a new algorithm: one with a new
        combination of dtype, reduce op and size (rounded to a power of two).
        """
        stream = torch.cuda.current_stream(self._device)
        done = torch.cuda.Event()
        ready = stream.record_event()
        self._inputs_ready_event = ready
        kinds = {(flat.dtype, payload.op, flat.nbytes.bit_length()) for flat in payload.flats}
        is_new = not kinds <= self._seen_collective_kinds
        self._seen_collective_kinds |= kinds
        with self._waiting() if is_new else nullcontext():
            if is_new:
                self._barrier()
            launched = self._launcher.submit(partial(self._launch, payload, on_complete, stream, ready, done))
            wait([launched, self._closed], self._timeout_s, FIRST_COMPLETED)
        if not launched.done():
            raise timeout_error(self._config, self._timeout_s)
        launched.result()
        return WaitHandles(
            stream_wait=lambda: torch.cuda.current_stream(self._device).wait_event(done),
            is_computing=lambda: not self._inputs_ready_event.query(),
        )

    def close(self) -> None:
        self._closed.set_result(None)
        threading.Thread(target=self._abort, name="procguard-nccl-abort", daemon=True).start()
        self._watcher.close(self._release_launcher)

    def _release_launcher(self) -> None:
        """Offer the thread for reuse from its own queue, so that a thread that hangs is never reused."""
        self._launcher.call(partial(_idle_launchers.append, self._launcher))

    def _abort(self) -> None:
        with interpreter_exit.delay(), on_device(self._device):
            if self._communicator_lock.acquire(timeout=LAUNCH_GRACE_S):
                # This only waits for a running launch or poll. The closed backend starts no new one.
                self._communicator_lock.release()
            try:
                self._communicator.abort()
            except RuntimeError as error:
                _log.warning("Aborting the NCCL communicator of %s failed: %s", self._config, error)

    def _launch(
        self,
        payload: Payload,
        on_complete: OnComplete,
        stream: torch.cuda.Stream,
        ready: torch.cuda.Event,
        done: torch.cuda.Event,
    ) -> None:
        """Queue the kernels on the caller's ``stream``, and watch them. Runs on the launching thread."""
        with interpreter_exit.delay(), self._watcher.launching(), on_device(self._device):
            works = []
            with self._communicator_lock, torch.cuda.stream(stream):
                self._check_open()
                for flat in payload.flats:
                    works.append(self._communicator.allreduce(flat, payload.op))
                    # In PyTorch 2.6, CUDA graph capture blocks until the count of pending collectives is
                    # zero. Decrementing it is normally the watchdog's job.
                    if (decrement := _find_dec_pending_event_queries()) is not None:
                        decrement()
            with torch.cuda.stream(self._completion_stream):
                for work in works:
                    work.get_future().wait()  # blocks the stream only; work.wait() would block this thread
                done.record()
            deadline = time.monotonic() + self._timeout_s

            def has_ended() -> bool:
                return done.query() or self._has_completed(works) or time.monotonic() > deadline

            problem = partial(self._get_error, works)
            deliver = partial(self._deliver, on_complete)
            is_free = partial(_kernels_finished, payload.flats, done)
            poll = partial(poll_until, has_ended)
            self._watcher.add(Operation(has_ended, problem, deliver, is_free, poll, ready.query))

    def _check_open(self) -> None:
        if self._closed.done():
            raise CollectiveAborted(f"{self._config} was aborted", self._config.quorum_id)

    def _has_completed(self, works: Sequence[dist.Work]) -> bool:
        """Return whether all ``works`` have finished or failed. Returns False if the lock is busy."""
        if not self._communicator_lock.acquire(blocking=False):
            return False
        try:
            return not self._closed.done() and all(work.is_completed() for work in works)
        finally:
            self._communicator_lock.release()

    def _get_error(self, works: Sequence[dist.Work]) -> Exception | None:
        with self._communicator_lock, torch.cuda.stream(self._completion_stream):
            self._check_open()
            for work in works:
                if not work.is_completed():
                    return timeout_error(self._config, self._timeout_s)
                self._communicator.finish(work)
        return None

    def _deliver(self, on_complete: OnComplete, problem: Exception | None) -> None:
        """Run ``on_complete`` on a side stream, because a later collective may block the training stream."""
        with torch.cuda.stream(self._result_stream):
            on_complete(problem)


def _kernels_finished(flats: Sequence[torch.Tensor], event: torch.cuda.Event) -> bool:
    """Return whether the kernels have finished. ``flats`` is passed only to keep their buffers alive."""
    return bool(event.query())
