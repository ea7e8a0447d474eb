"""``RoundCalls``: runs the agent's rendezvous calls on a separate thread, because they may block.

The results are posted as events to the agent's state machine (``core``). A round is one rendezvous and the
run of the workers that follows it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from procguard.agent import core
from procguard.agent.core import Ending, Outcome
from procguard.agent.files.event_lines import EventLines
from procguard.agent.readiness import Readiness
from procguard.client.rendezvous.rounds import Rendezvous
from procguard.errors import NodeUnfit, RendezvousClosed
from procguard.system.threads import JobThread

_log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0
"""How long to wait for an interrupted call to return."""
_JOB_WIDE_ENDINGS = (Ending.SUCCEEDED, Ending.FAILED)


class RoundCalls:
    """Calls the rendezvous, and passes each result to ``post``. Only ``end`` blocks."""

    def __init__(
        self,
        rendezvous: Rendezvous,
        readiness: Readiness,
        post: Callable[[core.Event], None],
        events: EventLines,
    ) -> None:
        self._rendezvous, self._readiness, self._post, self._events = rendezvous, readiness, post, events
        self._thread = JobThread("procguard-rounds")
        self.is_joining = False
        """Whether this node is ready and waiting for other nodes."""
        self._others_run = False
        """Whether other nodes were still running when the exit barrier timed out."""
        self.error: Exception | None = None
        """The error that occurred while joining a round or waiting in the exit barrier."""
        self.failure_reason = ""
        """If the run has failed, the reason for which its last round was canceled on all nodes."""
        rendezvous.on_called_off(lambda: post(core.RoundCanceled(rendezvous.called_off())))

    @property
    def worker_environment(self) -> Mapping[str, str]:
        """The environment variables that the rendezvous provides for workers."""
        return self._rendezvous.worker_environment

    def waits_for(self) -> str:
        """Describe what the next round waits for."""
        return self._rendezvous.waits_for()

    def join(self) -> None:
        """Join the next round once this node passes its readiness checks."""
        self._thread.call(self._join)

    def count_failure(self, text: str) -> None:
        """Report a local worker failure to all nodes."""
        self._thread.call(lambda: self._post(core.FailureCounted(self._rendezvous.workers_failed(text))))

    def await_others(self, timeout_s: float) -> None:
        """Report that the local workers have succeeded, and wait for the other nodes."""
        self._thread.call(lambda: self._await_others(timeout_s))

    def leave(self) -> None:
        """Notify the other nodes that this one is leaving."""
        self._thread.call(self._rendezvous.leave)

    def end(self, outcome: Outcome) -> None:
        """Leave, or end the run for all nodes. This interrupts a blocked call and takes a bounded time."""
        self._readiness.stop()
        if outcome.ending is Ending.FAILED:
            self.failure_reason = self._rendezvous.called_off()
        if outcome.ending in _JOB_WIDE_ENDINGS and not self._others_run:
            self._rendezvous.close(outcome.text or "all workers succeeded")
        else:  # a node that was rejected, for example, must not end the job for the others
            self._rendezvous.leave()
        self._thread.close(CLOSE_TIMEOUT_S)

    def _join(self) -> None:
        if why := self._readiness.await_ready():
            self.error = NodeUnfit(f"this node is leaving the job: {why}")
            self._post(core.NotJoined(why, Ending.UNFIT))
            return
        try:
            self.is_joining = True
            with self._events.duration("RENDEZVOUS"):
                joined = self._rendezvous.join()
            self._post(core.Joined(joined))
            # AgentCore ignores RoundCanceled events until it receives Joined. If this round has already been
            # canceled, post RoundCanceled again.
            if why := self._rendezvous.called_off():
                self._post(core.RoundCanceled(why))
        except RendezvousClosed as error:
            self._post(core.NotJoined(str(error), Ending.SUCCEEDED if error.succeeded else Ending.FAILED))
        except Exception as error:  # noqa: BLE001 - a custom rendezvous may raise anything
            self.error = error
            self._post(core.NotJoined(str(error)))
        finally:
            self.is_joining = False

    def _await_others(self, timeout_s: float) -> None:
        self._rendezvous.finished()
        try:
            succeeded = self._rendezvous.all_finished(timeout_s)
        except Exception as error:  # noqa: BLE001 - re-raised by the agent's main thread
            self.error = error
            self._post(core.OthersFinished(Ending.NO_ROUND, str(error)))
            return
        if not succeeded:
            if self._rendezvous.called_off():
                return  # the cancellation callback posts the event
            self._others_run = True
            _log.warning("Stopped waiting for the other nodes. The exit code covers only this node's workers")
        self._post(core.OthersFinished())
