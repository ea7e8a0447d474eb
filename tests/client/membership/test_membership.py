"""``Membership``, which registers a trainer with the lighthouse and keeps its listener up to date.

A listener is the process or thread that sends a trainer's heartbeats and receives failure notifications. An
incarnation is one registration of a replica with the lighthouse, and a Hello is the message that requests it.
The lighthouse and the listener process are fakes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from procguard.client.membership import membership as module
from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.membership import (
    ERROR_CHARACTERS_MAX,
    MemberOptions,
    Membership,
    this_process,
)
from procguard.client.membership.process_watch import WatchedProcess
from procguard.client.membership.session import TrainerStatus
from procguard.env import Address
from procguard.errors import LighthouseRejected, ReplicaGroupLost
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire import codec
from procguard.wire.listener_messages import InQuorum, Joined, LinkMessage, Ready, StopListener, UncaughtError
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
    EPOCH,
    LEFT,
    STOPPED,
    TOKEN,
    Clock,
    FakeTransport,
    incarnation_id,
    no_rank,
    no_server,
    participant,
    quorum,
    welcome,
)
from tests.harness.waiting import DEADLINE_S

OPTIONS = MemberOptions(
    lighthouse=Address("127.0.0.1", 1),
    lighthouse_description="127.0.0.1:1 (given as lighthouse_addr)",
    keys=None,
    connect_timeout_s=5.0,
    job_id="train",
    replica_id="a",
    min_replica_size=1,
)


@pytest.fixture(autouse=True)
def remove_fakes() -> Iterator[None]:
    """A ``Harness`` keeps its fakes in place for the whole test, because a listener may restart."""
    yield
    patch.stopall()


class NullObserver:
    """A ``FailureObserver`` that ignores all notifications."""

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        pass

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        pass

    def excluded(self, quorum_id: QuorumId) -> None:
        pass

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        pass


class FakeListener:
    """A listener process. The test acts as the listener through ``session``."""

    def __init__(self, watched_process: WatchedProcess) -> None:
        local, remote = link_pair()
        remote.settimeout(DEADLINE_S)
        self.link, self.session = Link(local), Link(remote, DEADLINE_S)
        self.pid = 77
        self.pidfd: int | None = None
        self._received: list[LinkMessage] = []

    def close(self) -> None:
        self.link.send(StopListener())
        self.link.close()

    def describe_exit(self) -> str:
        return "exit code 0"

    def receive(self, kind: type) -> Any:
        """Return the next message of this type."""
        while True:
            for at, message in enumerate(self._received):
                if type(message) is kind:
                    return self._received.pop(at)
            messages = self.session.receive()
            assert messages, f"no {kind.__name__} within {DEADLINE_S} s, but {self._received}"
            self._received += messages


class Harness:
    def __init__(self, answer: Callable[[Any], Any] | None = None, options: MemberOptions = OPTIONS) -> None:
        self.answer = answer or self._default_answer
        self.wires: list[FakeTransport] = []
        self.listeners: list[FakeListener] = []
        self._started = threading.Event()
        open_server = no_server if options.group_world_size == 1 else ZmqRankServer
        patch.multiple(
            module,
            ZmqMemberTransport=self._connect,
            ListenerProcess=self._start_process,
            ZmqRankServer=open_server,
        ).start()
        self.membership = Membership(options, "127.0.0.1", NullObserver())

    def _connect(self, host: str, port: int, keys: None, is_lighthouse: bool = True) -> FakeTransport:
        """Return a fake transport. Only the first, which is the trainer's own, gets responses."""
        if not is_lighthouse:
            no_rank(host, port)
        wire = FakeTransport(Clock(), codec.decode, codec.encode)
        wire.waits_in_real_time = bool(self.wires)
        wire.answers = lambda message: [self.answer(message)] if wire is self.wires[0] else []
        self.wires.append(wire)
        return wire

    def _start_process(
        self, program: str, arguments: Any, watched_process: WatchedProcess, secret: bytes
    ) -> FakeListener:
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
    def _default_answer(message: Any) -> Any:
        if isinstance(message, QuorumRequest):
            return QuorumFormed(EPOCH, quorum(1, message.participant, participant("b", 2)))
        return welcome() if isinstance(message, Hello) else Ack(KIND_OF[Leave], TOKEN)


@pytest.fixture
def harness() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    harness.membership.leave(0)
    for listener in harness.listeners:
        listener.session.close()


def test_joining_passes_the_incarnation_to_the_listener(harness: Harness) -> None:
    joined_message: Joined = harness.listener.receive(Joined)
    assert joined_message.hello.claim is not None
    assert joined_message.hello.claim.incarnation == harness.membership.incarnation == incarnation_id(1)
    assert joined_message.hello.token == harness.sent(Hello)[0].token
    assert joined_message.hello.process == this_process()
    assert harness.membership.listening_pids == [77]


def test_the_first_hello_includes_the_pub_sub_topic_that_the_listener_subscribed_to(harness: Harness) -> None:
    listening = harness.wires[1].listening
    assert listening is not None
    assert harness.sent(Hello)[0].topic in listening[1]


def test_a_new_quorum_is_sent_to_the_listener(harness: Harness) -> None:
    harness.membership.quorum(participant("a", 1), 5.0)
    claim = QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)), ("b", incarnation_id(2))))
    assert harness.listener.receive(InQuorum) == InQuorum(EPOCH, claim)


def test_a_rejoin_passes_the_new_incarnation_to_the_listener(harness: Harness) -> None:
    harness.answer = lambda message: (
        Rejoin(message.token, incarnation_id(1), STOPPED)
        if isinstance(message, QuorumRequest) and message.participant.incarnation == incarnation_id(1)
        else welcome(6)
        if isinstance(message, Hello)
        else Harness._default_answer(message)
    )
    harness.listener.receive(Joined)
    assert harness.membership.quorum(participant("a", 1), 5.0).participants[0].incarnation == incarnation_id(
        6
    )
    assert harness.membership.incarnation == incarnation_id(6)
    assert harness.listener.receive(Joined).hello.claim.incarnation == incarnation_id(6)


def test_an_uncaught_exception_is_sent_to_the_listener_as_one_truncated_line_of_valid_unicode(
    harness: Harness,
) -> None:
    harness.listener.receive(Joined)
    harness.membership.report_uncaught(ValueError("first line\nsecond"))
    assert harness.listener.receive(UncaughtError).text == "ValueError: first line"
    harness.membership.report_uncaught(FileNotFoundError("no file \udcff.bin"))
    assert harness.listener.receive(UncaughtError).text == "FileNotFoundError: no file ?.bin"
    harness.membership.report_uncaught(RuntimeError("x" * 10_000))
    assert len(harness.listener.receive(UncaughtError).text) == ERROR_CHARACTERS_MAX


def test_leave_notifies_the_lighthouse_and_stops_the_listener() -> None:
    harness = Harness()
    harness.listener.receive(Joined)
    harness.membership.leave(9)
    assert [message.step for message in harness.sent(Leave)] == [9]
    harness.listener.receive(StopListener)
    assert harness.wires[0].is_closed
    harness.listener.session.close()


def test_status_updates_from_a_forked_child_do_not_overwrite_the_parents_training_status(
    harness: Harness,
) -> None:
    """The test simulates the fork by marking the ``Membership`` as detached."""
    harness.membership.update_status(phase=Phase.COMPUTE, progress=1, step=2)
    harness.membership._detached = True
    harness.membership.update_status(phase=Phase.PAUSED, progress=9, step=9, stop_scope=StopScope.JOB)
    assert harness.membership.status.read() == TrainerStatus(Phase.COMPUTE, 1, 2)


@pytest.mark.parametrize(("rank", "group_server_host"), [(0, "127.0.0.1"), (1, "")])
def test_only_rank_0_hosts_the_group_server_and_a_rank_exit_raises_replica_group_lost(
    rank: int, group_server_host: str
) -> None:
    """The group server combines the quorum requests and commit votes of a replica group's ranks.

    After a rank of the group has exited, ``check_group()``, ``vote()`` and ``quorum()`` all raise.
    """
    harness = Harness(options=replace(OPTIONS, group_rank=rank, group_world_size=2, group_run="run"))
    joined_message: Joined = harness.listener.receive(Joined)
    assert joined_message.serve_at == group_server_host
    assert joined_message.hello[4:7] == (rank, 2, "run")
    exited = STOPPED._replace(kind=CauseKind.PROCESS_EXIT)
    harness.membership.on_evicted(EPOCH, incarnation_id(9), exited)
    harness.membership.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    harness.membership.check_group()
    harness.membership.on_evicted(EPOCH, incarnation_id(1), exited)
    with pytest.raises(ReplicaGroupLost, match=r"replica group a has failed \(process exited"):
        harness.membership.check_group()
    with pytest.raises(ReplicaGroupLost):
        harness.membership.vote(1, True, 5.0)
    with pytest.raises(ReplicaGroupLost):
        harness.membership.quorum(participant("a", 1), 5.0)
    harness.membership.leave(0)
    harness.listeners[0].session.close()


def test_after_another_rank_leaves_gracefully_only_the_next_quorum_request_raises() -> None:
    """The replica group's health check, ``check_group()``, still passes."""
    harness = Harness(options=replace(OPTIONS, group_rank=1, group_world_size=2, group_run="run"))
    harness.membership.on_evicted(EPOCH, incarnation_id(1), LEFT)
    harness.membership.check_group()
    with pytest.raises(ReplicaGroupLost, match=r"replica group a has failed \(left\)"):
        harness.membership.quorum(participant("a", 1), 5.0)
    harness.membership.leave(0)
    harness.listeners[0].session.close()


def test_a_single_rank_replica_can_still_vote_to_commit_after_the_lighthouse_evicts_it(
    harness: Harness,
) -> None:
    harness.membership.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    harness.membership.check_group()
    assert harness.membership.vote(1, True, 5.0)


def test_a_rejected_join_closes_all_connections() -> None:
    wires: list[FakeTransport] = []

    def connect(*address: Any) -> FakeTransport:
        wire = FakeTransport(Clock(), codec.decode, codec.encode)
        wire.waits_in_real_time = bool(wires)
        wire.answers = lambda message: [Rejected(Rejection.FULL, "full", "", 0)]
        wires.append(wire)
        return wire

    with patch.object(module, "ZmqMemberTransport", connect), pytest.raises(LighthouseRejected):
        Membership(replace(OPTIONS, proactive=False), "127.0.0.1", NullObserver())
    assert wires[0].is_closed
    assert wires[1].closed.wait(DEADLINE_S), "the listener thread's connection is closed too"
