"""The order in which an agent (the per-node ``procguard-run`` process) receives rendezvous events.

A round is one rendezvous and the worker run that follows it. It is canceled when a node is lost.
"""

from __future__ import annotations

from collections.abc import Callable

from procguard.agent import core
from procguard.agent.files.event_lines import EventLines
from procguard.agent.readiness import Readiness
from procguard.agent.round_calls import RoundCalls
from procguard.agent.standalone import StandaloneRendezvous
from procguard.client.rendezvous.rounds import Round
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
    posted: list[core.Event] = []
    readiness, events = Readiness([], 1.0, {"PATH": ""}), EventLines(None, None, {})
    rendezvous = CanceledDuringJoin()
    calls = RoundCalls(rendezvous, readiness, posted.append, events)
    calls.join()
    calls._thread.close(DEADLINE_S)
    rendezvous.leave()
    assert isinstance(posted[-2], core.Joined)
    assert posted[-1] == core.RoundCanceled("node b is gone")
