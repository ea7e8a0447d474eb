"""Starts a replica group's agent before its node has a rank, so that the agent's standby can import.

The agent has to exist already, because the workers that a standby forks become children of its parent. It
runs ``spare_program`` until it receives its real command line, environment and output.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence

from procguard.agent.hook import channel
from procguard.agent.warm.standby import FORK_TIMEOUT_S, PLACEHOLDER_TOKEN
from procguard.process.spawn import MainProcess, environment_of
from procguard.system.fork_lock import fork_lock


class SpareAgent:
    """A waiting agent, given provisional options and environment variables. Raises ``OSError``."""

    def __init__(self, arguments: Sequence[str], variables: Mapping[str, str]) -> None:
        self._control, theirs = socket.socketpair()
        with theirs, fork_lock:
            self._process = subprocess.Popen(
                [sys.executable, "-m", f"{__package__}.spare_program", str(theirs.fileno()), *arguments],
                stdin=subprocess.DEVNULL,
                env=environment_of(os.environ, {}, variables, PLACEHOLDER_TOKEN),
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )

    def place(
        self, command: Sequence[str], environment: Mapping[str, str], fds: Sequence[int]
    ) -> MainProcess | None:
        """A ``Forker`` that turns this process into the agent. Return None if it is used up or has exited."""
        try:
            self._control.settimeout(FORK_TIMEOUT_S)
            channel.send(self._control, {"command": list(command), "environment": dict(environment)}, fds)
            channel.receive(self._control)
            process = MainProcess.reparented(self._process.pid)
        except OSError:
            self.close()
            return None
        self._process.returncode = 0  # the caller reaps the process, so Popen must not signal or wait for it
        self._control.close()
        return process

    def close(self) -> None:
        """Kill the agent, unless it has been placed."""
        self._process.kill()
        self._process.wait()
        self._control.close()
