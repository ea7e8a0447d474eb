"""The steps by which the *guard* (the process supervisor) recovers from worker failures.

A recovery has up to five steps: checkpoint, stop the workers, restart them, wait until they are ready, and
call the ``after_restart`` hook. Its progress is saved in a *journal*, so that a restarted guard can continue.

Failed steps are retried, up to ``max_recovery_attempts`` attempts in total, each limited by
``recovery_timeout``. If the last attempt fails, a worker that could not be stopped or started is not
restarted, but a worker that is merely not ready keeps running. With ``stop_all_on_failure``, the whole job
stays stopped in both cases.

Before a worker restarts, it waits a limited time for the workers in its ``depends_on`` to be ready.
Recoveries and an operator's start and restart commands run one at a time. If such a command or a new failure
arrives while a worker is waiting for a dependency, the current recovery *defers* that worker and finishes
without it. A follow-up recovery later runs the worker's remaining steps. Workers are never deferred in a
recovery that stops all workers (``stop_all_on_failure``).

A worker with ``restart: always`` is also restarted by a recovery after a clean exit. Such a recovery never
stops the other workers.

A failed worker's *tasks* (units of work) can be reassigned, but only if the reassignment can be saved.
Otherwise a guard crash could leave a task on two workers. The rest of a recovery works even on a full disk.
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
from procguard.guard.recovery.plan import Decision, Journal, RecoveryPolicy, Step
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
        self._deferred: dict[str, Journal] = {}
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
        """Create the journal of the next recovery. Returns False if there is nothing to recover.

        In order of priority: failed workers, ``restart: always`` workers that exited cleanly, deferred
        workers.
        """
        failed = self._failures.take()
        if finished := not failed:
            failed = self._failures.take(finished=True)
        self._stop_reasons = failed
        if not failed:
            return self._begin_follow_up()
        _log.warning("Starting recovery of %s", ", ".join(failed))
        reassign = self._settings.task_reassignment
        rules = (
            RecoveryPolicy(stop_all=False)
            if finished
            else RecoveryPolicy(self._settings.stop_all_on_failure, reassign)
        )
        saves = self._hooks.saves and not finished
        states = self._workers.states()
        context = self._workers.describe(failed)

        def change(document: Document) -> Document:
            views = self._workers.views(document, states)
            journal = plan.new_journal(
                document.chains_count + 1,
                failed,
                views,
                task_table(document),
                rules,
                started_at=self._clock.unix_now(),
                with_checkpoint=saves,
                # After a clean exit, skip the readiness wait, which would delay recoveries from crashes.
                wait_until_ready=self._hooks.reports_readiness and not finished,
                context=context,
                finished=finished,
            )
            return _with_new_journal(document, journal, views)

        # If there is nothing to checkpoint or stop, do not write the new journal to disk yet. If the guard
        # crashes before the next write, the restarted guard simply detects the same failures again.
        concerned = states if rules.stop_all or rules.reassign else failed
        idle = not saves and not any(states[worker_id] in plan.ALIVE_STATES for worker_id in concerned)
        self._state.update_anyway(change, later=idle)
        return True

    def _begin_follow_up(self) -> bool:
        """Begin a follow-up recovery if a deferred worker is no longer waiting for its dependencies."""
        for worker_id in [w for w in self._deferred if w not in self._desired.start_queue]:
            journal = self._deferred.pop(worker_id)
            view = self._workers.views().get(worker_id)
            if view is not None and view.should_run:
                only = (worker_id,)
                self._set_journal(replace(journal, failed=only, stop=only, start=only, moves=(), left_out=()))
                return True
        return False

    def run(self) -> RecoveryOutcome:
        """Execute the journal's remaining steps."""
        self._start_time = self._clock.now()
        self._deadline = self._start_time + self._settings.recovery_timeout
        journal = self._journal()
        if journal.step in (Step.READY, Step.RESUME):
            # A previous guard was interrupted after the restart step. The workers may have died together with
            # that guard, so repeat the step.
            self._set_journal(replace(journal, at=journal.steps.index(Step.RESTART)))
        while True:
            journal = self._journal()
            if journal.hopeless:
                return self._give_up(journal, journal.hopeless)
            if journal.step is None:
                return self._finish(journal)
            if self._clock.closing.is_set():
                return self._make_outcome(OutcomeKind.INTERRUPTED, journal)
            if self._must_stop_again(journal):
                self._stop_again(journal)
                continue
            if error := self._step_handlers[journal.step](journal):
                # A readiness timeout is retried from the stop step. Any other error retries the same step.
                self._next_attempt(error, from_stop_step=journal.step is Step.READY)
            elif self._clock.now() > self._deadline:
                self._next_attempt(self._timeout_message("took longer than"), from_stop_step=False)

    # --- steps: each returns an error message, or marks itself complete and returns ""

    def _checkpoint(self, journal: Journal) -> str:
        self._hooks.before_stop(journal.stop, self._deadline)
        self._complete_step()
        return ""

    def _stop(self, journal: Journal) -> str:
        unkillable: set[str] = set()
        to_stop = self._merge_new_failures() or journal.stop
        while to_stop:
            unkillable = self._workers.stop(to_stop, reason_overrides=self._stop_reasons)
            self._stop_reasons = {}  # the stop reasons must not carry over to new processes
            to_stop = self._merge_new_failures()
        # Unreachable remote workers are not an error: they restart when their node reconnects.
        unkillable -= self._workers.unreachable()
        journal = self._journal()
        if unkillable and (journal.stop_all or not self._is_last_attempt(journal)):
            return f"{', '.join(sorted(unkillable))} could not be stopped"
        self._decide_restarts(unkillable)
        return ""

    def _restart(self, journal: Journal) -> str:
        records = self._state.document.workers
        # Skip workers that have finished or were removed from the configuration in the meantime.
        known = {w for w in self._workers.states() if w in records and not records[w].left_out}
        due = {w: records[w].start_due or 0.0 for w in journal.start if w in known}
        self._deferred = {w: earlier for w, earlier in self._deferred.items() if w not in due}
        errors = self._desired.start_when_due(
            due,
            deadline=self._deadline,
            interrupted=lambda: self._must_stop_again(journal),
            should_yield=lambda: (
                not journal.stop_all and (self._has_waiting_threads() or self._failures.has_more())
            ),
        )
        deferred = {w: journal for w in due if w in self._desired.start_queue}
        self._deferred |= deferred
        skipped = {w for w, view in self._workers.views().items() if w in due and view.failed_permanently}
        if not_started := skipped | deferred.keys():
            self._set_journal(replace(journal, start=tuple(w for w in journal.start if w not in not_started)))
        if errors and (journal.stop_all or not self._is_last_attempt(journal)):
            return "; ".join(f"{worker_id} {error}" for worker_id, error in sorted(errors.items()))
        if not self._clock.closing.is_set() and not self._must_stop_again(journal):
            self._complete_restart_step(errors)
        return ""

    def _await_ready(self, journal: Journal) -> str:
        may_restart_finished = True
        while True:
            if may_restart_finished:
                may_restart_finished = self._restart_finished_workers(journal)
            # Start workers whose dependencies are now ready, because a training quorum may need them.
            self._desired.start_queue.advance()
            awaited = self._active_restarted_workers(journal)
            if not awaited or self._hooks.ready(awaited, self._deadline):
                break
            if self._clock.closing.is_set() or self._must_stop_again(journal):
                return ""
            if self._clock.now() >= self._deadline:
                return self._timeout_message("the workers were not ready within")
        self._complete_step()
        return ""

    def _restart_finished_workers(self, journal: Journal) -> bool:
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
            alone = plan.new_journal(
                journal.number, ended, views, table, RecoveryPolicy(stop_all=False), finished=True
            )
            decision = plan.decide_restarts(alone, views, table, self._clock.now(), self._clock.jitter)
            assert document.recovery is not None
            out = {**dict(document.recovery.left_out), **decision.left_out}
            start = tuple([worker_id for worker_id in document.recovery.start if worker_id not in out])
            after = replace(document.recovery, start=start, left_out=tuple(sorted(out.items())))
            return replace(_apply_restart_decision(document, decision), recovery=after)

        self._state.update_anyway(change)
        records = self._state.document.workers
        due = {w: at for w in ended if w in records and (at := records[w].start_due) is not None}
        _log.info("%s exited successfully; restarting: %s", ", ".join(ended), ", ".join(due) or "none")
        errors = self._desired.start_when_due(
            due, deadline=self._deadline, interrupted=lambda: self._must_stop_again(journal)
        )
        self._desired.clear_start_due([w for w, at in due.items() if at <= self._clock.now()])
        if errors:
            self._failures.put(FailureReport(dict.fromkeys(errors), finished=True))
        return not errors

    def _resume(self, journal: Journal) -> str:
        self._hooks.after_restart(self._active_restarted_workers(journal), self._deadline)
        self._complete_step()
        return ""

    # --- helpers

    def _decide_restarts(self, unkillable: set[str]) -> None:
        """Complete the stop step by recording each worker's restart time and any task reassignments."""
        document = self._state.document
        states = self._workers.states()
        stop = self._journal().stop
        dead = [w for w, state in states.items() if w in stop and state not in plan.ALIVE_STATES]

        def change(document: Document, reassign_tasks: bool) -> Document:
            journal = document.recovery
            assert journal is not None
            decision = plan.decide_restarts(
                journal if reassign_tasks else replace(journal, reassign=False),
                self._workers.views(document, states),
                task_table(document),
                self._clock.now(),
                self._clock.jitter,
                unkillable,
            )
            decided = _apply_restart_decision(document, decision)
            starting = [worker_id for worker_id in dead if worker_id in decision.start_times]
            return self._desired.with_orphans(decided, starting) if reassign_tasks else decided

        try:
            if self._journal().reassign or self._desired.with_orphans(document, dead) is not document:
                self._state.update_if_saved(lambda document: change(document, True))
            else:
                self._state.update_anyway(lambda document: change(document, False))
        except StateError as error:
            _log.error("Tasks were not reassigned because the state could not be saved: %s", error)
            self._state.update_anyway(lambda document: change(document, False))
        for worker_id, why in self._journal().left_out:
            _log.warning("Worker %s will not be restarted: %s", worker_id, why)

    def _complete_restart_step(self, errors: Mapping[str, str]) -> None:
        """Complete the restart step. The workers in ``errors`` have no attempts left, and stay stopped."""
        now = self._clock.now()

        def change(document: Document) -> Document:
            journal = document.recovery
            assert journal is not None
            records = document.workers
            changed = {
                worker_id: replace(records[worker_id], start_due=None)
                for worker_id in journal.start
                if worker_id in records and (records[worker_id].start_due or now) <= now
            }
            for worker_id, error in errors.items():
                changed[worker_id] = replace(records[worker_id], start_due=None, left_out=error)
            left_out = {**dict(journal.left_out), **errors}
            start = tuple([worker_id for worker_id in journal.start if worker_id not in errors])
            journal = replace(plan.next_step(journal), start=start, left_out=tuple(sorted(left_out.items())))
            return replace(with_workers(document, changed), recovery=journal)

        last = self._journal().steps[-1] is Step.RESTART
        # After the last step, skip the disk write, because ``_finish`` is about to save the state.
        self._state.update_anyway(change, later=last)

    def _merge_new_failures(self) -> tuple[str, ...]:
        """Add newly reported failures to the journal. Return the workers to stop, or () if none are new."""
        journal = self._journal()
        failed = {} if journal.finished else self._failures.take()
        if not failed:
            return ()
        self._stop_reasons = {**self._stop_reasons, **failed}
        table = task_table(self._state.document)
        journal = plan.with_failures(journal, failed, self._workers.views(), table)
        self._set_journal(journal)
        return journal.stop

    def _must_stop_again(self, journal: Journal) -> bool:
        """With ``stop_all_on_failure``, a new failure sends the recovery back to the stop step."""
        return journal.restarts_decided and journal.stop_all and self._failures.has_more()

    def _stop_again(self, journal: Journal) -> None:
        if failed := self._failures.take():
            self._stop_reasons = failed
            table = task_table(self._state.document)
            self._set_journal(plan.rewind_to_stop_step(journal, failed, self._workers.views(), table))

    def _active_restarted_workers(self, journal: Journal) -> tuple[str, ...]:
        gone = (WorkerState.UNREACHABLE, WorkerState.FINISHED)
        active = {
            w for w, view in self._workers.views().items() if view.should_run and view.state not in gone
        }
        return tuple([worker_id for worker_id in journal.start if worker_id in active])

    def _next_attempt(self, error: str, *, from_stop_step: bool) -> None:
        journal = self._journal()
        if journal.step is None:
            return
        if not self._is_last_attempt(journal):
            _log.warning("Recovery attempt %d failed: %s", journal.attempt, error)
            self._set_journal(plan.next_attempt(journal, error, from_stop_step=from_stop_step))
            jitter = self._clock.jitter()
            self._clock.sleep(backoff_delay(journal.attempt, ATTEMPT_DELAY_S, ATTEMPT_DELAY_MAX_S, jitter))
        elif journal.stop_all:
            why = f"{error}; reached max_recovery_attempts ({journal.attempt})"
            self._set_journal(replace(journal, hopeless=why))
        else:
            _log.error("Final recovery attempt %d failed: %s", journal.attempt, error)
            if journal.step is Step.READY:
                self._complete_step()
        self._deadline = self._clock.now() + self._settings.recovery_timeout

    def _is_last_attempt(self, journal: Journal) -> bool:
        return journal.attempt >= self._settings.max_recovery_attempts

    def _timeout_message(self, what: str) -> str:
        return f"{what} recovery_timeout ({self._settings.recovery_timeout:g} s)"

    def _give_up(self, journal: Journal, reason: str) -> RecoveryOutcome:
        """Abandon the recovery and stop all workers.

        The failure is saved first, so that the recovery is not resumed if the guard crashes during the stop.
        """
        outcome = self._make_outcome(OutcomeKind.GAVE_UP, journal, reason, EXIT_GAVE_UP)
        _log.error("Recovery failed: %s", reason)
        self._desired.start_queue.cancel(self._workers.states())
        gave_up = PermanentFailure(reason, EXIT_GAVE_UP, journal.started_at)
        self._state.update_anyway(
            lambda document: replace(document, recovery=None, gave_up=gave_up), durable=True
        )
        if alive := self._workers.stop_in_order(self._workers.states(), StopReason.GAVE_UP):
            _log.error("%s could not be stopped", ", ".join(sorted(alive)))
        return outcome

    def _finish(self, journal: Journal) -> RecoveryOutcome:
        self._set_journal(None)
        kind = OutcomeKind.DEGRADED if journal.left_out else OutcomeKind.RECOVERED
        unreachable = self._workers.unreachable() & set(journal.start)
        delays_s = self._remaining_delays(set(journal.start) - unreachable)
        deferred = tuple(worker_id for worker_id in journal.stop if worker_id in self._deferred)
        outcome = self._make_outcome(kind, journal)._replace(
            delays_s=tuple(delays_s.items()), deferred=deferred
        )
        started = ", ".join([w for w in journal.start if w not in unreachable and w not in delays_s])
        parts = [f"{started} restarted"] if started else []
        parts += [
            *outcome.later,
            *[f"{w} restarts as soon as it can be reached" for w in sorted(unreachable)],
        ]
        _log.info("Recovery %d is over: %s", journal.number, ", ".join(parts) or "no workers restarted")
        return outcome

    def _remaining_delays(self, worker_ids: Collection[str]) -> dict[str, float]:
        records = self._state.document.workers
        now = self._clock.now()
        due = {w: records[w].start_due or now for w in sorted(worker_ids) if w in records}
        return {worker_id: at - now for worker_id, at in due.items() if at > now}

    def _make_outcome(
        self, kind: OutcomeKind, journal: Journal, reason: str = "", exit_code: int = 0
    ) -> RecoveryOutcome:
        return RecoveryOutcome(
            kind=kind,
            failed=journal.failed,
            restarted=() if kind is OutcomeKind.GAVE_UP else journal.start,
            left_out=journal.left_out,
            moves=journal.moves,
            attempts=journal.attempt,
            started_at=journal.started_at,
            duration_s=self._clock.now() - self._start_time,
            reason=reason,
            exit_code=exit_code,
        )

    def _journal(self) -> Journal:
        journal = self._state.document.recovery
        assert journal is not None, "a recovery without a journal"
        return journal

    def _complete_step(self) -> None:
        self._set_journal(plan.next_step(self._journal()))

    def _set_journal(self, journal: Journal | None) -> None:
        self._state.update_anyway(lambda document: replace(document, recovery=journal))


def _with_new_journal(document: Document, journal: Journal, views: Mapping[str, plan.WorkerView]) -> Document:
    changed = {}
    for worker_id, view in views.items():
        if view.should_run or (worker_id in journal.failed and view.wanted is None):
            record = document.workers.get(worker_id, WorkerRecord())
            changed[worker_id] = replace(record, wanted=True)
    return replace(with_workers(document, changed), recovery=journal, chains_count=journal.number)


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
    return replace(with_task_table(with_workers(document, changed), table), recovery=decision.journal)
