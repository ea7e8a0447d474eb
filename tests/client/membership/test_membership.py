"""``Membership`` with a fake lighthouse and a fake listener."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.membership import ERROR_CHARACTERS_MAX, Identity, Membership, this_process
from procguard.client.membership.process_watch import Status, WatchedProcess
from procguard.errors import LighthouseRejected, ReplicaGroupLost
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire import codec
from procguard.wire.listener_messages import InQuorum, Joined, LinkMessage, Ready, Stop, UncaughtError
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Hello,
    Incarnation,
    Leave,
    Notice,
    Phase,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    Regroup,
    Rejected,
    Rejection,
    Rejoin,
    StopScope,
)
from procguard.wire.protocol import KIND_OF
from tests.client.fakes import (
    DEADLINE_S,
    EPOCH,
    LEFT,
    STOPPED,
    TOKEN,
    Clock,
    FakeWire,
    life,
    no_rank,
    no_server,
    participant,
    quorum,
    welcome,
)

IDENTITY = Identity("train", "a", 1, 0.0)


class Deaf:
    """A ``FailureObserver`` that ignores all notifications."""

    def peers_over(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        pass

    def incarnation_over(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        pass

    def excluded(self, quorum_id: QuorumId) -> None:
        pass

    def regroup(self, regroup: Regroup) -> None:
        pass


class FakeListener:
    """A listener process. The test acts as the listener through ``session``."""

    def __init__(self, watched_process: WatchedProcess) -> None:
        ours, theirs = link_pair()
        theirs.settimeout(DEADLINE_S)
        self.link, self.session = Link(ours), Link(theirs, DEADLINE_S)
        self.pid = 77
        self.end_fd: int | None = None
        self._heard: list[LinkMessage] = []

    def close(self) -> None:
        self.link.send(Stop())
        self.link.close()

    def ended_with(self) -> str:
        return "exit code 0"

    def hear(self, kind: type) -> Any:
        """Return the next message of this type."""
        while True:
            for at, message in enumerate(self._heard):
                if type(message) is kind:
                    return self._heard.pop(at)
            messages = self.session.receive()
            assert messages, f"no {kind.__name__} within {DEADLINE_S} s, but {self._heard}"
            self._heard += messages


class Stage:
    def __init__(self, answer: Callable[[Any], Any] | None = None, identity: Identity = IDENTITY) -> None:
        self.answer = answer or self._kindly
        self.wires: list[FakeWire] = []
        self.listeners: list[FakeListener] = []
        self._started = threading.Event()
        self.membership = Membership(
            identity,
            where="127.0.0.1:1 (given as lighthouse_addr)",
            host="127.0.0.1",
            connect=self._connect,
            connect_rank=no_rank,
            open_server=no_server if identity.group_world_size == 1 else ZmqRankServer,
            start_process=self._start_process,
            observer=Deaf(),
            connect_timeout_s=5.0,
            notice_port=2,
        )

    def _connect(self) -> FakeWire:
        """Return a fake transport. Only the first, which is the trainer's own, gets responses."""
        wire = FakeWire(Clock(), codec.decode, codec.encode)
        wire.is_patient = bool(self.wires)
        wire.answers = lambda message: [self.answer(message)] if wire is self.wires[0] else []
        self.wires.append(wire)
        return wire

    def _start_process(self, watched_process: WatchedProcess) -> FakeListener:
        self.listeners.append(FakeListener(watched_process))
        self.listeners[-1].session.send(Ready())
        self._started.set()
        return self.listeners[-1]

    @property
    def listener(self) -> FakeListener:
        assert self._started.wait(DEADLINE_S)
        return self.listeners[0]

    def sent(self, kind: type) -> list[Any]:
        return [message for message in self.wires[0].sent if type(message) is kind]

    @staticmethod
    def _kindly(message: Any) -> Any:
        if isinstance(message, QuorumRequest):
            return QuorumFormed(EPOCH, quorum(1, message.participant, participant("b", 2)))
        return welcome() if isinstance(message, Hello) else Ack(KIND_OF[Leave], TOKEN)


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    yield stage
    stage.membership.leave(0)
    for listener in stage.listeners:
        listener.session.close()


def test_joining_passes_the_incarnation_to_the_listener(stage: Stage) -> None:
    enrolled: Joined = stage.listener.hear(Joined)
    assert enrolled.hello.claim is not None
    assert enrolled.hello.claim.incarnation == stage.membership.incarnation == life(1)
    assert enrolled.hello.token == stage.sent(Hello)[0].token
    assert enrolled.hello.process == this_process()
    assert stage.membership.listening_pids == [77]


def test_a_listener_is_subscribed_to_the_topic_of_the_first_hello(stage: Stage) -> None:
    listening = stage.wires[1].listening
    assert listening is not None
    assert stage.sent(Hello)[0].topic in listening[1]


def test_a_new_quorum_is_sent_to_the_listener(stage: Stage) -> None:
    stage.membership.quorum(participant("a", 1), 5.0)
    claim = QuorumClaim(QuorumId(EPOCH, 1), (("a", life(1)), ("b", life(2))))
    assert stage.listener.hear(InQuorum) == InQuorum(EPOCH, claim)


def test_a_rejoin_passes_the_new_incarnation_to_the_listener(stage: Stage) -> None:
    stage.answer = lambda message: (
        Rejoin(message.token, life(1), STOPPED)
        if isinstance(message, QuorumRequest) and message.participant.incarnation == life(1)
        else welcome(6)
        if isinstance(message, Hello)
        else Stage._kindly(message)
    )
    stage.listener.hear(Joined)
    assert stage.membership.quorum(participant("a", 1), 5.0).participants[0].incarnation == life(6)
    assert stage.membership.incarnation == life(6)
    assert stage.listener.hear(Joined).hello.claim.incarnation == life(6)


def test_an_uncaught_exception_is_reported_as_one_bounded_encodable_line(stage: Stage) -> None:
    stage.listener.hear(Joined)
    stage.membership.report_uncaught(ValueError("first line\nsecond"))
    assert stage.listener.hear(UncaughtError).text == "ValueError: first line"
    stage.membership.report_uncaught(FileNotFoundError("no file \udcff.bin"))
    assert stage.listener.hear(UncaughtError).text == "FileNotFoundError: no file ?.bin"
    stage.membership.report_uncaught(RuntimeError("x" * 10_000))
    assert len(stage.listener.hear(UncaughtError).text) == ERROR_CHARACTERS_MAX


def test_leave_notifies_the_lighthouse_and_stops_the_listener() -> None:
    stage = Stage()
    stage.listener.hear(Joined)
    stage.membership.leave(9)
    assert [message.step for message in stage.sent(Leave)] == [9]
    stage.listener.hear(Stop)
    assert stage.wires[0].is_closed
    stage.listener.session.close()


def test_a_forked_child_does_not_write_its_parents_status(stage: Stage) -> None:
    stage.membership.update_status(phase=Phase.COMPUTE, progress=1, step=2)
    stage.membership._detached = True
    stage.membership.update_status(phase=Phase.PAUSED, progress=9, step=9, stops=StopScope.JOB)
    assert stage.membership.status.read() == Status(Phase.COMPUTE, 1, 2, 0)


@pytest.mark.parametrize(("rank", "serves_at"), [(0, "127.0.0.1"), (1, "")])
def test_only_rank_0_serves_the_group_and_all_calls_raise_after_a_rank_exits(
    rank: int, serves_at: str
) -> None:
    stage = Stage(identity=IDENTITY._replace(group_rank=rank, group_world_size=2, group_run="run"))
    enrolled: Joined = stage.listener.hear(Joined)
    assert enrolled.serve_at == serves_at
    assert enrolled.hello[4:7] == (rank, 2, "run")
    exited = STOPPED._replace(kind=CauseKind.PROCESS_EXIT)
    stage.membership.incarnation_over(EPOCH, life(9), exited)
    stage.membership.incarnation_over(EPOCH, life(1), STOPPED)
    stage.membership.check_group()
    stage.membership.incarnation_over(EPOCH, life(1), exited)
    with pytest.raises(ReplicaGroupLost, match=r"replica group a has failed \(process exited"):
        stage.membership.check_group()
    with pytest.raises(ReplicaGroupLost):
        stage.membership.vote(1, True, 5.0)
    with pytest.raises(ReplicaGroupLost):
        stage.membership.quorum(participant("a", 1), 5.0)
    stage.membership.leave(0)
    stage.listeners[0].session.close()


def test_after_another_rank_leaves_gracefully_quorum_raises_but_check_group_passes() -> None:
    stage = Stage(identity=IDENTITY._replace(group_rank=1, group_world_size=2, group_run="run"))
    stage.membership.incarnation_over(EPOCH, life(1), LEFT)
    stage.membership.check_group()
    with pytest.raises(ReplicaGroupLost, match=r"replica group a has failed \(left\)"):
        stage.membership.quorum(participant("a", 1), 5.0)
    stage.membership.leave(0)
    stage.listeners[0].session.close()


def test_a_single_rank_replica_can_still_vote_after_an_eviction(stage: Stage) -> None:
    stage.membership.incarnation_over(EPOCH, life(1), STOPPED)
    stage.membership.check_group()
    assert stage.membership.vote(1, True, 5.0)


def test_a_rejected_join_closes_all_connections() -> None:
    wires: list[FakeWire] = []

    def connect() -> FakeWire:
        wire = FakeWire(Clock(), codec.decode, codec.encode)
        wire.is_patient = bool(wires)
        wire.answers = lambda message: [Rejected(Rejection.FULL, "full", "", 0)]
        wires.append(wire)
        return wire

    with pytest.raises(LighthouseRejected):
        Membership(
            IDENTITY,
            where="127.0.0.1:1 (x)",
            host="127.0.0.1",
            connect=connect,
            connect_rank=no_rank,
            open_server=no_server,
            start_process=None,
            observer=Deaf(),
            connect_timeout_s=5.0,
            notice_port=2,
        )
    assert wires[0].is_closed
    assert wires[1].closed.wait(DEADLINE_S), "that of the session in a thread"
