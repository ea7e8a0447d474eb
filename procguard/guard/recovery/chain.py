"""The steps by which the *guard* (the process supervisor) recovers from worker failures.

Worker B crashes while A is running, with ``stop_all_on_failure``. ``FailureHandler`` calls ``begin``, which
saves a ``Recovery`` with ``failed=(B,)`` and ``stop=(A, B)``. ``run`` then takes these steps, and saves its
progress so that a restarted guard can continue:

1. ``_checkpoint`` calls the user's hook, if any, so that A can save its state.
2. ``_stop`` stops A, and decides on ``start=(A, B)``. A worker that will not restart goes into ``left_out``
   instead, with the reason. B's *tasks* (units of work) may move to other workers.
3. ``_restart`` starts each worker once those in its ``depends_on`` are ready. B's backoff does not block this
   step: the process manager starts B on its own timer, at B's ``start_due``.
4. ``_await_ready`` waits until the workers are ready, if an adapter reports that.
5. ``_resume`` calls the ``after_restart`` hook, if any.

A failed step is retried, up to ``max_recovery_attempts`` attempts in total, each limited by
``recovery_timeout``. After the last one, the whole job stays stopped. Without ``stop_all_on_failure``, only a
worker that could not be stopped or started does, and one that is merely not ready keeps running.

The guard's state is an immutable ``Document``, with a *record* per worker. A *view* adds the worker's process
state. ``update_anyway(change)`` applies a change even on a full disk. Task moves use ``update_if_saved``,
because a guard crash could otherwise leave a task on two workers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from procguard.errors import StateError
from procguard.guard.config.schema import RecoveryConfig
from procguard.guard.recovery import plan, tasks
from procguard.guard.recovery.desired_state import DesiredState
from procguard.guard.recovery.failures import FailureQueue, FailureReport, OutcomeKind, RecoveryOutcome
from procguard.guard.recovery.hooks import Hooks
from procguard.guard.recovery.plan import Decision, Recovery, RecoveryPolicy, Step
from procguard.guard.recovery.state import StateManager, task_table, with_task_table, with_workers
from procguard.guard.recovery.state_file import Document, PermanentFailure, WorkerRecord
from procguard.guard.recovery.workers import Clock, Workers
from procguard.process.exits import Stop, StopReason, WorkerState
from procguard.process.restart_policy import backoff_delay

_log = logging.getLogger(__name__)

EXIT_GAVE_UP = 1
"""The guard's exit code after recovery fails permanently."""
ATTEMPT_DELAY_S = 1.0
"""Delay before the second attempt. It doubles with each further attempt."""
ATTEMPT_DELAY_MAX_S = 30.0


class Chain:
    """Runs the steps of one recovery at a time. Call ``begin``, then ``run``."""

    def __init__(
        self,
        state: StateManager,
        workers: Workers,
        desired: DesiredState,
        failures: FailureQueue,
        hooks: Hooks,
        settings: RecoveryConfig,
        clock: Clock,
        others_waiting: Callable[[], bool],
    ) -> None:
        self._has_waiting_threads = others_waiting
        self._deferred: dict[str, Recovery] = {}
        """For each deferred worker, the recovery as of its restart step, where the follow-up continues."""
        self._state = state
        self._workers = workers
        self._desired = desired
        self._failures = failures
        self._hooks = hooks
        self._settings = settings
        self._clock = clock
        self._stop_reasons: Mapping[str, Stop] = {}
        """Why each failed worker is being stopped. Cleared after the stop."""
        self._start_time = self._deadline = 0.0
        self._step_handlers = {
            Step.CHECKPOINT: self._checkpoint,
            Step.STOP: self._stop,
            Step.RESTART: self._restart,
            Step.READY: self._await_ready,
            Step.RESUME: self._resume,
        }

    def begin(self) -> bool:
        """Plan and record the next recovery. Returns False if there is nothing to recover.

        In order of priority: failed workers, ``restart: always`` workers that exited cleanly, deferred
        workers (see ``_restart``).
        """
        exited = self._failures.take()
        after_clean_exit = not exited
        if after_clean_exit:
            exited = self._failures.take(finished=True)
        self._stop_reasons = exited
        if not exited:
            return self._begin_follow_up()
        _log.warning("Starting recovery of %s", ", ".join(exited))
        reassign = self._settings.task_reassignment
        rules = (
            RecoveryPolicy(stop_all=False)
            if after_clean_exit
            else RecoveryPolicy(self._settings.stop_all_on_failure, reassign)
        )
        with_checkpoint = self._hooks.saves and not after_clean_exit
        states = self._workers.states()
        context = self._workers.describe(exited)

        def change(document: Document) -> Document:
            views = self._workers.views(document, states)
            recovery = plan.new_recovery(
                document.chains_count + 1,
                exited,
                views,
                task_table(document),
                rules,
                started_at=self._clock.unix_now(),
                with_checkpoint=with_checkpoint,
                # After a clean exit, skip the readiness wait, which would delay recoveries from crashes.
                wait_until_ready=self._hooks.reports_readiness and not after_clean_exit,
                context=context,
                finished=after_clean_exit,
            )
            return _with_new_recovery(document, recovery, views)

        # If there is nothing to checkpoint or stop, do not write the new recovery to disk yet. If the guard
        # crashes before the next write, the restarted guard simply detects the same failures again.
        concerned = states if rules.stop_all or rules.reassign else exited
        idle = not with_checkpoint and not any(
            states[worker_id] in plan.ALIVE_STATES for worker_id in concerned
        )
        self._state.update_anyway(change, later=idle)
        return True

    def _begin_follow_up(self) -> bool:
        """Begin a follow-up recovery if a deferred worker is no longer waiting for its dependencies."""
        for worker_id in [
            worker_id for worker_id in self._deferred if worker_id not in self._desired.start_queue
        ]:
            recovery = self._deferred.pop(worker_id)
            view = self._workers.views().get(worker_id)
            if view is not None and view.should_run:
                only = (worker_id,)
                self._set_recovery(
                    replace(recovery, failed=only, stop=only, start=only, moves=(), left_out=())
                )
                return True
        return False

    def run(self) -> RecoveryOutcome:
        """Execute the recovery's remaining steps."""
        self._start_time = self._clock.now()
        self._deadline = self._start_time + self._settings.recovery_timeout
        recovery = self._current_recovery()
        if recovery.step in (Step.READY, Step.RESUME):
            # A previous guard was interrupted after the restart step. The workers may have died together with
            # that guard, so repeat the step.
            self._set_recovery(replace(recovery, at=recovery.steps.index(Step.RESTART)))
        while True:
            recovery = self._current_recovery()
            # Only a recovery that stops all workers becomes hopeless, at a restart limit or its last attempt.
            if recovery.hopeless:
                return self._give_up(recovery, recovery.hopeless)
            if recovery.step is None:
                return self._finish(recovery)
            if self._clock.closing.is_set():
                return self._make_outcome(OutcomeKind.INTERRUPTED, recovery)
            if self._must_stop_again(recovery):
                self._stop_again(recovery)
                continue
            if error := self._step_handlers[recovery.step](recovery):
                # A readiness timeout is retried from the stop step. Any other error retries the same step.
                self._next_attempt(error, from_stop_step=recovery.step is Step.READY)
            elif self._clock.now() > self._deadline:
                self._next_attempt(self._timeout_message("took longer than"), from_stop_step=False)

    # --- steps: each returns an error message or "". It marks itself complete, unless it has failed or was
    # interrupted by a shutdown or a new failure, which ``run`` then handles.

    def _checkpoint(self, recovery: Recovery) -> str:
        self._hooks.before_stop(recovery.stop, self._deadline)
        self._complete_step()
        return ""

    def _stop(self, recovery: Recovery) -> str:
        unkillable: set[str] = set()
        # More workers may fail during a stop, so repeat it until no new failure has arrived.
        to_stop = self._merge_new_failures() or recovery.stop
        while to_stop:
            unkillable = self._workers.stop(to_stop, reason_overrides=self._stop_reasons)
            self._stop_reasons = {}  # the stop reasons must not carry over to new processes
            to_stop = self._merge_new_failures()
        # Unreachable remote workers are not an error: they restart when their node reconnects.
        unkillable -= self._workers.unreachable()
        recovery = self._current_recovery()
        if unkillable and (recovery.stop_all or not self._is_last_attempt(recovery)):
            return f"{', '.join(sorted(unkillable))} could not be stopped"
        self._decide_restarts(unkillable)
        return ""

    def _restart(self, recovery: Recovery) -> str:
        """Start the workers, each after its dependencies.

        Recoveries and operator commands run one at a time, so a slow dependency would block them all. If one
        is waiting, this step *defers* the workers that have not started, and the recovery finishes without
        them. A follow-up recovery runs their remaining steps. A recovery that stops all workers never defers.
        """

        def should_defer() -> bool:
            return not recovery.stop_all and (self._has_waiting_threads() or self._failures.has_more())

        due = self._due_starts(recovery)
        self._deferred = {
            worker_id: earlier for worker_id, earlier in self._deferred.items() if worker_id not in due
        }
        errors = self._desired.start_when_due(
            due,
            deadline=self._deadline,
            interrupted=lambda: self._must_stop_again(recovery),
            should_yield=should_defer,
        )
        self._drop_unstarted(recovery, due)
        if errors and (recovery.stop_all or not self._is_last_attempt(recovery)):
            return "; ".join(f"{worker_id} {error}" for worker_id, error in sorted(errors.items()))
        if not self._clock.closing.is_set() and not self._must_stop_again(recovery):
            self._complete_restart_step(errors)
        return ""

    def _due_starts(self, recovery: Recovery) -> dict[str, float]:
        """Return when to start each worker, except those that have since finished or been removed."""
        records = self._state.document.workers
        configured = self._workers.states()
        return {
            worker_id: records[worker_id].start_due or 0.0
            for worker_id in recovery.start
            if worker_id in configured and worker_id in records and not records[worker_id].left_out
        }

    def _drop_unstarted(self, recovery: Recovery, due: Collection[str]) -> None:
        """Remove the deferred and the skipped workers from the recovery, so that it does not await them."""
        # ``start_queue`` holds the workers that still wait for a dependency.
        deferred = {worker_id: recovery for worker_id in due if worker_id in self._desired.start_queue}
        self._deferred |= deferred
        # If that dependency fails permanently, the queue skips the worker and marks it as failed too.
        skipped = {
            worker_id
            for worker_id, view in self._workers.views().items()
            if worker_id in due and view.failed_permanently
        }
        if unstarted := skipped | deferred.keys():
            started = tuple(worker_id for worker_id in recovery.start if worker_id not in unstarted)
            self._set_recovery(replace(recovery, start=started))

    def _await_ready(self, recovery: Recovery) -> str:
        may_restart_finished = True
        while True:
            if may_restart_finished:
                may_restart_finished = self._restart_finished_workers(recovery)
            # Start workers whose dependencies are now ready, because a training quorum may need them.
            self._desired.start_queue.advance()
            awaited = self._active_restarted_workers(recovery)
            if not awaited or self._hooks.ready(awaited, self._deadline):
                break
            if self._clock.closing.is_set() or self._must_stop_again(recovery):
                return ""
            if self._clock.now() >= self._deadline:
                return self._timeout_message("the workers were not ready within")
        self._complete_step()
        return ""

    def _restart_finished_workers(self, recovery: Recovery) -> bool:
        """Restart ``restart: always`` workers that exit cleanly during the readiness wait.

        A training quorum may not form without them. Returns False if one fails to start; the next recovery
        then retries it.
        """
        ended = self._failures.take(finished=True)
        if not ended:
            return True
        states = self._workers.states()

        def change(document: Document) -> Document:
            views = self._workers.views(document, states)
            table = task_table(document)
            # This recovery is never run or saved. It only lets ``decide_restarts`` apply the limits and
            # backoff.
            own_recovery = plan.new_recovery(
                recovery.number, ended, views, table, RecoveryPolicy(stop_all=False), finished=True
            )
            decision = plan.decide_restarts(own_recovery, views, table, self._clock.now(), self._clock.jitter)
            assert document.recovery is not None
            left_out = {**dict(document.recovery.left_out), **decision.left_out}
            start = tuple([worker_id for worker_id in document.recovery.start if worker_id not in left_out])
            after = replace(document.recovery, start=start, left_out=tuple(sorted(left_out.items())))
            return replace(_apply_restart_decision(document, decision), recovery=after)

        self._state.update_anyway(change)
        records = self._state.document.workers
        due = {
            worker_id: at
            for worker_id in ended
            if worker_id in records and (at := records[worker_id].start_due) is not None
        }
        _log.info("%s exited successfully; restarting: %s", ", ".join(ended), ", ".join(due) or "none")
        errors = self._desired.start_when_due(
            due, deadline=self._deadline, interrupted=lambda: self._must_stop_again(recovery)
        )
        self._desired.clear_start_due([worker_id for worker_id, at in due.items() if at <= self._clock.now()])
        if errors:
            self._failures.put(FailureReport(dict.fromkeys(errors), finished=True))
        return not errors

    def _resume(self, recovery: Recovery) -> str:
        self._hooks.after_restart(self._active_restarted_workers(recovery), self._deadline)
        self._complete_step()
        return ""

    # --- helpers

    def _decide_restarts(self, unkillable: set[str]) -> None:
        """Complete the stop step by recording each worker's restart time and any task reassignments."""
        document = self._state.document
        states = self._workers.states()
        stop = self._current_recovery().stop
        dead = [
            worker_id
            for worker_id, state in states.items()
            if worker_id in stop and state not in plan.ALIVE_STATES
        ]

        def change(document: Document, reassign_tasks: bool) -> Document:
            recovery = document.recovery
            assert recovery is not None
            decision = plan.decide_restarts(
                recovery if reassign_tasks else replace(recovery, reassign=False),
                self._workers.views(document, states),
                task_table(document),
                self._clock.now(),
                self._clock.jitter,
                unkillable,
            )
            decided = _apply_restart_decision(document, decision)
            starting = [worker_id for worker_id in dead if worker_id in decision.start_times]
            # *Orphans* are tasks that have lost their worker. They go to the workers that start now.
            return self._desired.with_orphans(decided, starting) if reassign_tasks else decided

        try:
            # ``with_orphans`` returns the same document if it assigns nothing. So this tests whether any task
            # may move, in which case the change must be saved to take effect.
            if (
                self._current_recovery().reassign
                or self._desired.with_orphans(document, dead) is not document
            ):
                self._state.update_if_saved(lambda document: change(document, reassign_tasks=True))
            else:
                self._state.update_anyway(lambda document: change(document, reassign_tasks=False))
        except StateError as error:
            _log.error("Tasks were not reassigned because the state could not be saved: %s", error)
            self._state.update_anyway(lambda document: change(document, reassign_tasks=False))
        for worker_id, why in self._current_recovery().left_out:
            _log.warning("Worker %s will not be restarted: %s", worker_id, why)

    def _complete_restart_step(self, errors: Mapping[str, str]) -> None:
        """Complete the restart step. The workers in ``errors`` have no attempts left, and stay stopped."""
        now = self._clock.now()

        def change(document: Document) -> Document:
            recovery = document.recovery
            assert recovery is not None
            # Keep a ``start_due`` that is still in the future, so that a restarted guard honors the delay.
            records = document.workers
            changed = {
                worker_id: replace(records[worker_id], start_due=None)
                for worker_id in recovery.start
                if worker_id in records and (records[worker_id].start_due or now) <= now
            }
            for worker_id, error in errors.items():
                changed[worker_id] = replace(records[worker_id], start_due=None, left_out=error)
            left_out = {**dict(recovery.left_out), **errors}
            start = tuple([worker_id for worker_id in recovery.start if worker_id not in errors])
            recovery = replace(
                plan.next_step(recovery), start=start, left_out=tuple(sorted(left_out.items()))
            )
            return replace(with_workers(document, changed), recovery=recovery)

        last = self._current_recovery().steps[-1] is Step.RESTART
        # After the last step, skip the disk write, because ``_finish`` is about to save the state.
        self._state.update_anyway(change, later=last)

    def _merge_new_failures(self) -> tuple[str, ...]:
        """Add newly reported failures to the recovery. Return the workers to stop, or () if none are new."""
        recovery = self._current_recovery()
        after_clean_exit = recovery.finished  # such a recovery leaves crashes to the next one
        failed = {} if after_clean_exit else self._failures.take()
        if not failed:
            return ()
        self._stop_reasons = {**self._stop_reasons, **failed}
        table = task_table(self._state.document)
        recovery = plan.with_failures(recovery, failed, self._workers.views(), table)
        self._set_recovery(recovery)
        return recovery.stop

    def _must_stop_again(self, recovery: Recovery) -> bool:
        """With ``stop_all_on_failure``, a new failure sends the recovery back to the stop step."""
        return recovery.restarts_decided and recovery.stop_all and self._failures.has_more()

    def _stop_again(self, recovery: Recovery) -> None:
        if failed := self._failures.take():
            self._stop_reasons = failed
            table = task_table(self._state.document)
            self._set_recovery(plan.rewind_to_stop_step(recovery, failed, self._workers.views(), table))

    def _active_restarted_workers(self, recovery: Recovery) -> tuple[str, ...]:
        gone = (WorkerState.UNREACHABLE, WorkerState.FINISHED)
        active = {
            worker_id
            for worker_id, view in self._workers.views().items()
            if view.should_run and view.state not in gone
        }
        return tuple([worker_id for worker_id in recovery.start if worker_id in active])

    def _next_attempt(self, error: str, *, from_stop_step: bool) -> None:
        recovery = self._current_recovery()
        if recovery.step is None:
            return
        if not self._is_last_attempt(recovery):
            _log.warning("Recovery attempt %d failed: %s", recovery.attempt, error)
            self._set_recovery(plan.next_attempt(recovery, error, from_stop_step=from_stop_step))
            jitter = self._clock.jitter()
            self._clock.sleep(backoff_delay(recovery.attempt, ATTEMPT_DELAY_S, ATTEMPT_DELAY_MAX_S, jitter))
        elif recovery.stop_all:
            why = f"{error}; reached max_recovery_attempts ({recovery.attempt})"
            self._set_recovery(replace(recovery, hopeless=why))
        else:
            _log.error("Final recovery attempt %d failed: %s", recovery.attempt, error)
            if recovery.step is Step.READY:
                self._complete_step()
        self._deadline = self._clock.now() + self._settings.recovery_timeout

    def _is_last_attempt(self, recovery: Recovery) -> bool:
        return recovery.attempt >= self._settings.max_recovery_attempts

    def _timeout_message(self, what: str) -> str:
        return f"{what} recovery_timeout ({self._settings.recovery_timeout:g} s)"

    def _give_up(self, recovery: Recovery, reason: str) -> RecoveryOutcome:
        """Abandon the recovery and stop all workers.

        The failure is saved first, so that the recovery is not resumed if the guard crashes during the stop.
        """
        outcome = self._make_outcome(OutcomeKind.GAVE_UP, recovery, reason, EXIT_GAVE_UP)
        _log.error("Recovery failed: %s", reason)
        self._desired.start_queue.cancel(self._workers.states())
        gave_up = PermanentFailure(reason, EXIT_GAVE_UP, recovery.started_at)
        self._state.update_anyway(
            lambda document: replace(document, recovery=None, gave_up=gave_up), durable=True
        )
        if alive := self._workers.stop_in_order(self._workers.states(), StopReason.GAVE_UP):
            _log.error("%s could not be stopped", ", ".join(sorted(alive)))
        return outcome

    def _finish(self, recovery: Recovery) -> RecoveryOutcome:
        self._set_recovery(None)
        kind = OutcomeKind.DEGRADED if recovery.left_out else OutcomeKind.RECOVERED
        unreachable = self._workers.unreachable() & set(recovery.start)
        delays_s = self._remaining_delays(set(recovery.start) - unreachable)
        deferred = tuple(worker_id for worker_id in recovery.stop if worker_id in self._deferred)
        outcome = self._make_outcome(kind, recovery)._replace(
            delays_s=tuple(delays_s.items()), deferred=deferred
        )
        started = ", ".join(
            [
                worker_id
                for worker_id in recovery.start
                if worker_id not in unreachable and worker_id not in delays_s
            ]
        )
        parts = [f"{started} restarted"] if started else []
        parts += [
            *outcome.later,
            *[f"{worker_id} restarts as soon as it can be reached" for worker_id in sorted(unreachable)],
        ]
        _log.info("Recovery %d is over: %s", recovery.number, ", ".join(parts) or "no workers restarted")
        return outcome

    def _remaining_delays(self, worker_ids: Collection[str]) -> dict[str, float]:
        records = self._state.document.workers
        now = self._clock.now()
        due = {
            worker_id: records[worker_id].start_due or now
            for worker_id in sorted(worker_ids)
            if worker_id in records
        }
        return {worker_id: at - now for worker_id, at in due.items() if at > now}

    def _make_outcome(
        self, kind: OutcomeKind, recovery: Recovery, reason: str = "", exit_code: int = 0
    ) -> RecoveryOutcome:
        return RecoveryOutcome(
            kind=kind,
            failed=recovery.failed,
            restarted=() if kind is OutcomeKind.GAVE_UP else recovery.start,
            left_out=recovery.left_out,
            moves=recovery.moves,
            attempts=recovery.attempt,
            started_at=recovery.started_at,
            duration_s=self._clock.now() - self._start_time,
            reason=reason,
            exit_code=exit_code,
        )

    def _current_recovery(self) -> Recovery:
        recovery = self._state.document.recovery
        assert recovery is not None, "no recovery is in progress"
        return recovery

    def _complete_step(self) -> None:
        self._set_recovery(plan.next_step(self._current_recovery()))

    def _set_recovery(self, recovery: Recovery | None) -> None:
        self._state.update_anyway(lambda document: replace(document, recovery=recovery))


def _with_new_recovery(
    document: Document, recovery: Recovery, views: Mapping[str, plan.WorkerView]
) -> Document:
    changed = {}
    for worker_id, view in views.items():
        # ``wanted`` is None if no start or stop was ever recorded. Such a worker has ``should_run`` only
        # while it is alive or scheduled, so mark it as wanted before the recovery stops it.
        if view.should_run or (worker_id in recovery.failed and view.wanted is None):
            record = document.workers.get(worker_id, WorkerRecord())
            changed[worker_id] = replace(record, wanted=True)
    return replace(with_workers(document, changed), recovery=recovery, chains_count=recovery.number)


def _apply_restart_decision(document: Document, decision: Decision) -> Document:
    changed = {}
    for worker_id in {*decision.start_times, *decision.restarts, *decision.left_out}:
        record = document.workers.get(worker_id, WorkerRecord())
        changed[worker_id] = replace(
            record,
            start_due=decision.start_times.get(worker_id),
            restarts=decision.restarts.get(worker_id, record.restarts),
            left_out=decision.left_out.get(worker_id, ""),
            exhausted=worker_id in decision.exhausted,
        )
    table = tasks.apply_moves(task_table(document), decision.moves)
    return replace(with_task_table(with_workers(document, changed), table), recovery=decision.recovery)
