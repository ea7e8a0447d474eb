"""torchrun's rendezvous on a lighthouse: ``torchrun --rdzv-backend procguard --rdzv-endpoint HOST:29510``.

torchrun finds ``entry`` by the entry point ``torchrun.handlers`` of this package. ``parameters`` reads its
flags, ``backend`` has what its agent calls, ``store`` what its agents tell each other, ``stop_signals`` tells
the other nodes at once that this one was told to end, ``restart_count`` makes all agents count alike.

torch calls ``entry`` whenever it is imported, and takes any error of it for a missing backend. So nothing is
imported here before the backend is used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

__all__ = ["create", "entry"]


def entry() -> Callable[[Any], Any]:
    """Return the handler factory that torch registers as the ``procguard`` rendezvous backend."""
    return create


def create(params: Any) -> Any:
    """Create a rendezvous handler from torch's ``RendezvousParameters``.

    Raises:
        UsageError: A torchrun option is invalid.
        RendezvousConnectionError: The lighthouse is unreachable or rejected this node.
    """
    from procguard.adapters.torchelastic.backend import connect_backend

    return connect_backend(params)
