"""Manages one node's worker processes by local rank, on top of ``ProcessManager``.

Each worker runs in its own session, and its descendants do not outlive it. This module knows nothing about
global ranks or rendezvous.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path

from procguard.agent.link import GroupLink
from procguard.agent.spec import OnAgentDeath
from procguard.config.worker import LogRotation, WorkerConfig, parse_worker
from procguard.containment.essential import essential_threads
from procguard.errors import NodeUnfit, UsageError
from procguard.process.events import WorkerEvent
from procguard.process.exits import Stop, StopReason
from procguard.process.manager import Output, ProcessManager
from procguard.process.spawn import Forker, OutOfResources
from procguard.system.signals import signal_name

_PLACEHOLDER_COMMAND = ("-",)
"""The placeholder command of an adopted worker, until the worker is restarted."""
_NO_ROTATION = LogRotation(max_bytes=1 << 62, backups=0)
"""Disables log rotation, so that the job's full output is kept, as under torchrun."""


@dataclass(frozen=True, slots=True)
class WorkerStart:
    local_rank: int
    command: Sequence[str]
    environment: Mapping[str, str]
    output: Output


class Workers:
    """Starts, signals and stops the worker processes. Thread-safe, except for ``start`` and ``adopt``.

    Args:
        directory: where the workers are recorded, so that a restarted agent can adopt them. None uses a
            temporary directory.
        post: a callback for worker events. It must not block.
        on_agent_death: whether the workers are killed or keep running if this process is killed.
        link: with ``--replicas``, it has a ``ProcessManager`` that this node's groups share, and a prefix
            that tells their workers apart. Separate managers would reap each other's workers.

    Raises:
        StateError: the directory cannot be used.
    """

    def __init__(
        self,
        directory: Path | None,
        post: Callable[[WorkerEvent], None],
        on_agent_death: OnAgentDeath,
        link: GroupLink,
    ) -> None:
        self._on_agent_death = on_agent_death
        self._link = link
        self._configs: dict[str, WorkerConfig] = {}
        self._manager = link.processes or ProcessManager(directory)
        self._manager.subscribe(lambda event: post(event) if event.worker_id in self._configs else None)

    def start(self, starts: Iterable[WorkerStart], forker: Forker | None = None) -> None:
        """Start all workers. Any workers that were started earlier must have exited.

        Args:
            forker: a function that tries to start a worker by forking, without exec.

        Raises:
            UsageError: a worker cannot be started. Others may already be running.
            NodeUnfit: this node lacks the resources for another process.
        """
        futures = []
        for worker in starts:
            name = f"{self._link.worker_prefix}{worker.local_rank}"
            self._register(name, worker.command)
            output = replace(worker.output, forker=forker)
            futures.append(
                self._manager.begin_start(name, 0.0, {**self._link.variables, **worker.environment}, output)
            )
        try:
            have_started = all(future.result() for future in futures)
        except OutOfResources as error:
            raise NodeUnfit(str(error)) from None
        if not have_started:
            raise UsageError("a process from the previous attempt is still running after SIGKILL")

    def adopt(self, local_ranks: Iterable[int]) -> set[int]:
        """Adopt the workers of a crashed agent, and return the local ranks that are still running."""
        for local_rank in local_ranks:
            self._register(f"{self._link.worker_prefix}{local_rank}", _PLACEHOLDER_COMMAND)
        return {local_rank_of(name) for name in self._manager.adopt()}

    def terminate_adopted(self) -> None:
        self._manager.stop_all_workers(reason=StopReason.RECOVERY, because="its agent crashed")
        for name in self._configs:
            self._manager.unregister_worker(name)
        self._configs.clear()

    def begin_stop(
        self, stop: Stop, timeout_s: float, on_stopped: Callable[[list[int]], None], signal: int | None = None
    ) -> None:
        """Begin terminating all workers and their descendants.

        Args:
            stop: the reason for stopping the workers.
            timeout_s: the grace period before SIGKILL.
            on_stopped: called on completion, with the local ranks whose processes could not be killed.
            signal: sent instead of SIGTERM.
        """
        ending = {"stop_timeout": timeout_s, "stop_signal": signal_name(signal) if signal else "SIGTERM"}
        for name, config in self._configs.items():
            self._manager.register_worker_config(name, config.model_copy(update=ending))
        futures = {name: self._manager.begin_stop(name, stop) for name in self._configs}
        essential_threads.thread("procguard-stop", _report_when_stopped, futures, on_stopped).start()

    def kill(self, stop: Stop) -> None:
        """Send SIGKILL to all workers without waiting."""
        for name in self._configs:
            self._manager.begin_stop(name, stop, force=True)

    def signal(self, number: int, local_rank: int | None = None) -> None:
        """Send a signal to the main process of one worker, or of every worker."""
        for name in tuple(self._configs):
            if local_rank in (None, local_rank_of(name)):
                self._manager.kill_worker(name, number)

    def close(self) -> None:
        """Stop the remaining workers, and the manager unless other groups share it."""
        stops = dict.fromkeys(self._configs, Stop(StopReason.SHUTDOWN))
        self._configs = {}
        if self._link.processes is None:
            self._manager.close()
        else:
            self._manager.stop_workers(stops)

    def _register(self, name: str, command: Sequence[str]) -> None:
        settings = {"command": tuple(command), "on_supervisor_death": self._on_agent_death}
        self._configs[name] = parse_worker(name, {**settings, "log_rotation": _NO_ROTATION})
        self._manager.register_worker_config(name, self._configs[name])


def local_rank_of(worker_id: str) -> int:
    return int(worker_id.rpartition("-")[2])


def _report_when_stopped(
    futures: Mapping[str, Future[bool]], on_stopped: Callable[[list[int]], None]
) -> None:
    on_stopped([local_rank_of(name) for name, future in futures.items() if not future.result()])
