"""Reads what ``hook.debugger`` has recorded of the workers' debugger prompts in this attempt."""

from __future__ import annotations

import json
import os
import signal
import termios
from contextlib import suppress
from pathlib import Path

from procguard.containment.parts import CONSOLE, HANG_DETECTION
from procguard.hook.debugger import PROMPT_SUFFIX, QUIT_SUFFIX
from procguard.system import proc

STDIN_FD = 0


class Prompts:
    """``directory`` is that of the hooks. The workers share this process's standard input."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory if os.isatty(STDIN_FD) else None

    @HANG_DETECTION.function(otherwise=False)
    def is_open(self) -> bool:
        pids = [int(path.stem.partition("-")[2]) for path in self._files(PROMPT_SUFFIX)]
        return any(proc.state_of(pid) != "X" for pid in pids)

    @CONSOLE.function(otherwise=False, even_if_off=True)
    def has_quit(self) -> bool:
        return bool(self._files(QUIT_SUFFIX))

    @CONSOLE.function(even_if_off=True)
    def restore_terminal(self) -> None:
        """Call once the workers have exited. One that was killed at its prompt has left the echo off."""
        # SIGTTOU would suspend a launcher that runs in the background.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        try:
            for path in self._files(PROMPT_SUFFIX) + self._files(QUIT_SUFFIX):
                with suppress(OSError, ValueError, termios.error):
                    settings = json.loads(path.read_bytes())
                    local_modes = settings[3]
                    if local_modes & termios.ECHO:  # otherwise, another rank's prompt was open already
                        termios.tcsetattr(STDIN_FD, termios.TCSANOW, settings)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _files(self, suffix: str) -> list[Path]:
        with suppress(OSError):
            return list(self._directory.glob(f"*{suffix}")) if self._directory else []
        return []
