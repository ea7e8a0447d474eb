"""The launcher's end of a standby process, which runs ``procguard.hook.standby``.

The *standby* imports the script's packages in advance (``load``), and forks the workers of a restart
(``fork_for``). A worker that is *on trial* checks that the fork has not changed its behavior.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from procguard import hook
from procguard.agent.workers.warm_policy import rest_s
from procguard.hook import channel
from procguard.hook.standby import PROCESS_NAME
from procguard.process.records import KEY_LENGTH
from procguard.process.spawn import MainProcess, environment_of
from procguard.system.fork_lock import fork_lock

IMPORT_TIMEOUT_S = 1800.0
FORK_TIMEOUT_S = 10.0
EXIT_TIMEOUT_S = 1.0
SLICE_S = 0.05
PLACEHOLDER_TOKEN = "0" * 2 * KEY_LENGTH
"""A dummy value for the token by which the agent identifies a worker.

Each forked worker overwrites this value in place, so that the real token appears in ``/proc/PID/environ``.
"""


class StandbyProcess:
    """A handle to a standby process. Methods raise ``OSError`` if the process exits or stops responding."""

    def __init__(
        self, command: Sequence[str], inherited: Mapping[str, str], variables: Mapping[str, str]
    ) -> None:
        self._control, theirs = socket.socketpair()
        with ExitStack() as undo, theirs:
            undo.enter_context(self._control)
            self._output = undo.enter_context(tempfile.TemporaryFile())
            environment = environment_of(inherited, {}, variables, PLACEHOLDER_TOKEN)
            settings = {**json.loads(environment[hook.VARIABLE]), "standby": theirs.fileno()}
            with fork_lock:
                self._process = subprocess.Popen(
                    list(command),
                    stdin=subprocess.DEVNULL,
                    stdout=self._output,
                    stderr=self._output,
                    env={**environment, hook.VARIABLE: json.dumps(settings)},
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            undo.pop_all()
        self.pid = self._process.pid
        self._killed = threading.Event()

    def load(self, plan: Mapping[str, Any], should_rest: Callable[[bool], bool]) -> Any:
        """Import modules. The standby is suspended while ``should_rest(is_cpu_busy)`` is true.

        That keeps its imports from slowing training. It takes the place of ``nice``, which the workers would
        inherit and could not undo.
        """
        self._send(plan, IMPORT_TIMEOUT_S)
        answer = select.poll()
        answer.register(self._control, select.POLLIN)
        for _ in range(round(IMPORT_TIMEOUT_S / SLICE_S)):
            # If the standby has to wait for a CPU during this slice, it is competing with the workers.
            waited_s = self._waited_s()
            if answer.poll(SLICE_S * 1000):
                return self._receive()
            busy_until = time.monotonic() + rest_s(SLICE_S, self._waited_s() - waited_s)
            if should_rest(time.monotonic() < busy_until) and self._exits_with_launcher():
                # Not its group: if the launcher were killed, nothing would end or resume a suspended child.
                self._process.send_signal(signal.SIGSTOP)
                while not self._killed.wait(SLICE_S) and should_rest(time.monotonic() < busy_until):
                    pass
                self._signal(signal.SIGCONT)
            if self._killed.is_set():
                raise ConnectionError("it was stopped")
        raise TimeoutError(f"it did not finish within {IMPORT_TIMEOUT_S:.0f} s")

    def _exits_with_launcher(self) -> bool:
        """Return whether the standby has set its parent-death signal, after which it takes its name."""
        try:
            return Path(f"/proc/{self.pid}/comm").read_bytes().strip() == PROCESS_NAME
        except OSError:
            return False

    def _waited_s(self) -> float:
        """Return the time spent waiting for a CPU. If the kernel does not count it, all time counts."""
        try:
            return int(Path(f"/proc/{self.pid}/schedstat").read_bytes().split()[1]) / 1e9
        except (OSError, IndexError, ValueError):
            return time.monotonic()

    def _send(self, request: Mapping[str, Any], timeout_s: float, fds: Sequence[int] = ()) -> None:
        self._control.settimeout(timeout_s)
        with suppress(ConnectionError):  # ``_receive`` reports it
            channel.send(self._control, request, fds)

    def _receive(self) -> Any:
        try:
            return channel.receive(self._control)
        except ConnectionError:
            self._output.seek(0)
            last = self._output.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise ConnectionError(f"it exited{f' after printing {last!r}' if last else ''}") from None

    def call(self, request: Mapping[str, Any], timeout_s: float, fds: Sequence[int] = ()) -> Any:
        self._send(request, timeout_s, fds)
        return self._receive()

    def fork(self, command: Sequence[str], environment: Mapping[str, str], fds: Sequence[int]) -> MainProcess:
        """Fork a worker that is not on trial."""
        return self.fork_for({"command": command, "environment": environment, "is_trial": False}, fds)

    def fork_for(self, request: Mapping[str, Any], fds: Sequence[int]) -> MainProcess:
        """Fork a worker, and let it start the script once the agent is monitoring the new process."""
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                if problem := self.call(request, FORK_TIMEOUT_S, [*fds, theirs.fileno()]):
                    raise OSError(problem)
            ours.settimeout(FORK_TIMEOUT_S)
            # The worker sends its PID. The standby has forked twice, so the launcher is now its parent.
            process = MainProcess.reparented(channel.receive(ours))
            with suppress(OSError):  # if the worker has died, normal exit handling reports it
                channel.send(ours, "start")
            return process

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        """Terminate the standby, which also interrupts a pending call."""
        self._killed.set()
        self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        if not self.has_exited:
            with suppress(OSError):
                os.killpg(self.pid, number)

    def close(self) -> None:
        self.kill()
        with suppress(subprocess.TimeoutExpired):  # it may be importing from a disk that hangs
            self._process.wait(EXIT_TIMEOUT_S)
        self._control.close()
        self._output.close()
