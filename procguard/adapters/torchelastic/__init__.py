"""A torchrun rendezvous backend: ``torchrun --rdzv-backend procguard --rdzv-endpoint HOST:29510``.

``entry`` is registered as a ``torchrun.handlers`` entry point. PyTorch calls it whenever
``torch.distributed.elastic.rendezvous`` is imported, and treats any error as a missing backend. This module
therefore defers its own imports until the backend is used.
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
