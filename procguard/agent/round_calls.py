"""``RoundCalls``: an agent's calls to its rendezvous, on a thread of their own, for they may wait for other
nodes.

What comes of them is told as events of ``core``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from procguard.agent import core
from procguard.agent.core import Ending, Outcome
from procguard.agent.files.event_lines import EventLines
from procguard.agent.readiness.readiness import Readiness
from procguard.client.rendezvous.rounds import Rendezvous
from procguard.errors import NodeUnfit, RendezvousClosed
from procguard.system.threads import JobThread

_log = logging.getLogger(__name__)

LAST_CALLS_S = 5.0
"""For a call that has just been ended."""
_OF_ALL_NODES = (Ending.SUCCEEDED, Ending.FAILED)


class RoundCalls:
    """All but ``end`` return at once."""

    def __init__(
        self,
        rendezvous: Rendezvous,
        readiness: Readiness,
        told: Callable[[core.Event], None],
        events: EventLines,
    ) -> None:
        self._rendezvous, self._readiness, self._told, self._events = rendezvous, readiness, told, events
        self._thread = JobThread("procguard-rounds")
        self.is_joining = False
        """This node is ready, and waits for others."""
        self._others_run = False
        """Though we have waited for them."""
        self.error: Exception | None = None
        """Why there was no round."""
        self.over_because = ""
        """What all nodes were told of the last round's end, where the run has failed."""
        rendezvous.on_called_off(lambda: told(core.CalledOff(rendezvous.called_off())))

    @property
    def worker_environment(self) -> Mapping[str, str]:
        """Variables for workers."""
        return self._rendezvous.worker_environment

    def waits_for(self) -> str:
        """What the next round waits for."""
        return self._rendezvous.waits_for()

    def join(self) -> None:
        """Ask for the next round, once this node is ready for it."""
        self._thread.call(self._join)

    def count_failure(self, text: str) -> None:
        """Tell all nodes that workers have failed here."""
        self._thread.call(lambda: self._told(core.FailureCounted(self._rendezvous.workers_failed(text))))

    def await_others(self, timeout_s: float) -> None:
        """Say that our workers have ended well, and wait for those of other nodes."""
        self._thread.call(lambda: self._await_others(timeout_s))

    def leave(self) -> None:
        """Tell the others that this node goes."""
        self._thread.call(self._rendezvous.leave)

    def end(self, outcome: Outcome) -> None:
        """Leave, or end the run for all nodes. Bounded, and ends a call that waits."""
        self._readiness.stop()
        if outcome.ending is Ending.FAILED:
            self.over_because = self._rendezvous.called_off()
        if outcome.ending in _OF_ALL_NODES and not self._others_run:
            self._rendezvous.close(outcome.text or "all workers succeeded")
        else:  # a node that is refused, say, must not end the job of the others
            self._rendezvous.leave()
        self._thread.close(LAST_CALLS_S)

    def _join(self) -> None:
        if why := self._readiness.await_ready():
            self.error = NodeUnfit(f"this node is leaving the job: {why}")
            self._told(core.NotJoined(why, Ending.UNFIT))
            return
        try:
            self.is_joining = True
            with self._events.duration("RENDEZVOUS"):
                joined = self._rendezvous.join()
            self._told(core.Joined(joined))
            if why := self._rendezvous.called_off():  # if it was told before, nobody had a round to end
                self._told(core.CalledOff(why))
        except RendezvousClosed as error:
            self._told(core.NotJoined(str(error), Ending.SUCCEEDED if error.succeeded else Ending.FAILED))
        except Exception as error:  # noqa: BLE001 - one of the user's own may raise anything; its run ends with that
            self.error = error
            self._told(core.NotJoined(str(error)))
        finally:
            self.is_joining = False

    def _await_others(self, timeout_s: float) -> None:
        self._rendezvous.finished()
        try:
            succeeded = self._rendezvous.all_finished(timeout_s)
        except Exception as error:  # noqa: BLE001 - raised again by the agent's thread
            self.error = error
            self._told(core.OthersFinished(Ending.NO_ROUND, str(error)))
            return
        if not succeeded:
            if self._rendezvous.called_off():
                return  # which is told elsewhere
            self._others_run = True
            _log.warning("Stopped waiting for the other nodes. The exit code covers only this node's workers")
        self._told(core.OthersFinished())
