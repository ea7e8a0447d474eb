"""``Readiness``: waits until workers can start on this node, and runs the user's node check."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from procguard.agent.readiness.commands import Commands
from procguard.agent.readiness.gpu_memory import GpuMemory

_log = logging.getLogger(__name__)


class Readiness:
    """Call ``await_ready`` from one thread only. ``stop`` may be called from any thread.

    Args:
        check: a program and its arguments, or empty for no check.
        check_timeout_s: how long the program may run.
        environment: the agent's environment.
    """

    def __init__(self, check: Sequence[str], check_timeout_s: float, environment: Mapping[str, str]) -> None:
        self._check, self._check_timeout_s = check, check_timeout_s
        self._commands = Commands()
        self._gpu_memory = GpuMemory(environment, self._commands)

    def await_ready(self) -> str:
        """Wait for free GPU memory and run the node check. Return why the node is unfit, or an empty string.

        A check that cannot run or times out says nothing about the node, so it is skipped with a warning.
        """
        self._gpu_memory.await_free()
        if not self._check or self._commands.is_stopped:
            return ""
        name = self._check[0]
        try:
            code, output = self._commands.run(self._check, self._check_timeout_s)
        except OSError as error:
            _log.warning("Skipped the node check: %s: %s", name, error.strerror or error)
            return ""
        if code == 0 or self._commands.is_stopped:
            return ""
        how = f"exit code {code}" if code > 0 else f"killed by signal {-code}"
        return f"the node check {name} failed ({how}): {output or 'no output'}"

    def stop(self) -> None:
        """Interrupt ``await_ready``."""
        self._commands.stop()
