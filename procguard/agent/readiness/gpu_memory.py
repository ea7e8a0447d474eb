"""``GpuMemory``: waits until the GPU memory of exited workers is released before a restart.

The driver frees memory some time after a process exits, which takes seconds for tens of gigabytes. A worker
that allocates in the meantime runs out of memory, which costs a restart. Per-process usage is not visible
inside a container, so each GPU's total usage is compared with its usage before the first start.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Mapping

from procguard.agent.readiness.commands import Commands

_log = logging.getLogger(__name__)

PROGRAM = "nvidia-smi"
QUERY = ("--query-gpu=index,memory.used", "--format=csv,noheader,nounits")
QUERY_TIMEOUT_S = 10.0
TIMEOUT_S = 30.0
INTERVAL_S = 0.1
TOLERANCE_MIB = 512


class GpuMemory:
    """Monitors the GPUs that are visible to workers. Without ``nvidia-smi``, it never waits.

    Args:
        environment: the agent's environment.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        commands: Commands,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        visible = environment.get("CUDA_VISIBLE_DEVICES", "").replace(" ", "")
        program = shutil.which(PROGRAM, path=environment.get("PATH"))
        self._command = [program, *QUERY, *([f"--id={visible}"] if visible else [])] if program else []
        self._commands, self._clock = commands, clock
        self._before: dict[str, int] | None = None

    def await_free(self) -> None:
        """Wait, with a timeout, until as much memory is free as at the first call."""
        if not self._command:
            return
        began_at, used = self._clock(), self._used()
        if self._before is None:
            self._before = used
            return
        while late := {gpu for gpu, mib in used.items() if mib > self._before.get(gpu, mib) + TOLERANCE_MIB}:
            if self._commands.is_stopped:
                return
            if self._clock() - began_at >= TIMEOUT_S:
                held = ", ".join(f"GPU {gpu} {used[gpu] - self._before[gpu]} MiB" for gpu in sorted(late))
                _log.warning(
                    "GPU memory from the previous attempt is still in use after %.0f s: %s", TIMEOUT_S, held
                )
                self._before = used  # assume that another process holds it
                return
            self._commands.sleep(INTERVAL_S)
            used = self._used()

    def _used(self) -> dict[str, int]:
        """Return the used memory in MiB of each GPU that reports it."""
        try:
            code, output = self._commands.run(self._command, QUERY_TIMEOUT_S)
        except OSError:  # includes TimeoutError
            code, output = -1, ""
        if code != 0:
            self._command = []
            return {}
        lines = (line.partition(", ") for line in output.splitlines())
        return {gpu: int(mib) for gpu, _, mib in lines if mib.strip().isdecimal()}
