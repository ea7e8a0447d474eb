"""Applies a changed configuration file to a running guard (ProcGuard's process supervisor).

New workers start, removed ones stop, changed ones restart, and the rest keep running. Stopping a worker for a
reload does not count as a failure. New and changed workers begin with an empty failure history.

If the guard is killed during a reload, the next guard completes it by comparing the running workers with the
current configuration. This works even if the file has changed again.

A removed worker's tasks (its assigned units of work) go to the worker whose configuration now lists them, or
else to the next worker that starts. They move only after all processes of the removed worker have exited, so
that a task never runs on two workers.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from procguard.config.worker import WorkerConfig
from procguard.errors import StateError, UsageError
from procguard.guard.communication.base import CommunicationAdapter
from procguard.guard.config.schema import GuardConfig, replica_id_of
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.config_diff import WorkerChanges, changed_keys, diff_workers
from procguard.guard.recovery.desired_state import DesiredState
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.plan import ALIVE_STATES
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.state_file import LEFT_OUT_DEPENDENCY
from procguard.process.exits import StopReason
from procguard.process.manager import ProcessManager
from procguard.process.orphans import find_by_token
from procguard.process.records import RecordBook

_log = logging.getLogger(__name__)


class ReloadResult(NamedTuple):
    workers: Mapping[str, str]
    """The action per worker, in file order: ``started``, ``restarted``, ``stopped`` or ``unchanged``."""
    troubles: Mapping[str, str]
    """An error message for each worker that the reload had trouble updating."""
    needs_restart: tuple[str, ...]
    """Changed keys that take effect only after a guard restart."""

    def __str__(self) -> str:
        workers_by_action: dict[str, list[str]] = {}
        for worker_id, what in self.workers.items():
            if worker_id not in self.troubles:
                workers_by_action.setdefault(what, []).append(worker_id)
        workers_by_action.pop("unchanged", None)
        return (
            "; ".join(f"{what} {', '.join(ids)}" for what, ids in workers_by_action.items())
            or "no workers changed"
        )

    def log(self) -> None:
        _log.info("Configuration reloaded: %s", self)
        for worker_id, why in self.troubles.items():
            _log.error("Reload incomplete: %s %s", worker_id, why)
        if self.needs_restart:
            _log.warning("Restart the guard to apply these settings: %s", ", ".join(self.needs_restart))


class Reload:
    """Applies configuration reloads. No other class modifies ``configs``, the workers' current settings."""

    def __init__(
        self,
        configs: dict[str, WorkerConfig],
        manager: ProcessManager,
        monitor: ProcessMonitor,
        recovery: FailureHandler,
        state: StateManager,
        adapter: CommunicationAdapter,
        worker_exists: Callable[[str], bool],
    ) -> None:
        self._worker_exists = worker_exists
        self._configs = configs
        self._manager = manager
        self._monitor = monitor
        self._recovery = recovery
        self._state = state
        self._adapter = adapter

    def apply(self, before: GuardConfig, after: GuardConfig) -> ReloadResult:
        """Update the workers to match the new configuration, ``after``.

        A stopped worker is started only if its settings changed. Call ``finish`` afterward, unless the guard
        is shutting down. In that case, the next guard completes the reload.
        """
        settings_before = before.model_dump(exclude={"workers"})
        settings_after = after.model_dump(exclude={"workers"})
        self._state.update_anyway(lambda document: replace(document, reloading=True), durable=True)
        errors: dict[str, str] = {}
        configs = {worker.worker_id: worker for worker in after.workers}
        change = WorkerChanges((), (), (), ())

        def prepare(desired: DesiredState) -> Collection[str]:
            nonlocal change
            change = self._diff_configs(configs)
            desired.record_reload(change.stopped, change.to_start)
            return [*change.stopped, *change.to_start]

        def start(desired: DesiredState, _: Collection[str]) -> None:
            # ``replace_workers`` has already stopped the outdated workers, but a concurrent recovery may have
            # restarted some of them with their old settings. Stop any such workers now.
            unkillable = self._apply_change(desired, change, configs)
            errors.update(dict.fromkeys(sorted(unkillable), "could not be stopped"))
            self._update_adapter(before, after)
            desired.start(
                [worker_id for worker_id in change.to_start if worker_id not in unkillable],
                errors.__setitem__,
            )

        # This stops the workers that ``prepare`` returns, and then calls ``start``. It holds the recovery
        # lock in both callbacks, but not during the stop, which can be slow.
        self._recovery.replace_workers(prepare, StopReason.RELOAD, start)
        records = self._state.document.workers
        for worker_id in change.to_start:
            if worker_id in records and records[worker_id].left_out.startswith(LEFT_OUT_DEPENDENCY):
                errors[worker_id] = f"was not started because {records[worker_id].left_out}"
        actions = {worker_id: what for what, ids in change._asdict().items() for worker_id in ids}
        return ReloadResult(
            workers={
                worker_id: actions[worker_id]
                for worker_id in (*[worker.worker_id for worker in after.workers], *change.stopped)
            },
            troubles=errors,
            needs_restart=tuple(changed_keys(settings_before, settings_after)),
        )

    def resume(self, desired: DesiredState) -> None:
        """Complete a reload that the previous guard left unfinished, if any, and forget removed workers.

        Call this at startup, after adopting the previous guard's running workers. It does not start any
        workers.
        """
        if not self._state.document.reloading:
            self._forget_removed()
            return
        _log.warning("Resuming a reload that the previous guard did not finish")
        now = time.monotonic()
        records = self._state.document.workers
        # The reload has recorded a pending start for each worker that it had yet to restart or start.
        due = [
            worker_id
            for worker_id, record in records.items()
            if record.start_due is not None and record.start_due <= now
        ]
        configs = dict(self._configs)
        self._apply_change(desired, self._diff_configs(configs, due), configs)

    def finish(self) -> None:
        if self._state.document.reloading:
            self._state.update_anyway(lambda document: replace(document, reloading=False), durable=True)

    def _diff_configs(
        self, after: Mapping[str, WorkerConfig], treat_as_outdated: Collection[str] = ()
    ) -> WorkerChanges:
        # *Strangers* are workers that an earlier guard left running, and that this configuration lacks.
        # Adding them to the old settings makes the diff stop them.
        self._configs.update(self._manager.adopt_strangers())
        statuses = self._manager.statuses()
        return diff_workers(
            self._configs,
            after,
            running=[worker_id for worker_id, status in statuses.items() if status.state in ALIVE_STATES],
            outdated=[
                worker_id
                for worker_id, status in statuses.items()
                if status.outdated or worker_id in treat_as_outdated
            ],
        )

    def _apply_change(
        self, desired: DesiredState, change: WorkerChanges, after: Mapping[str, WorkerConfig]
    ) -> set[str]:
        """Stop removed and changed workers, and register the new settings.

        Returns the workers that could not be stopped.
        """
        unkillable = desired.stop_for_reload(change.stopped, change.to_start)
        for worker_id in change.stopped:
            self._unregister(worker_id)
        for worker_id in change.to_start:
            self._configs[worker_id] = after[worker_id]
            self._manager.register_worker_config(worker_id, after[worker_id])
            self._monitor.register_worker(worker_id, after[worker_id])
        self._forget_removed()
        # Create the tasks now, because a concurrent recovery may start these workers before the reload does.
        desired.create_tasks(change.to_start)
        return unkillable

    def _unregister(self, worker_id: str) -> None:
        try:
            self._manager.unregister_worker(worker_id)
        except UsageError as error:  # the worker survived SIGKILL, so it stays registered with its tasks
            _log.error("%s", error)
            return
        self._monitor.unregister_worker(worker_id)
        del self._configs[worker_id]

    def _forget_removed(self) -> None:
        with contextlib.suppress(StateError):  # StateManager has already logged the write error
            known = [
                worker_id for worker_id in self._state.document.workers if self._worker_exists(worker_id)
            ]
            statuses = self._manager.statuses()
            starting = [
                worker_id
                for worker_id in self._configs
                if worker_id in statuses and statuses[worker_id].state not in ALIVE_STATES
            ]
            new_owners = {
                task_id: worker_id for worker_id in starting for task_id in self._configs[worker_id].tasks
            }
            forget_removed_workers(self._state, known, self._manager.state_dir, new_owners)

    def _update_adapter(self, before: GuardConfig, after: GuardConfig) -> None:
        known = {worker.worker_id for worker in before.workers}
        wanted = {worker.worker_id: replica_id_of(worker) for worker in after.workers}
        try:
            for worker_id in known - wanted.keys():
                self._adapter.unregister_worker(worker_id)
            self._adapter.set_replica_ids(wanted)
            for worker_id in wanted.keys() - known:
                self._adapter.register_worker(worker_id)
        except Exception:  # noqa: BLE001 - a third-party adapter must not abort the reload
            _log.exception("Could not update the adapter's worker list")


def forget_removed_workers(
    state: StateManager, configured: Collection[str], state_dir: Path, new_owners: Mapping[str, str]
) -> list[str]:
    """Delete the state of removed workers that have exited, and return their IDs.

    A worker counts as removed if any guard has started or stopped it before and it is missing from
    ``configured``. The first condition protects workers that appear only in the state file, such as a remote
    worker that has not connected yet.

    Args:
        state_dir: the ``ProcessManager``'s state directory, used to find the workers' processes.
        new_owners: maps each task ID to the worker that receives it in the new configuration, and that has
            not started yet. A removed worker's tasks move directly to these workers, because a recovery might
            start another worker first, which would take the tasks.

    Raises:
        StateError: the change was applied in memory but could not be saved.
    """
    removed = [
        worker_id
        for worker_id, record in state.document.workers.items()
        if record.wanted is not None and worker_id not in configured
    ]
    if not removed:
        return []
    living = _workers_with_live_processes(removed, state_dir)
    for worker_id in removed:
        if tasks := ", ".join(state.tasks_of(worker_id)):
            what = (
                " but is still running, so it keeps its tasks"
                if worker_id in living
                else (
                    "; its tasks go to the worker that lists them in `tasks`, or to the next worker that "
                    "starts"
                )
            )
            _log.warning("%s is no longer in the configuration%s: %s", worker_id, what, tasks)
    forgotten = [worker_id for worker_id in removed if worker_id not in living]
    for worker_id in forgotten:
        for task_id in state.tasks_of(worker_id):
            if task_id in new_owners:
                state.assign_task(task_id, new_owners[task_id])
        state.forget_worker(worker_id)
    return forgotten


def _workers_with_live_processes(worker_ids: Collection[str], state_dir: Path) -> set[str]:
    book = RecordBook(state_dir)
    keys = {book.key_of(worker_id): worker_id for worker_id in worker_ids}
    tagged = {keys[key] for key in find_by_token(keys.keys())}
    recorded = {worker_id for worker_id, record in book.read_all().items() if record.is_running()}
    return tagged | (recorded & set(worker_ids))
