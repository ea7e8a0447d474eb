"""One configured quorum of a torch process group: who owns each collective, and what ended it.

The rule is the one of ``io_thread``: whoever takes a task out of its quorum, under the quorum's lock,
settles its future. That is either the backend that finished it, or the one who ends the quorum (abort,
timeout, a dead peer, the next configure). Only the winner touches the caller's tensors, so what a backend
does with an operation that was given up, and when, is nobody's concern.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from procguard.adapters.collective.fenced_group import GroupQuorum, Place, Task
from procguard.adapters.torch.completion import Ended
from procguard.adapters.torch.payload import Payload
from procguard.errors import CollectiveError, DeviceConflict, without_frames

StreamWait = Callable[[], None]
"""Has the CUDA stream that is current wait for an operation, and not the host."""


class Begun(NamedTuple):
    """What can be done about an operation that is under way; None: nothing."""

    order: StreamWait | None = None
    hurry: Callable[[], None] | None = None
    """Waits for its end for a moment, on the thread that needs the result."""
    is_computing: Callable[[], bool] | None = None
    """Whether this rank's own device has yet to produce the operands of a collective."""


class Backend(Protocol):
    """The connections of one quorum."""

    def connect(self) -> None:
        """Finish connecting. Blocks; ``close`` may be called meanwhile."""
        ...

    def allreduce(self, payload: Payload, ended: Ended) -> Begun:
        """Begin to reduce the payload's flat tensors in place; say how that ended, on another thread."""
        ...

    def close(self) -> None:
        """End what is in flight, if that is possible, without waiting for it."""
        ...


class TorchQuorum(GroupQuorum):
    """A quorum whose tasks run on a PyTorch backend."""

    def __init__(self, place: Place, timeout_s: float, on_end: Callable[[], None] = lambda: None) -> None:
        super().__init__(place, timeout_s, on_end)
        self._launching = threading.Lock()
        """Orders calls into the backend. These can block, so ``end`` never takes this lock."""
        self._backend: Backend | None = None

    def adopt(self, backend: Backend) -> None:
        """Attach a connected backend and complete the configuration."""
        self.attach(backend)
        self.finish(self.forming)

    def attach(self, backend: Backend) -> None:
        """Use these connections from now on, unless the quorum is over."""
        with self._lock:
            is_wanted = self.error is None
            if is_wanted:
                self._backend = backend
        if not is_wanted:
            backend.close()

    def submit(self, task: Task) -> Begun:
        """Start a collective. Its future fails immediately if the quorum has ended."""
        self.register(task)
        return self.launch(task)

    def launch(self, task: Task) -> Begun:
        """Pass a registered collective to the backend. A quorum of one replica has none."""
        problem: Exception | None = None
        with self._launching:
            with self._lock:
                if task not in self._tasks:
                    return Begun()
                backend, payload = self._backend, task.payload
            if backend is not None:
                try:
                    return backend.allreduce(payload, partial(self._ended, task))
                except Exception as refused:  # noqa: BLE001  # torch's error fails the task
                    problem = without_frames(refused)
        self._ended(task, problem)
        return Begun()

    def _ended(self, task: Task, problem: Exception | None) -> None:
        """The backend has finished with a task. If it failed so did the quorum: this rank is out of step."""
        if problem is None:
            self.finish(task)
        elif isinstance(problem, CollectiveError):
            self.end(problem)
        else:
            self.end(backend_error(f"allreduce of {self.place} failed", problem, self.place))

    def finish(self, task: Task) -> None:
        """Give the result to the caller, unless the task has been failed meanwhile."""
        if not self.claim(task):
            return
        payload, task.payload = task.payload, None  # who knows the task for a while yet need not hold it
        try:
            task.future.set_result(None if payload is None else payload.deliver())
        except Exception as problem:  # noqa: BLE001  # the caller's tensors cannot be written; it hears of it
            failure = CollectiveError(f"cannot write the result: {problem}", self.place.quorum_id)
            task.future.set_exception(failure)
            self.end(failure)

    def _fail(self, tasks: Sequence[Task], error: CollectiveError) -> None:
        with self._lock:
            backend, self._backend = self._backend, None
        for task in tasks:
            task.payload = None  # the backend may know the task for a while yet; the gradients are free
        super()._fail(tasks, error)
        if backend is not None:
            backend.close()


def backend_error(what: str, error: BaseException, place: Place) -> CollectiveError:
    """Convert an error of Gloo or NCCL."""
    text = f"{what}: {first_line(error)}"
    if "Duplicate GPU" in text:
        fix = "give each replica its own GPUs with CUDA_VISIBLE_DEVICES, or pass pg=ProcessGroupGloo()"
        return DeviceConflict(f"{text}; {fix}", place.quorum_id)
    return CollectiveError(text, place.quorum_id)


def first_line(error: BaseException) -> str:
    """What went wrong, without torch's stack, the paths of its sources, and its advice."""
    text = (str(error).strip().splitlines() or [type(error).__name__])[0].partition(" This is typically ")[0]
    if reason := str(error).partition("Last error:")[2].strip():  # NCCL's own explanation
        text += f": {reason.splitlines()[0]}"
    return re.sub(r"^\[[^\]]*\.(cpp|cc|h|hpp):[0-9]+\] *", "", text)
