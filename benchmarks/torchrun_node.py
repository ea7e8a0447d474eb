"""Runs torchrun on the ``procguard`` backend and prints rendezvous events, for ``benchmarks.torchrun``."""

from __future__ import annotations

import os
import time
from typing import Any

from torch.distributed.elastic.rendezvous import rendezvous_handler_registry
from torch.distributed.run import main

from benchmarks.torchrun import CANCELED, FORMED
from procguard.adapters.torchelastic import create


def emit(what: str) -> None:
    """Print an event and its time in a single write, because a worker shares this stdout."""
    os.write(1, f"{what} {time.monotonic():.6f}\n".encode())


def timed(params: Any) -> Any:
    """Return a rendezvous handler that prints when a round is canceled and when the next has formed."""
    handler = create(params)
    handler._rendezvous.on_canceled(lambda: emit(CANCELED))
    next_rendezvous = handler.next_rendezvous

    def next_and_emit() -> Any:
        found = next_rendezvous()
        emit(FORMED)
        return found

    handler.next_rendezvous = next_and_emit
    return handler


if __name__ == "__main__":
    rendezvous_handler_registry._registry["procguard"] = timed
    main()
