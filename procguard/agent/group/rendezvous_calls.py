"""Runs the agent's blocking rendezvous calls on a background thread.

The results are posted as events to the agent's state machine, ``GroupMachine``. In each *round*, the nodes
complete a rendezvous and then run their workers. When a round is *canceled*, all nodes stop their workers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from procguard.agent.checks.node import NodeChecks
from procguard.agent.checks.readiness import Readiness
from procguard.agent.group import messages
from procguard.agent.group.messages import Outcome, OutcomeKind
from procguard.agent.workers.event_lines import EventLines
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import PlannedRestarts, Rendezvous, SharedDecisions
from procguard.containment.causes import is_internal
from procguard.errors import NodeUnfit, RendezvousClosed
from procguard.system.threads import JobThread
from procguard.wire.recovery_messages import AttemptReport
from procguard.wire.rendezvous_messages import DRAIN, CancelKind, FailureOrigin

_log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
_JOB_WIDE_ENDINGS = (OutcomeKind.SUCCEEDED, OutcomeKind.FAILED)
_NODE_FAILURES = (OutcomeKind.UNFIT, OutcomeKind.NOT_STARTED, OutcomeKind.NO_RESOURCES)


class RendezvousCalls:
    """An asynchronous wrapper around ``Rendezvous``.

    Results go to the ``post`` callback. Only ``end`` and ``pending_drain`` block.
    """

    def __init__(
        self,
        rendezvous: Rendezvous,
        readiness: Readiness,
        post: Callable[[messages.Event | Exception], None],
        events: EventLines,
        checks: NodeChecks | None = None,
    ) -> None:
        self._checks = checks
        self._has_failed = False
        self._rendezvous = rendezvous
        self._readiness = readiness
        self._post = post
        self._events = events
        self._planned = rendezvous if isinstance(rendezvous, PlannedRestarts) else None
        self._lighthouse = rendezvous if isinstance(rendezvous, LighthouseRendezvous) else None
        self._find_origin: Callable[[], FailureOrigin | None] = lambda: None
        self._has_checked_stop = False
        self._thread = JobThread("procguard-rounds")
        self.is_joining = False
        """Whether this node is waiting in the rendezvous for other nodes."""
        self._exit_barrier_timed_out = False
        self.error: Exception | None = None
        """The exception from a failed rendezvous or exit barrier."""
        self.failure_reason = ""
        """Why the last round was canceled. ``end`` sets this if the job failed."""
        rendezvous.on_canceled(self._post_cancellation)

    @property
    def worker_environment(self) -> Mapping[str, str]:
        return self._rendezvous.worker_environment

    def allow_exclusion(
        self, find_origin: Callable[[], FailureOrigin | None], hand_over: Callable[[], None]
    ) -> None:
        """Set the callbacks with which the lighthouse can replace a faulty node.

        ``find_origin`` returns where the last failure began, and ``hand_over`` saves this node's snapshot if
        it is excluded. Both run between two rounds, on the background thread.
        """
        self._find_origin = find_origin
        if self._lighthouse:
            self._lighthouse.hand_over = hand_over

    def pending_drain(self, *, are_workers_stopping: bool) -> messages.RoundCanceled | None:
        """Return the cancellation of the running round, if a drain has caused it.

        The workers can learn of a drain from their peers before this launcher does. To tell that from the end
        of the job, this blocks for one request to the lighthouse.
        """
        if are_workers_stopping and self._lighthouse and not self._has_checked_stop:
            self._has_checked_stop = True
            self._lighthouse.refresh()
        return self._cancellation() if self.cancel_purpose == DRAIN else None

    def wait_reason(self) -> str:
        """Describe why the rendezvous has not completed yet."""
        return self._rendezvous.wait_reason()

    def join(self, report: AttemptReport | None = None) -> None:
        """Join the next round once this node passes its readiness checks."""
        if report is not None and isinstance(self._rendezvous, SharedDecisions):
            self._rendezvous.record_attempt(report)
        self._has_checked_stop = False
        self._call(self._join)

    def report_failure(self, text: str, kind: CancelKind, origin: FailureOrigin | None = None) -> None:
        """Cancel the round because local workers have failed, and post ``FailureReported``."""
        self._has_failed = True
        if origin and self._lighthouse:
            self._lighthouse.record_origin(origin)
        self._call(lambda: self._post(messages.FailureReported(self._rendezvous.workers_failed(text, kind))))

    def restart_for(self, purpose: str) -> None:
        """Cancel the round without counting a failure, and post ``FailureReported``."""

        def restart() -> None:
            if self._planned:
                self._planned.restart_for(purpose)
            self._post(messages.FailureReported(may_restart=True))

        self._call(restart)

    @property
    def cancel_purpose(self) -> str:
        """The purpose for which any node has ended the current round, or an empty string."""
        return self._planned.cancel_purpose() if self._planned else ""

    def await_others(self, timeout_s: float) -> None:
        """Report that the local workers have succeeded, and enter the exit barrier."""
        self._call(lambda: self._await_others(timeout_s))

    def run(self, call: Callable[[], messages.Event | None]) -> None:
        """Make another blocking call in turn, and post its result unless that is None."""

        def run_and_post() -> None:
            if (event := call()) is not None:
                self._post(event)

        self._call(run_and_post)

    def leave(self, *, has_failed: bool) -> None:
        self._call(lambda: self._rendezvous.leave(has_failed=has_failed))

    def end(self, outcome: Outcome) -> None:
        """Interrupt any pending call and shut down, in bounded time.

        If the job has succeeded or failed as a whole, close the rendezvous for all nodes. Otherwise, only
        this node leaves.
        """
        self._readiness.stop()
        if outcome.ending is OutcomeKind.FAILED:
            self.failure_reason = self._rendezvous.cancel_reason()
        if outcome.ending in _JOB_WIDE_ENDINGS and not self._exit_barrier_timed_out:
            self._rendezvous.close(outcome.text or "all workers succeeded")
        else:  # a local problem, such as being rejected, must not end the job for the other nodes
            self._rendezvous.leave(has_failed=outcome.ending in _NODE_FAILURES)
        self._thread.close(CLOSE_TIMEOUT_S)

    def _call(self, job: Callable[[], object]) -> None:
        def run() -> None:
            try:
                job()
            except Exception as error:
                if not is_internal(error):
                    raise
                self._post(error)  # the agent raises it, instead of waiting indefinitely for an answer

        self._thread.call(run)

    def _join(self) -> None:
        """Check this node, wait for a round, and post ``Joined`` or ``NotJoined``."""
        checks = self._checks
        has_failed = self._has_failed
        self._has_failed = False
        try:
            why = self._readiness.await_ready()
            if not why and checks:
                why = checks.before_round(has_failed=has_failed)
            if why:
                self._retire(why)
                return
            if self._lighthouse and (origin := self._find_origin()):
                self._lighthouse.record_origin(origin)
            self.is_joining = True
            with self._events.duration("RENDEZVOUS"):
                joined = self._rendezvous.join()
            self.is_joining = False
            # ``before_round`` has checked this node's hardware. A check of its links needs the round's nodes.
            if checks and (why := checks.before_workers(joined)):
                self._retire(why)
                return
            self._post(messages.Joined(joined))
            # The machine ignores cancellations until it receives ``Joined``, so repeat any that it missed.
            if self._rendezvous.cancel_reason():
                self._post_cancellation()
        except RendezvousClosed as error:
            self._post(
                messages.NotJoined(
                    str(error), OutcomeKind.SUCCEEDED if error.succeeded else OutcomeKind.FAILED
                )
            )
        except Exception as error:  # noqa: BLE001 - a custom rendezvous may raise anything
            self.error = error
            self._post(messages.NotJoined(str(error)))
        finally:
            self.is_joining = False

    def _post_cancellation(self) -> None:
        self._post(self._cancellation())

    def _cancellation(self) -> messages.RoundCanceled:
        return messages.RoundCanceled(self._rendezvous.cancel_reason(), *self._rendezvous.cancel_cause())

    def _retire(self, why: str) -> None:
        self.error = NodeUnfit(f"this node is leaving the job: {why}")
        self._post(messages.NotJoined(why, OutcomeKind.UNFIT))

    def _await_others(self, timeout_s: float) -> None:
        self._rendezvous.finished()
        try:
            succeeded = self._rendezvous.all_finished(timeout_s)
        except Exception as error:  # noqa: BLE001 - re-raised by the agent's thread
            self.error = error
            self._post(messages.OthersFinished(OutcomeKind.RENDEZVOUS_FAILED, str(error)))
            return
        if not succeeded:
            if self._rendezvous.cancel_reason():
                return  # the ``on_canceled`` callback posts ``RoundCanceled``
            self._exit_barrier_timed_out = True
            _log.warning("Stopped waiting for the other nodes. The exit code covers only this node's workers")
        self._post(messages.OthersFinished())
