"""Checks that a node is ready before the agent starts or restarts its workers.

It waits for the previous workers' GPU memory to be released, and then runs the user's health check command
(``--node-check``).
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Mapping, Sequence

from procguard.containment.parts import NODE_CHECKS
from procguard.process.command_runner import CommandRunner

_log = logging.getLogger(__name__)

NVIDIA_SMI = "nvidia-smi"
QUERY = ("--query-gpu=index,memory.used", "--format=csv,noheader,nounits")
QUERY_TIMEOUT_S = 10.0
RELEASE_TIMEOUT_S = 30.0
INTERVAL_S = 0.1
TOLERANCE_MIB = 512


class Readiness:
    """Runs the checks that precede each rendezvous.

    ``check`` is the health check's command line, or empty to skip it. Only ``stop`` is thread-safe.
    """

    def __init__(self, check: Sequence[str], check_timeout_s: float, environment: Mapping[str, str]) -> None:
        self._check = check
        self._check_timeout_s = check_timeout_s
        self.commands = CommandRunner(environment)
        self._gpu_memory = GpuMemory(environment, self.commands)

    def await_ready(self) -> str:
        """Run the checks, and return an error message if the node is unhealthy, or else an empty string.

        A health check that cannot start or times out is inconclusive, and only causes a warning.
        """
        self._gpu_memory.await_free()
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

    The driver can take seconds to free the memory of an exited process, and a new worker could run out of
    memory in the meantime. Per-process usage is not visible inside a container, so each GPU's total usage is
    compared with a baseline from before the first workers started.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        commands: CommandRunner,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        visible = environment.get("CUDA_VISIBLE_DEVICES", "").replace(" ", "")
        program = shutil.which(NVIDIA_SMI, path=environment.get("PATH"))
        selection = [f"--id={visible}"] if visible else []
        self._command = [program, *QUERY, *selection] if program else []
        self._commands = commands
        self._clock = clock
        self._baseline_mib: dict[str, int] | None = None

    @NODE_CHECKS.function(even_if_off=True)
    def await_free(self) -> None:
        """Wait, with a timeout, for usage to return to the baseline. The first call records the baseline."""
        if not self._command:
            return
        began_at = self._clock()
        used = self._used()
        if self._baseline_mib is None:
            self._baseline_mib = used
            return
        while late := {
            gpu for gpu, mib in used.items() if mib > self._baseline_mib.get(gpu, mib) + TOLERANCE_MIB
        }:
            if self._commands.is_stopped:
                return
            if self._clock() - began_at >= RELEASE_TIMEOUT_S:
                held = ", ".join(
                    f"GPU {gpu} {used[gpu] - self._baseline_mib[gpu]} MiB" for gpu in sorted(late)
                )
                _log.warning(
                    "GPU memory from the previous attempt is still in use after %.0f s: %s",
                    RELEASE_TIMEOUT_S,
                    held,
                )
                # Assume that an unrelated process holds the memory, and reset the baseline.
                self._baseline_mib = used
                return
            self._commands.sleep(INTERVAL_S)
            used = self._used()

    def _used(self) -> dict[str, int]:
        """Return the memory usage in MiB by GPU index."""
        try:
            code, output = self._commands.run(self._command, QUERY_TIMEOUT_S)
        except OSError:  # includes TimeoutError
            code = -1
            output = ""
        if code != 0:
            self._command = []
            return {}
        lines = (line.partition(", ") for line in output.splitlines())
        return {gpu: int(mib) for gpu, _, mib in lines if mib.strip().isdecimal()}
