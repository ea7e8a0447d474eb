"""``Workers``: the worker processes of one node, by local rank, on a guard's ``ProcessManager``.

So each has a session of its own, a death is known when the kernel knows it, and nothing that a worker has
started outlives it. What it does not know of: ranks, rounds, and why workers are started again.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from procguard.config.worker import LogRotation, WorkerConfig, parse_worker
from procguard.errors import NodeUnfit, UsageError
from procguard.process.events import WorkerEvent
from procguard.process.exits import Stop, StopReason
from procguard.process.manager import Output, ProcessManager
from procguard.process.spawn import NO_ROOM, Forker
from procguard.system.signals import signal_name

OnAgentDeath = Literal["keep", "kill"]

_NAME = "local-rank-"
_ADOPTED = ("-",)
"""The command of a worker that runs already: it gets a real one when it is started again."""
_UNCUT = LogRotation(max_bytes=1 << 62, backups=0)
"""A job's output is its owner's: as under torchrun, it is kept whole."""


@dataclass(frozen=True, slots=True)
class WorkerStart:
    """How a worker is started."""

    local_rank: int
    command: Sequence[str]
    environment: Mapping[str, str]
    output: Output


class Workers:
    """Thread-safe, but for ``start`` and ``adopt``.

    Args:
        folder: for the records by which workers are adopted; None for a temporary one.
        told: gets all that happens to them, on a thread that must not wait.
        on_agent_death: whether they end with this process, should it be killed.

    Raises:
        StateError: the folder cannot be used.
    """

    def __init__(
        self, folder: Path | None, told: Callable[[WorkerEvent], None], on_agent_death: OnAgentDeath
    ) -> None:
        self._on_agent_death = on_agent_death
        self._manager = ProcessManager(folder)
        self._manager.subscribe(told)
        self._configs: dict[str, WorkerConfig] = {}

    def start(self, starts: Iterable[WorkerStart], forker: Forker | None = None) -> None:
        """Start them all; those of an earlier round have ended by now.

        Raises:
            UsageError: one cannot be started; others may run.
            NodeUnfit: this node has no room for a further process.
        """
        futures = []
        for one in starts:
            name = f"{_NAME}{one.local_rank}"
            self._register(name, one.command)
            output = replace(one.output, forker=forker)
            futures.append(self._manager.begin_start(name, 0.0, one.environment, output))
        try:
            have_started = all(future.result() for future in futures)
        except UsageError as error:
            if NO_ROOM in str(error):  # a guard tells of it in words only
                raise NodeUnfit(str(error)) from None
            raise
        if not have_started:
            raise UsageError("a process from the previous attempt is still running after SIGKILL")

    def adopt(self, local_ranks: Iterable[int]) -> set[int]:
        """Take over those that an agent which died has left in this folder; returns which of them live."""
        for local_rank in local_ranks:
            self._register(f"{_NAME}{local_rank}", _ADOPTED)
        return {local_rank_of(name) for name in self._manager.adopt()}

    def forget_all(self) -> None:
        """End those that were adopted: they are not wanted."""
        self._manager.stop_all_workers(reason=StopReason.RECOVERY, because="its agent crashed")
        for name in self._configs:
            self._manager.unregister_worker(name)
        self._configs.clear()

    def begin_stop(
        self, stop: Stop, timeout_s: float, stopped: Callable[[list[int]], None], signal: int | None = None
    ) -> None:
        """Have all end, with all that they have started.

        Args:
            timeout_s: from the signal to SIGKILL.
            stopped: called when they have, with the local ranks of which something lives on.
            signal: in the place of SIGTERM.
        """
        ending = {"stop_timeout": timeout_s, "stop_signal": signal_name(signal) if signal else "SIGTERM"}
        for name, config in self._configs.items():
            self._manager.register_worker_config(name, config.model_copy(update=ending))
        futures = {name: self._manager.begin_stop(name, stop) for name in self._configs}
        threading.Thread(
            target=_tell_when_done, args=(futures, stopped), name="procguard-stop", daemon=True
        ).start()

    def kill(self, stop: Stop) -> None:
        """SIGKILL to all, without waiting."""
        for name in self._configs:
            self._manager.begin_stop(name, stop, force=True)

    def signal(self, number: int, local_rank: int | None = None) -> None:
        """Send a signal to the main process of one, or of each."""
        for name in self._configs:
            if local_rank in (None, local_rank_of(name)):
                self._manager.kill_worker(name, number)

    def close(self) -> None:
        """Stop what lives, and end all threads."""
        self._manager.close()

    def _register(self, name: str, command: Sequence[str]) -> None:
        settings = {"command": tuple(command), "on_supervisor_death": self._on_agent_death}
        self._configs[name] = parse_worker(name, {**settings, "log_rotation": _UNCUT})
        self._manager.register_worker_config(name, self._configs[name])


def local_rank_of(worker_id: str) -> int:
    """Of a worker as the manager knows it."""
    return int(worker_id.removeprefix(_NAME))


def _tell_when_done(futures: Mapping[str, Future[bool]], stopped: Callable[[list[int]], None]) -> None:
    stopped([local_rank_of(name) for name, future in futures.items() if not future.result()])
