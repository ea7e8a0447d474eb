"""``GpuMemory``: before workers start again, what the dead ones held on the GPUs has to be free.

The driver gives it back some time after a process has ended, seconds for tens of gigabytes. Whoever allocates
meanwhile runs out of memory, and that costs a restart. What processes hold cannot be told from inside a
container, so a GPU's memory as a whole is compared with what was in use before the first start.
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
    """Of the GPUs that workers may see. Without ``nvidia-smi`` nothing is waited for.

    Args:
        environment: the agent's.
        clock: seconds.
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
        """Wait, for a bounded time, until there is as much room as at the first call."""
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
                self._before = used  # it is somebody else's, then
                return
            self._commands.sleep(INTERVAL_S)
            used = self._used()

    def _used(self) -> dict[str, int]:
        """MiB by GPU, of those that tell."""
        try:
            code, output = self._commands.run(self._command, QUERY_TIMEOUT_S)
        except OSError:  # TimeoutError, too
            code, output = -1, ""
        if code != 0:
            self._command = []
            return {}
        lines = (line.partition(", ") for line in output.splitlines())
        return {gpu: int(mib) for gpu, _, mib in lines if mib.strip().isdecimal()}
