"""Lets ProcGuard abort a torchft process group as soon as a peer in its quorum fails.

The mechanism depends on the backend:

- NCCL: the group is aborted.
- torchft's "Baby" groups, which run the backend in a subprocess: the subprocess is killed.
- Gloo: ``abort()`` does not wake blocked threads. Callers therefore wait on a separate future (a ``Task``)
  for each collective or connection attempt, and an abort fails these futures. ``send``, ``recv`` and
  collectives on GPU tensors are not abortable, and block until they time out.

``rank_member`` calls ``abort`` on a failure notification. It also reads ``begun``, because a quorum is reused
only after a step with an all-reduce.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from procguard.adapters.collective.fenced_group import QuorumConfig, Task, without_traceback
from procguard.adapters.torch.groups.completion import release_when
from procguard.adapters.torch.groups.futures import ManagedFuture
from procguard.adapters.torch.groups.quorum import TorchQuorum
from procguard.errors import CollectiveAborted

_log = logging.getLogger(__name__)

T = TypeVar("T")

IN_PLACE = ("allreduce", "allreduce_coalesced", "broadcast")
"""Collectives that overwrite the tensors in their first argument with the result."""
INTO_OUTPUTS = (
    "allgather",
    "allgather_into_tensor_coalesced",
    "alltoall_base",
    "reduce_scatter",
    "reduce_scatter_tensor_coalesced",
)
"""Collectives that take separate output tensors as their first argument."""
WITHOUT_TENSORS = ("barrier",)
WRAPPER_DEPTH_MAX = 10

_configuring = threading.local()
"""Thread-local state. ``group`` is the ``AbortableGroup`` that this thread is reconfiguring, if any."""


class QuorumBroken(CollectiveAborted, RuntimeError):
    """A member of the quorum has failed, so this collective cannot complete."""


class AbortableGroup:
    """Patches a process group so that the collectives of a given quorum can be aborted.

    Args:
        gloo_class: torchft's ``ProcessGroupGloo``.

    Attributes:
        begun: the number of all-reduces started so far.
    """

    def __init__(self, pg: Any, gloo_class: Any) -> None:
        self._pg = pg
        self._innermost: Any = _innermost(pg)
        self._lock = threading.RLock()
        # A ``TorchQuorum`` serves here only to hold the pending tasks: ``end`` fails them all, and ``claim``
        # takes one to complete it. The ID -1 stands for no quorum.
        self._quorum = TorchQuorum(QuorumConfig(-1, 0, ()), 0.0)
        self._last_aborted_quorum_id = -1
        """Quorum IDs only increase, so every quorum up to this ID counts as aborted."""
        self._running: set[Task] = set()
        """The collectives that the current backend has not finished."""
        self.begun = 0
        # torchft 0.2.0 calls ``configure``. Later releases call ``reconfigure``, as PyTorch's groups have it.
        if hasattr(pg, "configure"):
            pg.configure = partial(self._configure, pg.configure)
        if hasattr(pg, "reconfigure"):
            pg.reconfigure = partial(self._reconfigure, pg.reconfigure)
        if isinstance(self._innermost, gloo_class):
            self._innermost._create_pg = partial(self.run_abortably, self._innermost._create_pg)
            for name in (*IN_PLACE, *INTO_OUTPUTS, *WITHOUT_TENSORS):
                setattr(pg, name, partial(self._run_collective, name, getattr(pg, name)))
        else:
            pg.errored = partial(self._errored, pg.errored)
        pg.allreduce = partial(self._allreduce, pg.allreduce)

    def abort(self, quorum_id: int) -> None:
        """Abort the current and future collectives of a quorum. Thread-safe."""
        with self._lock:
            self._last_aborted_quorum_id = max(self._last_aborted_quorum_id, quorum_id)
            quorum = self._quorum
            running = self._running
            if quorum.config.quorum_id != quorum_id:
                return
            held = [getattr(self._innermost, "_pg", None)]
        error = QuorumBroken(f"a member of {quorum.config} has failed", quorum_id)
        quorum.end(error)
        with self._lock:
            if self._quorum is quorum:
                # Abort only the inner group, because torchft's wrappers cannot be reused after an abort.
                _abort(self._innermost, error)
        # Destroying a Gloo backend blocks until its collectives end, so ``held`` keeps it alive until then.
        _start_thread("abandoned", release_when, lambda: not running, held)

    def run_abortably(self, call: Callable[..., T], *arguments: Any) -> T:
        """Run a call on another thread. If the quorum breaks, abandon it and raise ``QuorumBroken``."""
        quorum = self._quorum
        task = Task()
        quorum.register(task)
        if not task.future.done():
            _start_thread("connect", _complete_task, quorum, task, partial(call, *arguments))
        result: T = task.future.result()
        return result

    def _configure(self, original: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        call = partial(original, *arguments, **kwargs)
        # torchft's Manager passes the quorum ID after the store, the replica ID, the rank and the size.
        return self._connect(arguments[4], call) if len(arguments) > 4 else call()

    def _reconfigure(self, original: Callable[..., Any], opts: Any, *arguments: Any, **kwargs: Any) -> Any:
        # torchft passes the quorum ID as ``uuid``.
        return self._connect(opts.uuid, partial(original, opts, *arguments, **kwargs))

    def _connect(self, quorum_id: int, connect: Callable[[], T]) -> T:
        with self._lock:
            self._quorum = TorchQuorum(QuorumConfig(quorum_id, 0, ()), 0.0)
            self._running = set()
        self._raise_if_aborted(quorum_id)
        _configuring.group = self
        try:
            result = connect()
        finally:
            _configuring.group = None
        # Check again, because an abort during reconfiguration may have run before the new backend existed.
        self._raise_if_aborted(quorum_id)
        return result

    def _raise_if_aborted(self, quorum_id: int) -> None:
        if quorum_id <= self._last_aborted_quorum_id:
            self.abort(quorum_id)
        if self._quorum.error is not None:
            raise without_traceback(self._quorum.error)

    def _allreduce(self, original: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        self.begun += 1
        return original(*arguments, **kwargs)

    def _errored(self, original: Callable[[], Any]) -> Any:
        """Return the group's own error, or else the abort error.

        torchft's Manager calls this before it commits. An aborted collective may leave garbage in its
        tensors, and not every group reports that.
        """
        return original() or self._quorum.error

    def _run_collective(self, name: str, original: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        """Start a collective, and return an abortable ``Work``.

        The backend writes to temporary tensors, which are copied to the caller's only on success. An aborted
        collective that finishes late therefore cannot corrupt the caller's tensors.
        """
        tensors = () if name in WITHOUT_TENSORS else arguments[:1]
        if not _are_cpu_tensors(tensors):
            return original(*arguments, **kwargs)
        private = tree_map_only(torch.Tensor, _clone if name in IN_PLACE else torch.empty_like, tensors)
        task = Task()
        with self._lock:
            quorum = self._quorum
            running = self._running
            running.add(task)

        def deliver(_: object) -> list[torch.Tensor]:
            with torch.no_grad():
                tree_map(_copy, tensors, private)
            return list(tree_leaves(tensors))

        def ended(future: Any) -> None:
            _complete_task(quorum, task, future.wait, deliver)
            running.discard(task)

        try:
            if quorum.error is not None:
                raise without_traceback(quorum.error)
            inner = original(*private, *arguments[len(tensors) :], **kwargs)
            quorum.register(task)
            work = AbortableWork(task.future, tensors, inner)
            inner.get_future().add_done_callback(ended)
        except BaseException:
            running.discard(task)
            raise
        return work


class NativeGroup:
    """Adapts a native PyTorch process group, whose methods cannot be patched.

    A successful all-reduce proves that all peers are alive, which allows the next step to reuse the quorum.
    The all-reduces of a native group cannot be counted, so every step requests a new quorum.
    """

    begun = 0

    def __init__(self, pg: Any) -> None:
        self._pg = pg

    def abort(self, quorum_id: int) -> None:
        """Abort the group's collectives. It can be reconfigured afterward."""
        self._pg.abort()


def make_abortable(pg: Any, gloo_class: Any) -> AbortableGroup | NativeGroup:
    if hasattr(pg, "__dict__"):
        return AbortableGroup(pg, gloo_class)
    _log.info(
        (
            "%s is not a torchft process group; a failure aborts the entire group, and every step requests "
            "a new quorum"
        ),
        pg,
    )
    return NativeGroup(pg)


class AbortableWork(dist._Work):  # type: ignore[misc, name-defined]
    """A ``Work`` that completes with ``future``, and keeps the backend's ``Work`` (``inner``) alive."""

    def __init__(self, future: Future[Any], outputs: Any, inner: Any) -> None:
        super().__init__()
        self._outcome = future
        self._outputs = outputs
        self._inner = inner
        self._future = ManagedFuture(future, [])
        ended = threading.Event()
        self._completed = ended
        future.add_done_callback(lambda _: ended.set())  # runs after the torch future's callbacks

    def wait(self, timeout: timedelta | None = None) -> bool:
        limit_s = timeout.total_seconds() if timeout is not None else None
        if not self._completed.wait(limit_s or None):  # in torch, a zero timeout means no limit
            raise TimeoutError(f"the collective did not complete within {timeout}")
        self._outcome.result()
        return True

    def is_completed(self) -> bool:
        return self._completed.is_set()

    def is_success(self) -> bool:
        return self._completed.is_set() and self.exception() is None

    def exception(self) -> BaseException | None:
        return self._outcome.exception() if self._outcome.done() else None

    def synchronize(self) -> None:
        self.wait()

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def result(self) -> list[torch.Tensor]:
        return list(tree_leaves(self._outputs))


def create_store_client(original: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
    """Wrap torchft's ``create_store_client`` so that it is abortable during reconfiguration."""
    group = getattr(_configuring, "group", None)
    call = partial(original, **kwargs)
    return call(*arguments) if group is None else group.run_abortably(call, *arguments)


def _innermost(pg: Any) -> Any:
    """Return the group inside any of torchft's wrappers."""
    for _ in range(WRAPPER_DEPTH_MAX):
        inner = getattr(pg, "_pg", None)
        # torchft's groups have one of these methods, and the PyTorch backend inside the last one does not.
        if not (hasattr(inner, "set_rank_info") or hasattr(inner, "configure")):
            return pg
        pg = inner
    return pg


def _abort(group: Any, error: Exception) -> None:
    """Wake the threads that are blocked on the group, and leave it ready for the next quorum."""
    if hasattr(group, "_future_pipe"):
        _kill_subprocess(group, error)
    elif not hasattr(group, "_comm"):
        group.abort()
    elif hasattr(group._comm, "abort"):  # for torchcomms, ``group.abort()`` would destroy the communicator
        group._comm.abort()


def _kill_subprocess(group: Any, error: Exception) -> None:
    """Kill the subprocess of a "Baby" group, whose ``abort`` is a no-op. The next quorum starts a new one.

    The pipes to the subprocess are shut down explicitly. A process that was forked while the subprocess was
    starting may have inherited them, in which case readers would never see EOF.
    """
    with suppress(AttributeError):  # no subprocess yet
        group._p.kill()
    for pipe in (group._pipe, group._future_pipe):
        with (
            suppress(AttributeError, OSError),  # the pipe is missing or closed
            socket.socket(fileno=os.dup(pipe._pipe.fileno())) as end,
        ):
            end.shutdown(socket.SHUT_RDWR)
    with group._futures_lock:
        futures = group._futures
        group._futures = {}
    for waiting in futures.values():
        waiting.future.set_exception(error)


def _are_cpu_tensors(tensors: Any) -> bool:
    """Return whether a nested value holds only CPU tensors.

    Only CPU collectives are wrapped: copying back GPU results would require stream synchronization.
    """
    return all(isinstance(leaf, torch.Tensor) and leaf.device.type == "cpu" for leaf in tree_leaves(tensors))


def _clone(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone()


def _copy(output: torch.Tensor, private: torch.Tensor) -> torch.Tensor:
    return output.detach().copy_(private)


def _complete_task(
    quorum: TorchQuorum, task: Task, wait: Callable[[], Any], deliver: Callable[[Any], Any] = lambda x: x
) -> None:
    """Resolve the task's future with the outcome of ``wait()``, unless the task was already aborted."""
    is_claimed = False
    try:
        result = wait()
        is_claimed = quorum.claim(task)
        if is_claimed:
            task.future.set_result(deliver(result))
    except BaseException as error:  # noqa: BLE001 - propagated through the future
        if is_claimed or quorum.claim(task):
            task.future.set_exception(error)


def _start_thread(name: str, call: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=call, args=arguments, name=f"procguard-torchft-{name}", daemon=True).start()
