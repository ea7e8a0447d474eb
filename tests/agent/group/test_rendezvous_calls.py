"""The order in which an agent (the per-node ``procguard-run`` process) receives rendezvous events.

A round is one rendezvous and the worker run that follows it. It is canceled when a node is lost.
"""

from __future__ import annotations

from collections.abc import Callable

from procguard.agent.checks.readiness import Readiness
from procguard.agent.group import messages
from procguard.agent.group.rendezvous_calls import RendezvousCalls
from procguard.agent.workers.event_lines import EventLines
from procguard.client.rendezvous.rounds import Round
from procguard.client.rendezvous.standalone import StandaloneRendezvous
from tests.harness.waiting import DEADLINE_S


class CanceledDuringJoin(StandaloneRendezvous):
    """A rendezvous whose round is canceled by a node failure just before ``join`` returns."""

    def __init__(self) -> None:
        super().__init__("run", 1, 0)
        self._why = ""
        self._call: Callable[[], None] = lambda: None

    def join(self) -> Round:
        joined = super().join()
        self._why = "node b is gone"
        self._call()
        return joined

    def cancel_reason(self) -> str:
        return self._why

    def on_canceled(self, callback: Callable[[], None]) -> None:
        self._call = callback


def test_a_round_canceled_during_join_emits_the_joined_event_before_the_canceled_event() -> None:
    posted: list[messages.Event] = []
    readiness, events = Readiness([], 1.0, {"PATH": ""}), EventLines(None, None, {})
    rendezvous = CanceledDuringJoin()
    calls = RendezvousCalls(rendezvous, readiness, posted.append, events)
    calls.join()
    calls._thread.close(DEADLINE_S)
    rendezvous.leave()
    assert isinstance(posted[-2], messages.Joined)
    assert posted[-1] == messages.RoundCanceled("node b is gone")
