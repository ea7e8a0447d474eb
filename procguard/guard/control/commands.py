"""Implements the control commands of a guard (the process supervisor), such as ``status`` and ``stop``.

Each response is built from the guard's current state. Starts and stops go through ``FailureHandler``, which
records what the operator wants, so that a recovery does not undo it.

A worker's *record* is its entry in the guard's state file. Its ``left_out`` field holds the reason why the
worker is not restarted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from procguard.config.worker import WorkerConfig
from procguard.errors import UsageError
from procguard.guard.all_workers import AllWorkers
from procguard.guard.control.snapshot import (
    GuardSnapshot,
    GuardStatus,
    LastExit,
    RecoverySnapshot,
    StepSnapshot,
    StepState,
    WorkerSnapshot,
)
from procguard.guard.event_log import EventLog
from procguard.guard.monitoring.reports import FailureReports
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.plan import Recovery, Step
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.state_file import LEFT_OUT_DEPENDENCY, LEFT_OUT_FINISHED, WorkerRecord
from procguard.process.events import WorkerStatus
from procguard.process.exits import ExitKind, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.log_offsets import LogPart
from procguard.system.signals import signal_name

OUTDATED_TEXT = "configuration is outdated; run `procguard reload` to restart it with the current one"
_STEP_LABELS = {
    Step.CHECKPOINT: "save",
    Step.STOP: "stop",
    Step.RESTART: "restart",
    Step.READY: "wait until ready",
    Step.RESUME: "resume",
}


class GuardCommands:
    """Implements ``GuardApi``.

    Args:
        ended_at: maps worker IDs to the Unix time of their last exit. Excludes exits before this guard
            started.
        reload: reloads the configuration and returns the ``ReloadResult`` as a dict.
    """

    def __init__(
        self,
        *,
        workers: AllWorkers,
        recovery: FailureHandler,
        state: StateManager,
        event_log: EventLog,
        reports: FailureReports,
        get_guard_status: Callable[[], GuardStatus],
        ended_at: Mapping[str, float],
        reload: Callable[[], Mapping[str, Any]],
    ) -> None:
        self._workers = workers
        self._recovery = recovery
        self._state = state
        self._event_log = event_log
        self._reports = reports
        self._get_guard_status = get_guard_status
        self._ended_at = ended_at
        self._reload = reload

    def status(self) -> GuardSnapshot:
        document = self._state.document
        tasks = self._tasks_by_worker()
        workers = [
            self._worker_snapshot(
                status,
                document.workers.get(worker_id, WorkerRecord()),
                tasks.get(worker_id, []),
                document.recovery,
            )
            for worker_id, status in self._workers.statuses().items()
        ]
        recovery = self._recovery_snapshot(document.recovery) if document.recovery else None
        return GuardSnapshot(self._get_guard_status(), tuple(workers), recovery)

    def _worker_snapshot(
        self, status: WorkerStatus, record: WorkerRecord, tasks: list[str], recovery: Recovery | None
    ) -> WorkerSnapshot:
        worker_id = status.worker_id
        config = self._workers.config_of(worker_id) or WorkerConfig(worker_id=worker_id, command=("?",))
        usage = self._workers.get_usage(worker_id)
        state = status.state
        health = self._workers.get_status(worker_id)
        if record.left_out and state is WorkerState.STOPPED and status.last_exit is None:
            # The worker exited before this guard process started, so take the outcome from the state file.
            finished = record.left_out == LEFT_OUT_FINISHED
            state = WorkerState.FINISHED if finished else WorkerState.FAILED
            health = HealthStatus.STOPPED if finished else HealthStatus.DEAD
        reasons = self._no_restart_reasons(record) + self._awaited_dependencies(config, status, record)
        if status.pid is not None:
            reasons += self._failed_dependencies(config)
        if status.outdated:
            reasons.append(OUTDATED_TEXT)
        reasons += self._workers.get_reasons(worker_id)
        return WorkerSnapshot(
            worker_id=worker_id,
            state=WorkerState.EXHAUSTED if record.exhausted and status.pid is None else state,
            health=health,
            reasons=tuple(reasons),
            pid=status.pid,
            started_at=status.started_at,
            restarts=len(record.restarts.due),
            max_restarts=config.max_restarts,
            restart_window_s=config.restart_window,
            next_start_at=status.next_start_at,
            last_exit=self._last_exit(status, record),
            tasks=tuple(tasks),
            rss_bytes=usage.rss_bytes if usage else None,
            cpu_percent=usage.cpu_percent if usage else None,
            adopted=status.adopted,
            host=status.host,
            recovering=status.pid is None and _is_recovering(worker_id, record, recovery),
        )

    def _last_exit(self, status: WorkerStatus, record: WorkerRecord) -> LastExit | None:
        """Return the worker's last exit, from memory or else from its latest failure report."""
        if (last := status.last_exit) is not None:
            return LastExit(last.kind, last.text, self._ended_at.get(status.worker_id))
        if status.pid is not None or record.left_out in ("", LEFT_OUT_FINISHED):
            return None
        report = self._reports.newest(status.worker_id)
        return _reported_exit(report) if report else None

    def _no_restart_reasons(self, record: WorkerRecord) -> list[str]:
        if record.exhausted:
            return [f"gave up: {record.left_out}"]
        return [record.left_out] if record.left_out else []

    def _awaited_dependencies(
        self, config: WorkerConfig, status: WorkerStatus, record: WorkerRecord
    ) -> list[str]:
        """Return a status message that names the dependencies the worker is waiting for, if any."""
        if status.pid is not None or record.start_due is None or status.next_start_at is not None:
            return []
        not_ready = [
            worker_id
            for worker_id in config.depends_on
            if self._workers.get_status(worker_id) is HealthStatus.STARTING
        ]
        return [f"waiting for {', '.join(not_ready)} to become ready"] if not_ready else []

    def _failed_dependencies(self, config: WorkerConfig) -> list[str]:
        records = self._state.document.workers
        failed = [
            worker_id
            for worker_id in config.depends_on
            if worker_id in records and records[worker_id].left_out not in ("", LEFT_OUT_FINISHED)
        ]
        return [f"{LEFT_OUT_DEPENDENCY}: {', '.join(failed)}"] if failed else []

    def _recovery_snapshot(self, recovery: Recovery) -> RecoverySnapshot:
        def state_of(index: int) -> StepState:
            if index == recovery.at:
                return StepState.DOING
            return StepState.DONE if index < recovery.at else StepState.TO_DO

        return RecoverySnapshot(
            failed=recovery.failed,
            attempt=recovery.attempt,
            max_attempts=self._recovery.settings.max_recovery_attempts,
            started_at=recovery.started_at,
            steps=tuple(
                [
                    StepSnapshot(_STEP_LABELS[step], state_of(index))
                    for index, step in enumerate(recovery.steps)
                ]
            ),
            text=recovery.trouble,
        )

    def _tasks_by_worker(self) -> dict[str, list[str]]:
        by_worker: dict[str, list[str]] = {}
        for task_id, task in self._state.document.tasks.items():
            if task.worker_id is not None:
                by_worker.setdefault(task.worker_id, []).append(task_id)
        return by_worker

    def worker_ids(self) -> Sequence[str]:
        return list(self._workers.statuses())

    def start(self, ids: Sequence[str]) -> Mapping[str, bool]:
        self._log_command("start", ids)
        return self._recovery.start(ids)

    def stop(self, ids: Sequence[str], force: bool) -> Mapping[str, bool]:
        self._log_command("stop", ids)
        return self._recovery.stop(ids, force)

    def restart(self, ids: Sequence[str]) -> Mapping[str, bool]:
        self._log_command("restart", ids)
        return self._recovery.restart(ids)

    def kill(self, ids: Sequence[str], signal: int) -> Mapping[str, bool]:
        self._log_command(f"send {signal_name(signal)} to", ids)
        return {worker_id: self._workers.kill_worker(worker_id, signal) for worker_id in ids}

    def reload(self) -> Mapping[str, Any]:
        self._event_log.add("operator", "an operator says: reload")
        return self._reload()

    def _log_command(self, verb: str, ids: Sequence[str]) -> None:
        for worker_id in ids:
            self._event_log.add("operator", f"an operator says: {verb} {worker_id}", worker_id)

    def log_paths(self, id: str) -> Mapping[str, str]:
        status = self._workers.get_worker_status(id)
        paths = {"stdout": status.log_file, "stderr": status.error_file}
        return {stream: path for stream, path in paths.items() if path}

    def read_log(self, id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        return self._workers.read_log(id, stream, offset, bytes_max)

    def tasks(self) -> Mapping[str, Any]:
        by_worker = self._tasks_by_worker()
        worker_ids = dict.fromkeys([*self._workers.statuses(), *by_worker])
        return {
            "workers": {worker_id: by_worker.get(worker_id, []) for worker_id in worker_ids},
            "queue": self._state.task_queue(),
        }

    def failures(self, count: int) -> Sequence[Mapping[str, Any]]:
        return self._reports.latest_summaries(count)

    def failure(self, failure_id: str) -> Mapping[str, Any]:
        report = self._reports.find(failure_id)
        if report is None:
            raise UsageError(f"no failure {failure_id[:80]!r}; run `procguard failures` to list failure IDs")
        return report

    def events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        return self._event_log.since(after_seq, count)


def _is_recovering(worker_id: str, record: WorkerRecord, recovery: Recovery | None) -> bool:
    """Whether the worker is scheduled to start, or a recovery in progress may still restart it."""
    undecided = recovery is not None and not recovery.restarts_decided and worker_id in recovery.stop
    return record.wanted is not False and (undecided or record.start_due is not None)


def _reported_exit(report: Mapping[str, Any]) -> LastExit:
    """Return how the worker exited, according to a failure report.

    A hang report has no exit status, because it is written before the worker is killed. In that case, this
    returns ``ExitKind.WATCHDOG``.
    """
    exit_ = report.get("exit") or {"kind": ExitKind.WATCHDOG, "text": f"hung: {report.get('text')}"}
    kind = next((kind for kind in ExitKind if kind.value == exit_.get("kind")), ExitKind.UNKNOWN)
    return LastExit(kind, str(exit_.get("text", "")), report["at"])
