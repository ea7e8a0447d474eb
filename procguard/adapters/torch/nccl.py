"""The NCCL backend. It has been checked against upstream source and a stand-in, but not on a GPU.

Any call into NCCL can block on a dead peer, so each runs on a thread that can be abandoned: one connects, one
launches collectives, one delivers results, and one aborts.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import Place
from procguard.adapters.torch.backends import allreduce_options, timeout_error
from procguard.adapters.torch.completion import CompletionWatcher, Ended, Operation, interpreter_exit, polled
from procguard.adapters.torch.payload import Payload
from procguard.adapters.torch.quorum import Begun
from procguard.system.threads import JobThread

TORCH_TIMEOUT = timedelta(days=365)
"""ProcGuard enforces timeouts itself, by ending the quorum."""
WITHOUT_WATCHDOG = {
    "TORCH_NCCL_BLOCKING_WAIT": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_CUDA_EVENT_CACHE": "1",  # the flight recorder points to events until a watchdog retires them
}
"""In blocking-wait mode torch starts no watchdog for a group. Disabling error handling is not enough: after a
network error the watchdog sets a process-wide flag, and the default group's monitor kills the process."""

_environment_lock = threading.Lock()
_log = logging.getLogger(__name__)


class NcclBackend:
    """One nonblocking NCCL communicator."""

    def __init__(self, store: dist.Store, place: Place, timeout_s: float, device: torch.device) -> None:
        # torch waits for initialization under a lock that abort needs, by default for 30 minutes.
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout_s)))
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = TORCH_TIMEOUT
        options.config.blocking = False
        self._place = place
        self._timeout_s = timeout_s
        self._device = device
        with torch.cuda.device(device), _environment(WITHOUT_WATCHDOG):
            self._nccl = dist.ProcessGroupNCCL(store, place.rank, place.world_size, options)
            self._completions = torch.cuda.Stream(device)
            self._results = torch.cuda.Stream(device, priority=-1)  # from another pool than NCCL's streams
        self._closed: Future[Any] = Future()
        self._launcher = JobThread("procguard-nccl-launch")
        self._watcher = CompletionWatcher("procguard-nccl", partial(torch.cuda.set_device, device))

    def connect(self) -> None:
        try:
            with torch.cuda.device(self._device):
                self._nccl.eager_connect_single_device(self._device)
        finally:
            if self._closed.done():  # the first abort may have come before the communicator existed
                self._abort()

    def allreduce(self, payload: Payload, ended: Ended) -> Begun:
        """Return once the kernels are queued. The first call also waits for NCCL to connect to the peers."""
        stream, event = torch.cuda.current_stream(self._device), torch.cuda.Event()
        launched = self._launcher.submit(partial(self._launch, payload, ended, stream, event))
        wait([launched, self._closed], self._timeout_s, FIRST_COMPLETED)
        if not launched.done():
            raise timeout_error(self._place, self._timeout_s)  # ignored if the quorum has already ended
        launched.result()
        return Begun(order=partial(_wait_in_stream, event, self._device))

    def close(self) -> None:
        self._closed.set_result(None)
        threading.Thread(target=self._abort, name="procguard-nccl-abort", daemon=True).start()
        self._watcher.close(self._stop_launcher)

    def _stop_launcher(self) -> None:
        self._launcher.close(0)

    def _abort(self) -> None:
        with interpreter_exit.hold_off():
            torch.cuda.set_device(self._device)
            try:
                self._nccl.abort()
            except RuntimeError as error:
                _log.warning("Aborting the NCCL communicator of %s failed: %s", self._place, error)

    def _launch(
        self, payload: Payload, ended: Ended, stream: torch.cuda.Stream, event: torch.cuda.Event
    ) -> None:
        with interpreter_exit.hold_off(), self._watcher.launching():
            torch.cuda.set_device(self._device)
            with torch.cuda.stream(stream):
                works = [
                    self._nccl.allreduce([flat], allreduce_options(payload.op)) for flat in payload.flats
                ]
            with torch.cuda.stream(self._completions):
                for work in works:
                    work.get_future().wait()  # blocks the stream only; work.wait() would block this thread
                event.record()
            deadline = time.monotonic() + self._timeout_s

            def has_ended() -> bool:
                # is_completed polls the communicator, and is also true after an asynchronous error.
                return all(work.is_completed() for work in works) or time.monotonic() > deadline

            problem, deliver = partial(self._problem, works), partial(self._deliver, ended)
            is_free = partial(_has_run, payload.flats, event)
            self._watcher.add(Operation(has_ended, problem, deliver, is_free, partial(polled, has_ended)))

    def _problem(self, works: Sequence[dist.Work]) -> Exception | None:
        with torch.cuda.stream(self._completions):
            for work in works:
                if not work.is_completed():
                    return timeout_error(self._place, self._timeout_s)
                work.wait()  # raises NCCL's error, if there is one
        return None

    def _deliver(self, ended: Ended, problem: Exception | None) -> None:
        """Copy and divide on a separate stream: the training stream may be waiting for a later collective."""
        with torch.cuda.stream(self._results):
            ended(problem)


@contextmanager
def _environment(values: dict[str, str]) -> Iterator[None]:
    """torch reads these settings when it constructs a group, so the user's own groups keep theirs."""
    with _environment_lock:
        before = {name: os.environ.get(name) for name in values}
        os.environ.update(values)
        try:
            yield
        finally:
            for name, value in before.items():
                if value is None:
                    del os.environ[name]
                else:
                    os.environ[name] = value


def _wait_in_stream(event: torch.cuda.Event, device: torch.device) -> None:
    torch.cuda.current_stream(device).wait_event(event)


def _has_run(flats: Sequence[torch.Tensor], event: torch.cuda.Event) -> bool:
    """Return whether the kernels have finished. The ``flats`` argument keeps their tensors alive."""
    return bool(event.query())
