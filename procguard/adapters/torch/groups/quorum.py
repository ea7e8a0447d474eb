"""Runs the collectives of one quorum on a Gloo or NCCL backend.

A quorum *ends* on an abort, a timeout, a peer failure or a reconfiguration. One thread may complete a *task*
(a pending collective) while another ends the quorum. Only the one that claims the task may set its future and
write to the caller's tensors.

The base class ``GroupQuorum`` keeps the pending tasks and the ``error``. It has ``register``, ``claim`` and
``end``, which calls ``_fail``.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple, Protocol

from procguard.adapters.collective.fenced_group import GroupQuorum, QuorumConfig, Task
from procguard.adapters.torch.groups.completion import OnComplete
from procguard.adapters.torch.groups.payload import Payload
from procguard.containment.error_log import record_failed_step
from procguard.errors import CollectiveError, DeviceConflict, without_frames


class WaitHandles(NamedTuple):
    """Callbacks for waiting on a collective in flight. Those that a backend does not support are None."""

    stream_wait: Callable[[], None] | None = None
    """Makes the current CUDA stream wait for the collective, without blocking the host."""
    wait_briefly: Callable[[], None] | None = None
    """Blocks for a few milliseconds at most. Avoids a thread handoff if the collective finishes that soon."""
    is_computing: Callable[[], bool] | None = None
    """Returns whether the local GPU is still computing the collective's inputs."""


class Backend(Protocol):
    """A Gloo or NCCL communicator for one quorum."""

    def connect(self) -> None:
        """Finish connecting. Blocks; ``close`` may be called meanwhile."""

    def allreduce(self, payload: Payload, on_complete: OnComplete) -> WaitHandles:
        """Start reducing the payload's flat tensors in place. Another thread then calls ``on_complete``."""

    def close(self) -> None:
        """Abort the operations in flight if possible, without waiting for them."""


class TorchQuorum(GroupQuorum):
    """The backend and the pending collectives of one quorum."""

    def __init__(
        self, config: QuorumConfig, timeout_s: float, on_end: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__(config, timeout_s, on_end)
        self._launch_lock = threading.Lock()
        """Serializes backend calls. They can block, so ending the quorum must never take this lock."""
        self._backend: Backend | None = None
        self.may_use_ring = False
        """Whether ``group`` may send tensors over ProcGuard's TCP ring instead of the backend."""

    def attach(self, backend: Backend) -> None:
        """Use this backend from now on, or close it if the quorum has already ended."""
        with self._lock:
            if self.error is None:
                self._backend = backend
                return
        backend.close()

    def submit(self, task: Task, check: Future[Any] | None = None) -> WaitHandles:
        """Start a collective. Its future fails immediately if the quorum has ended.

        The result is delivered only after ``check`` has succeeded. With it, ``group`` verifies that a peer
        has announced the same collective. The check must fail if the quorum ends.
        """
        self.register(task)
        return self.launch(task, check)

    def launch(self, task: Task, check: Future[Any] | None = None) -> WaitHandles:
        """Start a task that has already been registered. With a single replica, it completes immediately."""
        problem: Exception | None = None
        with self._launch_lock:
            with self._lock:
                if task not in self._tasks:
                    return WaitHandles()
                backend = self._backend
                payload = task.payload
            if backend is not None:
                try:
                    return backend.allreduce(payload, partial(self._on_complete, task, check))
                except Exception as raised:  # noqa: BLE001 # reported through the task's future
                    record_failed_step(raised)
                    problem = without_frames(raised)
        self._on_complete(task, check, problem)
        return WaitHandles()

    def _on_complete(self, task: Task, check: Future[Any] | None, problem: BaseException | None) -> None:
        """Deliver the result of a collective that the backend has ended.

        A failure ends the quorum, because this rank is then out of sync.
        """
        if problem is None and check is not None:
            problem = check.exception()
        if problem is None:
            self.finish(task)
        elif isinstance(problem, CollectiveError):
            self.end(problem)
        else:
            self.end(backend_error(f"allreduce of {self.config} failed", problem, self.config))

    def finish(self, task: Task) -> None:
        """Deliver the result to the caller, unless the task has already failed."""
        if not self.claim(task):
            return
        # Free the payload even if the task is still referenced.
        payload = task.payload
        task.payload = None
        try:
            task.future.set_result(None if payload is None else payload.deliver())
        except Exception as problem:  # noqa: BLE001 # reported through the task's future
            failure = CollectiveError(f"cannot write the result: {problem}", self.config.quorum_id)
            task.future.set_exception(failure)
            self.end(failure)

    def _fail(self, tasks: Sequence[Task], error: CollectiveError) -> None:
        with self._lock:
            backend = self._backend
            self._backend = None
        for task in tasks:
            task.payload = None  # free the gradients even if the backend still references the task
        super()._fail(tasks, error)
        if backend is not None:
            backend.close()


def backend_error(what: str, error: BaseException, config: QuorumConfig) -> CollectiveError:
    text = f"{what}: {short_error_message(error)}"
    if "Duplicate GPU" in text or "using the same GPU" in text:  # the wording depends on NCCL's version
        fix = "give each replica its own GPUs with CUDA_VISIBLE_DEVICES, or pass pg=ProcessGroupGloo()"
        return DeviceConflict(f"{text}; {fix}", config.quorum_id)
    return CollectiveError(text, config.quorum_id)


def short_error_message(error: BaseException) -> str:
    """Return an error's message without PyTorch's stack trace, source paths and advice."""
    text = (str(error).strip().splitlines() or [type(error).__name__])[0].partition(" This is typically ")[0]
    if reason := re.search(r"Last [Ee]rror:\s*(\S.*)", str(error)):  # NCCL appends the root cause here
        text = f"{text.rstrip()}: {reason[1]}"
    return re.sub(r"^\[[^\]]*\.(cpp|cc|h|hpp):[0-9]+\] *", "", text)
