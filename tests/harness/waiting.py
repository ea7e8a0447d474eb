"""The suite's deadlines, and its one way to wait for a condition."""

from __future__ import annotations

import time

DEADLINE_S = 60.0
"""For operations that take a second on an idle machine."""
LONG_DEADLINE_S = 300.0
"""For whole jobs, and processes that import PyTorch. Beside other tests, the imports alone can take 45 s."""
POLL_MIN_S, POLL_MAX_S = 0.001, 0.02


def until(look, what="the condition", within_s=DEADLINE_S, pause_s=0.0):
    """Poll ``look`` and return its first true result.

    ``what`` describes the condition. If it is a function, such as one that reads logs, it is called only
    after a timeout. ``pause_s`` is the least time between looks, for a look that is expensive.
    """
    began = time.monotonic()
    while not (found := look()):
        waited_s = time.monotonic() - began
        assert waited_s < within_s, f"timed out after {within_s:g} s: {what() if callable(what) else what}"
        time.sleep(max(pause_s, min(POLL_MAX_S, POLL_MIN_S + waited_s / 20)))
    return found


def lines(path):
    """Return the complete lines of a file that another process is writing, or has not created yet."""
    try:
        return path.read_text(errors="replace").split("\n")[:-1]
    except FileNotFoundError:
        return []
