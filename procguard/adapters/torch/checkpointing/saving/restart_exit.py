"""Exits a worker when ``procguard-run`` restarts the job, instead of saving as for a preemption.

The newest snapshot is with the launcher by then. Only the script's own handler for SIGTERM is worth a wait,
because torchrun would run it too.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from signal import SIGTERM
from types import FrameType
from typing import NoReturn

from procguard.client.stop_signals import StopSignals
from procguard.containment.causes import has_interrupted
from procguard.exit_codes import STOPPED
from procguard.snapshots.server.client import SnapshotClient
from procguard.system import stacks

HANDLER_START_S = 1.0
"""How long a handler may take to begin. It never does if the main thread is blocked in a collective."""
POLL_S = 0.02
EXIT_S = 0.1
"""How long the launcher waits before it kills a worker. One that is not blocked exits within this time."""
ANSWER_S = 2.0
"""The same for a script with a handler. A worker that is not blocked then asks for ``UNLIMITED_S``."""
UNLIMITED_S = 1e9


class RestartExit:
    """Does nothing unless ``signals`` catches SIGTERM, because the signal itself then ends the process."""

    def __init__(self, signals: StopSignals | None) -> None:
        self._signals = signals if signals is not None and signals.handles(SIGTERM) else None
        self._is_restarting = False
        self._launcher: SnapshotClient | None = None
        self._grace_s = 0.0

    def on_restart(self) -> None:
        """Call on a background thread, because the main thread may be blocked."""
        if (signals := self._signals) is None:
            return
        self._is_restarting = True
        if (handler := signals.script_handler(SIGTERM)) is None:
            os._exit(STOPPED)
        self._ask_for(UNLIMITED_S)
        signals.divert(SIGTERM, partial(_exit_after, handler))
        time.sleep(HANDLER_START_S)
        while _is_in_signal_handler():
            time.sleep(POLL_S)
        os._exit(STOPPED)

    def update_launcher(self, launcher: SnapshotClient | None) -> None:
        """Tell the launcher when it may kill this process. The script can add a handler at any time."""
        self._launcher = launcher
        if self._signals is not None and not self._is_restarting:
            self._ask_for(EXIT_S if self._signals.script_handler(SIGTERM) is None else ANSWER_S)

    def _ask_for(self, grace_s: float) -> None:
        if self._launcher is not None and grace_s != self._grace_s:
            self._grace_s = grace_s
            self._launcher.announce_restart_grace(grace_s)

    def exit_if_restarting(self) -> None:
        """Keep the main thread from saving a state of the failed round, while the handler is due."""
        if self._is_restarting:
            time.sleep(HANDLER_START_S)
            os._exit(STOPPED)

    def close(self) -> None:
        self._signals = None


def _exit_after(handler: Callable[..., object], frame: FrameType | None) -> NoReturn:
    try:
        with suppress(SystemExit):
            handler(SIGTERM, frame)
        sys.stdout.flush()
    except Exception:  # noqa: BLE001 - the script's handler has raised it, and the exit would hide it
        traceback.print_exc()
    finally:
        os._exit(STOPPED)


def _is_in_signal_handler() -> bool:
    innermost = stacks.current_frames().get(threading.main_thread().ident or 0)
    frames = [frame for frame, _ in stacks.walk(innermost)]
    return any(has_interrupted(inner, outer) for outer, inner in pairwise(frames))
