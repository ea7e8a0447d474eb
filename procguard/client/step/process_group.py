"""The interface that a collective backend implements so that a ``Manager`` can reduce gradients with it.

A *quorum* is the set of replicas that train a step together.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, cast

from procguard.errors import UsageError


class Work(Protocol):
    """A handle to an asynchronous collective.

    GPU backends may add two methods (see ``TorchWork``). ``synchronize`` makes the current CUDA stream wait
    for the collective. ``wait_for_device`` blocks until this rank's GPU has computed the input tensors.
    """

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the collective completes, and return True.

        Raises ``CollectiveError`` on failure, abort or timeout. ``timeout`` defaults to that of the group.
        """
        ...

    def get_future(self) -> Future[Any]:
        """Return a future that resolves to the list of reduced buffers, or fails with ``CollectiveError``."""
        ...


class ProcessGroup(ABC):
    """Reduces buffers across replicas. It is reconfigured for each quorum, and any thread can abort it.

    Each rank listens on its own address and learns its peers' addresses from the quorum, so no
    ``MASTER_ADDR`` is needed.
    """

    given_host: str | None = None
    """The host address to advertise to peers. If None, the Manager detects the address."""
    device_type = "cpu"
    """The ``torch.device.type`` of the tensors that this group reduces."""
    accepts_probes = False
    """Whether peers may open and close TCP connections to ``handle()`` to test the network."""
    checks_steps = False
    """Whether ``allreduce`` accepts an extra ``step`` keyword and checks that all ranks agree on it.

    If they disagree, the collective must fail with ``CollectiveMismatch``.
    """
    confirms_steps = False
    """Whether the Manager runs a barrier (``confirm``) before each commit. Must be equal on all replicas."""
    compares_checksums = False
    """Whether ``compare_checksums`` is implemented. Otherwise, state comparisons need the lighthouse."""

    @abstractmethod
    def handle(self) -> str:
        """Return this rank's address, as ``host:port`` or in a backend-specific format."""

    @abstractmethod
    def advertise(self, host: str) -> None:
        """Set the host name or IP address that ``handle()`` reports to peers."""

    @abstractmethod
    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        """Connect to the peers of a new quorum, replacing the previous one. Blocks.

        ``handles`` holds each replica's ``handle()``, ordered by replica rank. ``rank`` is the caller's
        index.

        Raises:
            CollectiveAborted: ``abort(quorum_id)`` was called before or during this call.
            CollectiveError: a peer could not be reached within ``timeout``. The message of a
                ``CollectiveTimeout`` should list each unresponsive handle in parentheses, as in
                "(host:1234)".
        """

    @abstractmethod
    def allreduce(self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False) -> Work:
        """Reduce ``buffers`` elementwise across replicas. ``op`` is "sum", "avg", "max" or "min".

        By default, the buffers are overwritten only on success. With ``in_place``, the backend may use them
        as working memory and keep writing to them after a failure, so the caller must then discard them.
        """

    @abstractmethod
    def abort(self, quorum_id: int) -> None:
        """Make one quorum's current and future collectives and ``configure`` calls fail. Does not block.

        Thread-safe. Other quorums are unaffected, so a late abort cannot break the next quorum.
        """

    @abstractmethod
    def shutdown(self) -> None:
        """Close the endpoint and abort pending operations."""

    def errored(self) -> Exception | None:
        """Return the error that ended the current quorum, if any."""
        return None

    def confirm(self, step: int) -> Work | None:
        """Start a barrier that must succeed before ``step`` commits, or return None to skip it.

        Without it, a replica that has run fewer collectives than its peers could commit alone.

        Called only if every replica's backend sets ``checks_steps``. Without ``confirms_steps``, it is called
        only in the first step with a joining replica.
        """
        return None

    def compare_checksums(self, checksum: int, step: int, timeout: timedelta) -> bool:
        """Return whether all ranks passed the same unsigned 64-bit ``checksum``. Blocks.

        Called on a background thread, before the collectives of ``step``. Raises ``CollectiveError`` on
        failure, abort or timeout.
        """
        raise NotImplementedError

    def authenticate(self, secret: bytes) -> None:  # noqa: B027  # optional
        """Require peers to prove that they know ``secret`` in the next ``configure``."""

    @property
    def supports_authentication(self) -> bool:
        """Whether ``authenticate`` is implemented."""
        return type(self).authenticate is not ProcessGroup.authenticate

    def foreign_future(self, future: Future[Any], value: Any) -> Any:
        """Convert ``future`` to this backend's own future type, such as ``torch.futures.Future``.

        PyTorch must know the result's devices in advance. ``value`` holds tensors on those devices.
        """
        return future

    def track_waits(self, waiting: Callable[[], AbstractContextManager[None]]) -> None:  # noqa: B027
        """Register a context manager to enter while this group waits for peers, except in ``Work.wait``."""


def as_process_group(pg: Any) -> ProcessGroup:
    """Return ``pg`` as a ``ProcessGroup``, wrapping it if it is duck-typed rather than a subclass."""
    if isinstance(pg, (ProcessGroup, _DuckTypedGroup)):
        return cast(ProcessGroup, pg)
    if not callable(getattr(pg, "advertise", None)):
        raise UsageError(
            f"pg is a {type(pg).__module__}.{type(pg).__qualname__}, which this Manager cannot configure; "
            "use ProcessGroupGloo or ProcessGroupNCCL from procguard.adapters.torch"
        )
    return cast(ProcessGroup, _DuckTypedGroup(pg))


class _DuckTypedGroup:
    """Wraps a duck-typed group, and falls back to ``ProcessGroup`` for the attributes that it lacks."""

    def __init__(self, group: Any) -> None:
        self._group = group
        self.supports_authentication = hasattr(group, "authenticate")
        self._ignores_in_place = _rejects_in_place(group.allreduce)

    def allreduce(self, buffers: Sequence[Any], op: str = "sum", **options: Any) -> Any:
        if self._ignores_in_place:
            options.pop("in_place", None)
        return self._group.allreduce(buffers, op, **options)

    def __getattr__(self, name: str) -> Any:
        if hasattr(self._group, name) or name in ProcessGroup.__abstractmethods__:
            return getattr(self._group, name)
        default = getattr(ProcessGroup, name)
        return partial(default, self) if callable(default) else default


def _rejects_in_place(allreduce: Callable[..., Any]) -> bool:
    try:
        inspect.signature(allreduce).bind_partial(in_place=True)
    except (TypeError, ValueError):  # ValueError: a built-in function without a signature
        return True
    return False
