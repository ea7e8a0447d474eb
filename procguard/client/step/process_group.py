"""The interface that the Manager requires of a process group: collectives that another thread can abort.

These are structural types: ``adapters/collective/group`` (NumPy over TCP) and ``adapters/torch`` (Gloo, NCCL)
satisfy them without importing this module. A group opens its own endpoint and returns its address from
``handle()``. The quorum distributes the handles, so no ``MASTER_ADDR`` is needed.

Each quorum has an int64 ID, which ``abort`` takes. An abort is sticky: current and future ``configure`` calls
and collectives with that ID fail. Other IDs are unaffected, so a late abort cannot break the next quorum.

A group with its own future type may define ``foreign_future(future, value)``, which converts a future to that
type. ``value`` is an example of the result. The Manager's works then return converted futures.

A group whose ``checks_steps`` attribute is true takes ``allreduce(..., step=N)`` and fails with
``CollectiveMismatch`` instead of combining operands of different steps. If ``confirms_steps`` is true as
well, the group has ``confirm(step)``, whose work must succeed before the step commits.

A group whose collectives can block a rank outside ``Work.wait``, as on a GPU, has a ``waiting`` attribute.
The Manager sets it to a context manager for such waits. Its works may have ``wait_for_device(limit)``, which
waits for this rank's own computation and returns the remainder of the limit.

If ``accepts_probes`` is true, peers may open and close TCP connections to the handle to test the network. A
``CollectiveTimeout`` from ``configure`` should name the handles that did not respond, each in parentheses.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, Protocol


class Work(Protocol):
    """A collective in flight."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the operation is complete and return True; raise its ``CollectiveError`` if it
        failed, was aborted, or took longer than ``timeout`` (None: the group's own timeout)."""
        ...

    def get_future(self) -> Future[Any]:
        """Return a future that resolves to the list of reduced buffers, or fails with ``CollectiveError``."""
        ...


class ProcessGroup(Protocol):
    """Reduces buffers across replicas, and is reconfigured for each quorum."""

    def handle(self) -> str:
        """Return this rank's address, as ``host:port`` or in a backend-specific format."""
        ...

    def advertise(self, host: str) -> None:
        """Set the host in ``handle()`` to the address at which peers reach this machine."""
        ...

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        """Connect to the peers of a new quorum, replacing the previous one. Blocks.

        ``handles`` has one entry per replica, ordered by replica rank, and ``rank`` is the caller's index.
        Raises ``CollectiveAborted`` if ``abort(quorum_id)`` is called before or during this call, and
        ``CollectiveError`` if a peer cannot be reached within ``timeout``.
        """
        ...

    def allreduce(self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False) -> Work:
        """Reduce ``buffers`` elementwise across replicas. ``op`` is "sum", "avg", "max" or "min".

        The result overwrites the buffers, and a failure leaves them unchanged. With ``in_place`` the backend
        may skip its copy: after a failure it may keep writing to the buffers, so the caller must discard
        them.
        """
        ...

    def abort(self, quorum_id: int) -> None:
        """Abort all operations of one quorum. Thread-safe and nonblocking."""
        ...

    def errored(self) -> Exception | None:
        """Return the error that ended the current quorum, if any."""
        ...

    def shutdown(self) -> None:
        """Close the endpoint and abort pending operations."""
        ...
