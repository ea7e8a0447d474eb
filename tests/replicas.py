"""In-process replicas that run real collectives in quorums that the test defines."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

from procguard.client.healing.transport import CheckpointTransport
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.wire.messages import Rank
from tests.client.fakes import FakeCheckpoints, FakeMembership, participant, quorum
from tests.harness.waiting import DEADLINE_S

LONG = timedelta(seconds=2 * DEADLINE_S)
RULES = StepOptions(1, True, WorldSizeMode.DYNAMIC, False, LONG, LONG, 0, None)


class ReplicaSet:
    """A set of in-process replicas.

    Args:
        groups: The process group of each replica.
        transport: A factory for each replica's checkpoint transport.
        rules: The step options of all replicas.
    """

    def __init__(
        self,
        groups: list[Any],
        transport: Callable[[], CheckpointTransport] = FakeCheckpoints,
        rules: StepOptions = RULES,
    ) -> None:
        self._rules = rules
        self.groups = groups
        self.names = [chr(ord("a") + rank) for rank in range(len(groups))]
        self.memberships = [FakeMembership(name) for name in self.names]
        self.transports = [transport() for _ in groups]
        self.states: list[dict[str, Any]] = [{} for _ in groups]
        self.replicas = [self._replica(rank) for rank in range(len(groups))]
        self.together = threading.Barrier(len(groups))
        """A barrier for replicas that run a step concurrently."""
        self._rounds = 0

    def _replica(self, rank: int) -> Replica:
        state, membership = self.states[rank], self.memberships[rank]
        return Replica(
            self._rules,
            self.names[rank],
            "127.0.0.1",
            self.groups[rank],
            self.transports[rank],
            state.update,
            lambda: dict(state),
            lambda observer: membership,
        )

    def gather(self, *ranks: int, steps: int = 1) -> None:
        """Queue a quorum of ``ranks`` (default: all replicas) for the next ``steps`` steps."""
        self._rounds += 1
        present = ranks or range(len(self.groups))
        members = [
            participant(
                self.names[rank],
                step=self.replicas[rank].current_step(),
                committed_in=self.replicas[rank].state_dict()["committed_in"],
                data=self.replicas[rank]._formation.description(self.replicas[rank]._required_settings),
                ranks=(Rank(self.groups[rank].handle(), self.transports[rank].metadata()),),
            )
            for rank in present
        ]
        for rank in present:
            self.memberships[rank].answer(*[quorum(self._rounds, *members)] * steps)

    def run_on_all(self, call: Callable[[int, Replica], Any]) -> list[Any]:
        """Run ``call(rank, replica)`` for all replicas concurrently, and return the results."""
        with ThreadPoolExecutor(len(self.replicas)) as threads:
            return [*threads.map(call, range(len(self.replicas)), self.replicas, timeout=DEADLINE_S)]

    def close(self) -> None:
        for replica in self.replicas:
            replica.shutdown()
