"""Checks that a node is ready before the agent starts or restarts its workers.

It waits for the previous workers' GPU memory to be released, and then runs the user's health check command
(``--node-check``).
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Collection, Mapping, Sequence

from procguard.containment.parts import NODE_CHECKS
from procguard.process.command_runner import CommandRunner

_log = logging.getLogger(__name__)

NVIDIA_SMI = "nvidia-smi"
QUERY = ("--query-compute-apps=pid,used_memory", "--format=csv,noheader")
QUERY_TIMEOUT_S = 10.0
RELEASE_TIMEOUT_S = 30.0
INTERVAL_S = 0.1


class Readiness:
    """Runs the checks that precede each rendezvous.

    ``check`` is the health check's command line, or empty to skip it. Only ``stop`` is thread-safe.
    """

    def __init__(self, check: Sequence[str], check_timeout_s: float, environment: Mapping[str, str]) -> None:
        self._check = check
        self._check_timeout_s = check_timeout_s
        self.commands = CommandRunner(environment)
        self.gpu_memory = GpuMemory(environment, self.commands)

    def await_ready(self) -> str:
        """Run the checks, and return an error message if the node is unhealthy, or else an empty string.

        A health check that cannot start or times out is inconclusive, and only causes a warning.
        """
        self.gpu_memory.await_free()
        if not self._check or self.commands.is_stopped:
            return ""
        name = self._check[0]
        try:
            code, output = self.commands.run(self._check, self._check_timeout_s)
        except OSError as error:
            _log.warning("Skipped the node check: %s: %s", name, error.strerror or error)
            return ""
        if code == 0 or self.commands.is_stopped:
            return ""
        how = f"exit code {code}" if code > 0 else f"killed by signal {-code}"
        return f"the node check {name} failed ({how}): {output or 'no output'}"

    def stop(self) -> None:
        """Interrupt ``await_ready``."""
        self.commands.stop()


class GpuMemory:
    """Waits until the GPU memory of exited workers is released. Without ``nvidia-smi``, it never waits.

    A worker's memory can outlive it, and a new worker could run out of memory in the meantime. Only the
    memory that the driver lists under a worker's PID counts, because other jobs may use the same GPUs.

    Attributes:
        pids: the processes of the last attempt.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        commands: CommandRunner,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        program = shutil.which(NVIDIA_SMI, path=environment.get("PATH"))
        has_gpus = environment.get("CUDA_VISIBLE_DEVICES") != ""
        self._command = [program, *QUERY] if program and has_gpus else []
        self._commands = commands
        self._clock = clock
        self.pids: Collection[int] = ()

    @NODE_CHECKS.function(even_if_off=True)
    def await_free(self) -> None:
        """Wait, with a timeout, until ``pids`` hold no memory. Then forget them."""
        began_at = self._clock()
        while (held := self._held()) and not self._commands.is_stopped:
            if self._clock() - began_at >= RELEASE_TIMEOUT_S:
                _log.warning(
                    "GPU memory from the previous attempt is still in use after %.0f s: %s",
                    RELEASE_TIMEOUT_S,
                    ", ".join(held),
                )
                break
            self._commands.sleep(INTERVAL_S)
        self.pids = ()

    def _held(self) -> list[str]:
        """Describe the memory that ``pids`` hold on each GPU."""
        if not (self._command and self.pids):
            return []
        try:
            code, output = self._commands.run(self._command, QUERY_TIMEOUT_S)
        except OSError:  # includes TimeoutError
            code = -1
            output = ""
        if code != 0:
            self._command = []
            return []
        own = set(map(str, self.pids))
        lines = (line.partition(", ") for line in output.splitlines())
        return [f"{size} of PID {pid}" for pid, _, size in lines if pid in own]
