"""Keeps the loader's own long operations, such as seeking and shuffling, from looking like a hang."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from procguard.client.progress import pause_progress

PAUSE_S_MAX = 600.0


@contextmanager
def slow_work(why: str) -> Iterator[None]:
    """Suspend hang detection for at most ``PAUSE_S_MAX``, because the script's dataset can really hang."""
    with ExitStack() as pause:
        pause.enter_context(pause_progress(why))
        timer = threading.Timer(PAUSE_S_MAX, pause.close)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()
