"""``Nodes``: a ``Scenario`` whose members are the agents of one run."""

from __future__ import annotations

from typing import Any

from procguard.wire.rendezvous_messages import (
    Finish,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RoundFormed,
    RoundReason,
    RunEnd,
    RunLimits,
    RunStatus,
    StoreAnswer,
    StoreOperation,
    StoreRequest,
)
from tests.lighthouse.scenario import Scenario
from tests.lighthouse.trainer import Trainer

RUN = "rdzv/job"


class Nodes(Scenario):
    """Simulated agents, addressed by name. ``size`` is their ``--nnodes`` value."""

    def __init__(self, size: str = "1:4", last_call_s: float = 30.0, **options: Any) -> None:
        self.limits = RunLimits(*map(int, size.split(":")), last_call_s, None)
        super().__init__(**options)

    def start(self, *names: str, **offer: Any) -> None:
        """Start new agents and request a place in the next round for each."""
        for name in names:
            self.join(f"{RUN}:{name}")
            self.trainers[name] = self.trainers.pop(f"{RUN}:{name}")
            self.request_round(name, **offer)

    @property
    def offer(self) -> NodeOffer:
        return NodeOffer("10.0.0.1", 29500, 2, None, self.limits)

    def request_round(self, *names: str, **offer: Any) -> None:
        for name in names:
            self.report(name, offer=self.offer._replace(**offer))

    def report(self, name: str, **fields: Any) -> None:
        node = self.trainer(name)
        node.step += 1  # ``step`` is otherwise unused here and serves as the report's serial number.
        self.send(node.trainer_peer, self.reported(node, **fields))

    def reported(self, node: Trainer, **fields: Any) -> NodeReport:
        assert node.incarnation is not None
        empty = NodeReport(
            node.token,
            node.incarnation,
            node.step,
            node.round,
            None,
            Finish.NOT_YET,
            "",
            RunEnd.OPEN,
            "",
            None,
        )
        return empty._replace(**fields)

    def expect_round(self, *names: str) -> RoundAssignment:
        """Assert that these nodes, in group rank order, form a round and that each has received it."""
        rounds = [self.expect(name, RoundFormed).round for name in names]
        assert [node.name for node in rounds[0].nodes] == list(names)
        assert all(round == rounds[0] for round in rounds)
        for name in names:
            self.trainer(name).round = rounds[0].id.number
        return rounds[0]

    def expect_no_round(self) -> None:
        for name in self.trainers:
            self.expect_nothing(name, RoundFormed)

    def status(self, name: str) -> RunStatus:
        """Return the latest run status that the node has received."""
        return [message for message in self.trainer(name).inbox if isinstance(message, RunStatus)][-1]

    def reason(self, name: str) -> RoundReason:
        """Send a report and return the reason why no round has formed yet."""
        node = self.trainer(name)
        self.send(node.trainer_peer, self.reported(node))
        return self.status(name).waiting.reason

    def store(
        self,
        name: str,
        operation: StoreOperation,
        *keys: str,
        values: tuple[bytes, ...] = (),
        amount: int = 0,
    ) -> StoreAnswer | None:
        """Send a request to the store of the node's round and return the immediate response, or None."""
        node = self.trainer(name)
        node.progress += 1  # ``progress`` is otherwise unused here and serves as the request's serial number.
        request = StoreRequest(node.token, node.round, node.progress, operation, keys, values, amount)
        self.send(node.trainer_peer, request)
        return self.store_answer(name)

    def store_answer(self, name: str) -> StoreAnswer | None:
        """Remove and return the node's oldest unread store response, or None."""
        inbox = self.trainer(name).inbox
        answers = [message for message in inbox if isinstance(message, StoreAnswer)]
        return self.expect(name, StoreAnswer) if answers else None
