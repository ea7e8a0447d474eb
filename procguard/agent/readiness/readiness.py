"""``Readiness``: whether workers can start on this node, by a program of the user's own, and when."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from procguard.agent.readiness.commands import Commands
from procguard.agent.readiness.gpu_memory import GpuMemory

_log = logging.getLogger(__name__)


class Readiness:
    """Asked on one thread; ``stop`` may come from any.

    Args:
        check: a program and its arguments; empty: none.
        check_timeout_s: for the program to end.
        environment: the agent's.
    """

    def __init__(self, check: Sequence[str], check_timeout_s: float, environment: Mapping[str, str]) -> None:
        self._check, self._check_timeout_s = check, check_timeout_s
        self._commands = Commands()
        self._gpu_memory = GpuMemory(environment, self._commands)

    def await_ready(self) -> str:
        """Wait for what dead workers held, and check the node. Returns why it is not fit, or nothing.

        A check that cannot be made says nothing of the node, so it is left out with a warning.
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
        """Nobody waits any more."""
        self._commands.stop()
