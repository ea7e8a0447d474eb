"""Records which workers should run (are *wanted*), and starts and stops workers to match.

The record is persistent, so it survives a restart of the *guard* (the process supervisor). The new guard
*adopts* the workers that are still running, and completes any interrupted start or stop request.

A stop request does not have to wait for a running failure recovery, because every start first checks, under a
lock, that the worker is still wanted.

A *task* is a unit of work that belongs to one worker at a time, initially as configured. A task becomes
*orphaned* if its worker is removed from the configuration, or if its worker fails and no other worker can
take the task. Orphaned tasks go to the next worker that starts (see ``tasks.assign_orphans``).

In a ``WorkerRecord``, ``wanted`` is None until a start or stop has been recorded. ``start_due`` is the time
of a pending start, and ``left_out`` the reason why the worker is not restarted, which may be that it has
finished. A *view* combines the record with the process state. ``update_anyway`` applies a change even if it
cannot be saved. Moving a task needs ``update_if_saved``, because a crash must not forget its new owner.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from procguard.config.worker import WorkerConfig
from procguard.errors import StateError
from procguard.guard.recovery import plan, tasks
from procguard.guard.recovery.start_queue import OnError, StartQueue
from procguard.guard.recovery.state import StateManager, task_table, with_task_table, with_workers
from procguard.guard.recovery.state_file import LEFT_OUT_DEPENDENCY, LEFT_OUT_FINISHED, Document, WorkerRecord
from procguard.guard.recovery.workers import POLL_S, Clock, Workers
from procguard.process.exits import StopReason, WorkerState
from procguard.process.restart_policy import RestartHistory

_log = logging.getLogger(__name__)


_TERMINAL_STATES = (WorkerState.FINISHED, WorkerState.FAILED)
"""The states of a worker that has ended. ``STOPPED`` is excluded, because an operator may restart it."""
_INACTIVE_STATES = (WorkerState.STOPPED, *_TERMINAL_STATES)


class DesiredState:
    """Tracks which workers should be running.

    Args:
        dependency_timeout_s: how long a worker waits for its dependencies before it starts anyway.
        recovers: whether failed workers are restarted automatically.
        on_skip: called as ``on_skip(worker_id, dependency_id, message)`` when a worker is not started because
            its dependency failed.
    """

    def __init__(
        self,
        state: StateManager,
        workers: Workers,
        clock: Clock,
        dependency_timeout_s: float,
        *,
        recovers: bool,
        on_skip: Callable[[str, str, str], object],
    ) -> None:
        self._on_skip = on_skip
        self._state = state
        self._workers = workers
        self._clock = clock
        self._dependency_timeout_s = dependency_timeout_s
        self._start_lock = threading.RLock()
        """Keeps a start from racing with ``stop`` or ``record_finished``."""
        self._stopping: Counter[str] = Counter()
        """The workers that ``stop`` is waiting for."""
        self._stop_ended = threading.Condition()
        self.start_queue = StartQueue(
            workers, clock, self._start_if_wanted, self._on_dependency_failed, auto_recovery=recovers
        )
        self._is_shutting_down = False

    # --- operator requests

    def mark_wanted(self, worker_ids: Collection[str]) -> None:
        """Record that these workers should run. Call ``start`` to start them."""
        now = self._clock.now()
        self._update_records(
            worker_ids, lambda record: replace(record, wanted=True, start_due=record.start_due or now)
        )

    def stop(self, worker_ids: Collection[str], force: bool = False) -> set[str]:
        """Mark these workers as unwanted and stop them. Returns those that could not be stopped."""
        with self._stop_ended:
            self._stopping += Counter(worker_ids)
        try:
            with self._start_lock:
                self._update_records(worker_ids, lambda record: replace(record, wanted=False, start_due=None))
            if force:
                return self._workers.stop(worker_ids, StopReason.OPERATOR, force)
            return self._workers.stop_in_order(worker_ids, StopReason.OPERATOR)
        finally:
            with self._stop_ended:
                self._stopping -= Counter(worker_ids)
                self._stop_ended.notify_all()

    def is_wanted(self, worker_id: str) -> bool:
        """Return True unless an operator has stopped the worker, or a configuration reload has removed it."""
        record = self._state.document.workers.get(worker_id)
        return record is None or record.wanted is not False

    def reset_failures(self, worker_ids: Collection[str]) -> None:
        """Reset these workers' restart counts and backoff, and re-enable recovery if it had given up."""
        now = self._clock.now()

        def reset_record(record: WorkerRecord) -> WorkerRecord:
            due = now if record.wanted else None
            return replace(record, left_out="", exhausted=False, restarts=RestartHistory(), start_due=due)

        self.start_queue.reset(worker_ids)
        self._update_records(worker_ids, reset_record)
        self._state.update_anyway(lambda document: replace(document, gave_up=None))

    def stop_for_reload(self, removed: Collection[str], changed: Collection[str]) -> set[str]:
        """Stop the workers that a configuration reload removes or changes, dependents first.

        Returns those that could not be stopped. Call ``start`` afterward for the changed workers.
        """
        self.record_reload(removed, changed)
        return self._workers.stop_in_order({*removed, *changed}, StopReason.RELOAD)

    def record_reload(self, removed: Collection[str], changed: Collection[str]) -> None:
        """Persist the stops and restarts of a configuration reload, so that they survive a guard crash."""
        now = self._clock.now()

        def change(document: Document) -> Document:
            old = {
                worker_id: document.workers.get(worker_id, WorkerRecord())
                for worker_id in (*removed, *changed)
            }
            new = {worker_id: replace(old[worker_id], wanted=False, start_due=None) for worker_id in removed}
            new |= {
                worker_id: WorkerRecord(wanted=True, start_due=now, fields=old[worker_id].fields)
                for worker_id in changed
            }
            return with_workers(document, new)

        self._state.update_anyway(change, durable=True)

    def start(
        self, worker_ids: Iterable[str], on_error: OnError = lambda worker_id, error: None
    ) -> dict[str, str]:
        """Start each wanted worker in ``worker_ids``, and return the start errors by worker.

        A worker whose dependencies are not ready waits in ``start_queue``. If its start fails after this
        method returns, only ``on_error`` receives the error.
        """
        requested = tuple(worker_ids)
        errors: dict[str, str] = {}
        if not requested:
            return errors
        self.create_tasks(requested)
        states = self._workers.states()
        self._assign_orphans(
            [worker_id for worker_id in requested if states.get(worker_id) not in plan.ALIVE_STATES]
        )
        records = self._state.document.workers
        now = self._clock.now()
        due = {worker_id: records.get(worker_id, WorkerRecord()).start_due or now for worker_id in requested}

        def failed(worker_id: str, error: str) -> None:
            _log.error("Worker %s %s", worker_id, error)
            self.clear_start_due([worker_id])
            errors[worker_id] = error
            on_error(worker_id, error)

        self.start_queue.add(due, now + self._dependency_timeout_s, failed)
        self.start_queue.advance()
        # A start that is delayed or still queued stays pending, so that a restarted guard completes it.
        self.clear_start_due(
            [
                worker_id
                for worker_id in requested
                if due[worker_id] <= now and worker_id not in self.start_queue
            ]
        )
        return dict(errors)

    def create_tasks(self, worker_ids: Iterable[str]) -> None:
        """Create these workers' configured tasks. Existing tasks stay with their current workers."""
        configured = {
            worker_id: config.tasks
            for worker_id in worker_ids
            if (config := self._workers.config_of(worker_id))
        }

        def change(document: Document) -> Document:
            table = task_table(document)
            for worker_id, names in configured.items():
                for name in names:
                    if name not in table.tasks:
                        table = tasks.add(table, name, None, worker_id)
            return document if table.tasks is document.tasks else with_task_table(document, table)

        self._state.update_anyway(change, durable=True)

    def with_orphans(self, document: Document, starting: Collection[str]) -> Document:
        """Assign orphaned tasks to the starting workers. Returns ``document`` itself if nothing changes."""
        configs = {worker_id: self._workers.config_of(worker_id) for worker_id in starting}
        takers = [worker_id for worker_id, config in configs.items() if config is None or config.takes_tasks]
        configured = {
            name: worker_id for worker_id, config in configs.items() if config for name in config.tasks
        }
        table = task_table(document)
        given = tasks.assign_orphans(table, starting, takers, configured)
        return document if given is table else with_task_table(document, given)

    def start_when_due(
        self,
        due: Mapping[str, float],
        *,
        deadline: float,
        interrupted: Callable[[], bool] = lambda: False,
        should_yield: Callable[[], bool] = lambda: False,
    ) -> dict[str, str]:
        """Start each worker once its dependencies are ready. Blocks, and returns the errors by worker.

        Args:
            due: the earliest start time of each worker, in monotonic seconds.
            deadline: after this time, workers start without waiting for their dependencies.
            interrupted: polled; return True to cancel the remaining starts.
            should_yield: polled; return True to stop blocking and leave the remaining starts in
                ``start_queue``.
        """
        errors: dict[str, str] = {}
        self.start_queue.add(due, deadline, errors.__setitem__)
        while True:
            self.start_queue.advance()
            if not any(worker_id in self.start_queue for worker_id in due):
                return errors
            if self._clock.closing.is_set() or interrupted():
                self.start_queue.cancel(due)
                return errors
            if should_yield():
                return errors
            self._clock.sleep(POLL_S)

    # --- worker events

    def clear_start_due(self, worker_ids: Collection[str]) -> None:
        """Clear these workers' pending starts."""
        self._update_records(worker_ids, lambda record: replace(record, start_due=None))

    def record_finished(self, worker_ids: Collection[str]) -> None:
        """Record that these workers exited successfully. Workers that are running again are skipped."""
        with self._start_lock:
            states = self._workers.states()
            still_finished = [
                worker_id for worker_id in worker_ids if states.get(worker_id) is WorkerState.FINISHED
            ]
            self._update_records(
                still_finished, lambda record: replace(record, left_out=LEFT_OUT_FINISHED, start_due=None)
            )

    def close(self) -> None:
        """Prepare for a graceful shutdown, before the workers are stopped.

        Forget which workers have finished, so that the next guard runs the whole job again.

        If the job is still running, also mark every wanted worker as due to start, unless it has failed
        permanently. The next guard starts marked workers normally, whereas it may treat an unmarked dead
        worker as crashed.
        """
        now = self._clock.now()
        has_live_workers = any(view.is_alive for view in self._workers.views().values())

        def change(record: WorkerRecord) -> WorkerRecord:
            if record.left_out not in ("", LEFT_OUT_FINISHED):
                return record
            due = record.start_due
            if has_live_workers and record.wanted:
                due = due or now
            return replace(record, left_out="", start_due=due)

        self._update_records(self._state.document.workers.keys(), change)
        if self._workers.running_locally():
            self._is_shutting_down = True
            self._state.update_anyway(lambda document: replace(document, ending=True))

    def record_shutdown_complete(self) -> None:
        """If all local workers have exited, record that the shutdown begun by ``close`` is complete."""
        if self._is_shutting_down and not self._workers.running_locally():
            self._state.update_anyway(lambda document: replace(document, ending=False))

    # --- after the guard was killed

    def finish_interrupted_shutdown(self) -> None:
        """If the previous guard was killed during its shutdown, stop the workers that it left running."""
        if self._state.document.ending:
            if left := sorted(self._workers.running_locally()):
                _log.warning("The previous guard was killed while stopping %s", ", ".join(left))
                self._workers.stop_in_order(left, StopReason.SHUTDOWN)
            self._state.update_anyway(lambda document: replace(document, ending=False))

    def reconcile(self, among: Collection[str] | None = None) -> None:
        """Stop the workers that are running but not wanted.

        For the other running workers, any recorded failure or pending start is stale, and is cleared.

        Args:
            among: the workers to check, or None for all workers.
        """
        with self._stop_ended:
            # A worker that an operator is stopping must not be stopped twice, or before its dependents.
            self._stop_ended.wait_for(
                lambda: not any(among is None or worker_id in among for worker_id in self._stopping)
            )
            views = {
                worker_id: view
                for worker_id, view in self._workers.views().items()
                if among is None or worker_id in among
            }
        self._workers.stop(
            [worker_id for worker_id, view in views.items() if view.is_alive and view.wanted is False],
            StopReason.OPERATOR,
        )
        still_running = [
            worker_id for worker_id, view in views.items() if view.is_alive and view.wanted is not False
        ]
        # In case the state file was lost
        self.create_tasks([worker_id for worker_id in still_running if views[worker_id].wanted is None])
        self._update_records(
            still_running, lambda record: replace(record, left_out="", exhausted=False, start_due=None)
        )
        # Remote workers do not stop with the guard, so they may have finished while no guard was running.
        self.clear_start_due(
            [worker_id for worker_id, view in views.items() if view.state is WorkerState.FINISHED]
        )

    def missing(self, configured: Collection[str]) -> list[str]:
        """Return the workers that should be running but are not.

        Workers in ``configured`` count as wanted if nothing has been recorded about them.
        """
        return [
            worker_id
            for worker_id, view in self._workers.views().items()
            if not view.is_alive
            and view.state not in (WorkerState.WAITING, WorkerState.FINISHED)
            and not view.stays_stopped
            and (view.wanted or (view.wanted is None and worker_id in configured))
        ]

    def crashed_between_guards(self, missing: Iterable[str]) -> list[str]:
        """Return the workers in ``missing`` that crashed while no guard was running.

        A worker with ``on_supervisor_death: kill`` is expected to die with the guard, and does not count as
        crashed. If no worker has survived, the result is empty, and the whole job gets a normal start.
        """
        views = self._workers.views()
        if not any(view.is_alive for view in views.values()):
            return []
        return [
            worker_id
            for worker_id in missing
            if views[worker_id].wanted
            and views[worker_id].start_due is None
            and not self._dies_with_guard(worker_id)
        ]

    # --- completion

    def completion(self, *, recovers: bool) -> Completion | None:
        """Return the job's final result, or None if a worker may still run or there are no workers."""
        states = self._workers.states()
        if not states:
            return None
        configs = {worker_id: self._workers.config_of(worker_id) for worker_id in states}
        return completion_of(states, self._state.document.workers, configs, recovers=recovers)

    # --- internals

    def _start_if_wanted(self, worker_id: str, due: float) -> str:
        with self._start_lock:
            return self._workers.start(worker_id, due) if self._prepare_start(worker_id) else ""

    def _on_dependency_failed(self, worker_id: str, dependency: str) -> None:
        reason = f"{LEFT_OUT_DEPENDENCY}: {dependency}"
        self._update_records([worker_id], lambda record: replace(record, left_out=reason, start_due=None))
        self._on_skip(worker_id, dependency, reason)

    def _prepare_start(self, worker_id: str) -> bool:
        """Return whether the worker is wanted. If it is, also clear any record that it has finished."""
        if not self.is_wanted(worker_id):
            return False
        record = self._state.document.workers.get(worker_id)
        if record is not None and record.left_out == LEFT_OUT_FINISHED:
            self._update_records([worker_id], lambda record: replace(record, left_out=""))
        return True

    def _dies_with_guard(self, worker_id: str) -> bool:
        config = self._workers.config_of(worker_id)
        return config is not None and config.on_supervisor_death == "kill"

    def _assign_orphans(self, starting: Collection[str]) -> None:
        """Assign orphaned tasks to the starting workers. The tasks stay orphaned if saving fails."""
        if self.with_orphans(self._state.document, starting) is not self._state.document:
            try:
                self._state.update_if_saved(lambda document: self.with_orphans(document, starting))
            except StateError as error:
                _log.error("Tasks stay in the queue because the state could not be saved: %s", error)

    def _update_records(
        self, worker_ids: Collection[str], change: Callable[[WorkerRecord], WorkerRecord]
    ) -> None:
        """Apply ``change`` to these workers' records, with at most one disk write."""

        def changed(document: Document) -> Document:
            records = {worker_id: document.workers.get(worker_id, WorkerRecord()) for worker_id in worker_ids}
            after = {
                worker_id: new for worker_id, record in records.items() if (new := change(record)) != record
            }
            return with_workers(document, after) if after else document

        self._state.update_anyway(changed, durable=True)


class Completion(NamedTuple):
    """The final result after all workers have exited and none will restart automatically."""

    failed: tuple[str, ...]
    """The workers that did not exit successfully."""

    @property
    def text(self) -> str:
        return f"failed permanently: {', '.join(self.failed)}" if self.failed else "every worker has finished"


def completion_of(
    states: Mapping[str, WorkerState],
    records: Mapping[str, WorkerRecord],
    configs: Mapping[str, WorkerConfig | None],
    *,
    recovers: bool,
) -> Completion | None:
    """Return the job's final result, or None if a worker may still run. Do not call during a recovery.

    Args:
        recovers: whether automatic restarts are enabled.
    """
    failed = []
    for worker_id, state in states.items():
        record = records.get(worker_id, WorkerRecord())
        config = configs.get(worker_id)
        if _may_run(state, record, config.restart if config is not None else "on_failure", recovers):
            return None
        if state is not WorkerState.FINISHED and not _had_finished(state, record):
            failed.append(worker_id)
    return Completion(tuple(failed))


def _may_run(state: WorkerState, record: WorkerRecord, restart: str, recovers: bool) -> bool:
    """Return whether the worker is running, will start automatically, or may be started by an operator."""
    if record.start_due is not None:
        return True
    if _had_finished(state, record) or (
        state in _INACTIVE_STATES and record.left_out.startswith(LEFT_OUT_DEPENDENCY)
    ):
        return False
    # This includes a worker that an operator has stopped, so that the guard stays up to start it again.
    if state not in _TERMINAL_STATES:
        return True
    if state is WorkerState.FINISHED:
        return recovers and restart == "always"
    return recovers and not record.left_out and not record.exhausted and restart != "never"


def _had_finished(state: WorkerState, record: WorkerRecord) -> bool:
    """Return whether the record shows a clean exit. A restarted guard sees such a worker as ``STOPPED``."""
    return record.left_out == LEFT_OUT_FINISHED and state in _INACTIVE_STATES
