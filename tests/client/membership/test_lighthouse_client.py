"""The trainer's blocking calls and their error messages, over a fake transport and a virtual clock."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from procguard.client.membership.lighthouse_client import (
    LighthouseClient,
    explain_unreachable,
    local_address_toward,
)
from procguard.errors import (
    LighthouseRejected,
    LighthouseUnreachable,
    QuorumForgone,
    QuorumTimeout,
    UsageError,
)
from procguard.wire import codec
from procguard.wire.listener_messages import IncarnationOver
from procguard.wire.messages import (
    Ack,
    Drain,
    Hello,
    HelloWanted,
    Leave,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    QuorumWaiting,
    Reason,
    Rejected,
    Rejection,
    Rejoin,
    StopScope,
    Welcome,
)
from procguard.wire.protocol import KIND_OF
from tests.client.fakes import (
    DEADLINE_S,
    EPOCH,
    STOPPED,
    TOKEN,
    Clock,
    FakeWire,
    hello,
    life,
    participant,
    quorum,
    welcome,
)
from tests.lighthouse.running import closed_port

WHERE = "127.0.0.1:1 (given as lighthouse_addr)"


class Stage:
    """A client and a fake lighthouse that answers each message type as ``replies`` specifies."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.wire = FakeWire(self.clock, codec.decode, codec.encode)
        self.wire.answers = self._answer
        self.births: list[Welcome] = []
        self.client = LighthouseClient(self.wire, hello(), WHERE, self.births.append, self.clock)
        self.replies: dict[type, Callable[[Any], Iterable[Any]]] = {
            Hello: lambda message: [welcome()],
            QuorumRequest: lambda message: [formed(message)],
            Leave: lambda message: [Ack(KIND_OF[Leave], TOKEN)],
        }

    def _answer(self, message: Any) -> Iterable[Any]:
        return self.replies.get(type(message), lambda message: [])(message)

    def silent(self, kind: type) -> None:
        self.replies[kind] = lambda message: []

    def joined(self) -> Stage:
        self.client.join(5.0)
        return self

    def ask(self, timeout_s: float = 10.0, asked: int = 1, **also: Any) -> Quorum:
        return self.client.quorum(participant("a", 0, round=asked), timeout_s, **also)

    def sent(self, kind: type) -> list[Any]:
        return [message for message in self.wire.sent if type(message) is kind]


def formed(request: QuorumRequest) -> QuorumFormed:
    return QuorumFormed(EPOCH, quorum(1, request.participant, participant("b", 2)))


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    yield stage
    stage.client.close()
    assert stage.wire.is_closed


def test_join_returns_the_welcome_and_reports_the_new_incarnation(stage: Stage) -> None:
    assert stage.client.join(5.0) == welcome()
    assert stage.births == [welcome()]
    assert stage.client.welcome == welcome()
    assert stage.client.epoch == EPOCH


def test_a_lighthouse_that_does_not_answer_is_unreachable(stage: Stage) -> None:
    stage.silent(Hello)
    with pytest.raises(LighthouseUnreachable, match=r"no lighthouse answered at 127\.0\.0\.1:1 \(given as"):
        stage.client.join(5.0)
    assert stage.clock.now == 105.0
    assert stage.wire.reconnects == 2, "it tried on a new connection, and dropped what nobody took"


def test_a_key_mismatch_is_logged_while_retrying_and_named_in_the_error(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.silent(Hello)
    stage.wire.explanation = "a key is asked for there"
    with pytest.raises(LighthouseUnreachable, match=r"within 5 s: a key is asked for there$"):
        stage.client.join(5.0)
    assert "retrying: a key is asked for there" in caplog.text


def test_a_permanent_rejection_raises_immediately(stage: Stage) -> None:
    stage.replies[Hello] = lambda message: [
        Rejected(Rejection.MIN_REPLICAS_CONFLICT, "asked 2, has 3", "", 0)
    ]
    with pytest.raises(LighthouseRejected, match="asked 2, has 3"):
        stage.client.join(5.0)
    assert stage.clock.now == 100.0


def test_a_replica_id_in_use_is_retried_until_the_timeout(stage: Stage) -> None:
    stage.replies[Hello] = lambda message: [Rejected(Rejection.ID_IN_USE, "in use", "host", 17)]
    with pytest.raises(LighthouseRejected, match="pid 17 on host"):
        stage.client.join(5.0)
    assert stage.clock.now == 105.0


def test_an_undecodable_frame_is_dropped(stage: Stage) -> None:
    stage.wire.incoming.append(b"HTTP/1.1 400 Bad Request")
    assert stage.client.join(5.0) == welcome()


def test_a_quorum_request_is_retried_until_a_quorum_forms(stage: Stage) -> None:
    stage.joined()
    stage.replies[QuorumRequest] = lambda message: (
        [formed(message)] if len(stage.sent(QuorumRequest)) == 3 else []
    )
    assert [p.replica_id for p in stage.ask().participants] == ["a", "b"]
    assert stage.clock.now < 101.0


def test_a_quorum_timeout_names_what_was_missing(stage: Stage) -> None:
    stage.joined()
    stage.replies[QuorumRequest] = lambda message: [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]
    with pytest.raises(QuorumTimeout, match="too few replicas are ready, 1 of 2"):
        stage.ask()
    stage.replies[QuorumRequest] = lambda message: [formed(message)]
    assert stage.ask(asked=2), "the next one may come"


@pytest.mark.parametrize("answer", [[], [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]])
def test_a_stopping_replica_withdraws_its_quorum_request(stage: Stage, answer: list[Any]) -> None:
    stage.joined()
    acknowledged = [Ack(KIND_OF[QuorumRequest], TOKEN)]
    stage.replies[QuorumRequest] = lambda message: answer if message.ttl_s else acknowledged
    with pytest.raises(QuorumForgone, match="stop requested while waiting for a quorum: ") as forgone:
        stage.ask(stops=lambda: StopScope(stage.clock.now > 105))
    assert stage.clock.now < 106
    assert stage.sent(QuorumRequest)[-1].ttl_s == 0, "the request is withdrawn"
    assert forgone.value.all_wait is bool(answer)


def test_a_drain_request_ends_the_wait_for_a_quorum(stage: Stage) -> None:
    stage.joined()
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())
    drain = Drain("train", "a", life(1), StopScope.GROUP, "ann: new disk")
    stage.replies[QuorumRequest] = lambda message: [waiting, drain]
    with pytest.raises(QuorumForgone) as forgone:
        stage.ask()
    assert (forgone.value.stops, forgone.value.reason) == (StopScope.GROUP, "ann: new disk")


def test_a_stopping_replica_joins_a_quorum_that_formed_before_the_withdrawal(stage: Stage) -> None:
    """Otherwise its peers would wait for it in a collective."""
    stage.joined()
    stage.replies[QuorumRequest] = lambda message: [] if message.ttl_s else [formed(message)]
    assert stage.ask(stops=lambda: StopScope.GROUP)


def test_a_stopping_replica_waits_briefly_for_peers_that_are_in_a_step(stage: Stage) -> None:
    stage.joined()
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ("b",))
    stage.replies[QuorumRequest] = lambda message: (
        [waiting] if len(stage.sent(QuorumRequest)) < 9 else [formed(message)]
    )
    assert stage.ask(stops=lambda: StopScope.GROUP)
    stage.replies[QuorumRequest] = lambda message: [waiting]
    asked_at = stage.clock.now
    with pytest.raises(QuorumForgone, match="missing: replica b") as forgone:
        stage.ask(60.0, asked=2, stops=lambda: StopScope.GROUP)
    assert stage.clock.now < asked_at + 6, "it has to save before it is killed"
    assert not forgone.value.all_wait


def test_the_timeout_message_includes_the_time_already_waited(stage: Stage) -> None:
    stage.joined()
    stage.replies[QuorumRequest] = lambda message: [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]
    with pytest.raises(QuorumTimeout, match="no quorum within 4 s"):
        stage.client.quorum(participant("a"), 3.75, waited_s=0.25)


def test_a_quorum_request_is_retried_on_a_new_connection_after_silence(stage: Stage) -> None:
    """The connection is dead without an error, so only the silence reveals it."""
    stage.joined()
    stage.replies[QuorumRequest] = lambda message: [formed(message)] if stage.wire.reconnects else []
    assert stage.ask()
    assert 102.0 <= stage.clock.now < 103.0


def test_an_evicted_replica_rejoins_while_requesting_a_quorum(stage: Stage) -> None:
    stage.joined()
    stage.replies[Hello] = lambda message: [welcome(5)]
    stage.replies[QuorumRequest] = lambda message: [
        formed(message)
        if message.participant.incarnation == life(5)
        else Rejoin(TOKEN, message.participant.incarnation, STOPPED)
    ]
    assert stage.ask().participants[0].incarnation == life(5)
    assert stage.births == [welcome(1), welcome(5)]


def test_an_incarnation_known_to_be_evicted_is_not_claimed_after_a_lighthouse_restart(
    stage: Stage,
) -> None:
    """The lighthouse would adopt it, although its listener no longer sends heartbeats."""
    stage.joined()
    stage.replies[Hello] = lambda message: [welcome(5, EPOCH + 1)]
    stage.replies[QuorumRequest] = lambda message: [
        QuorumFormed(EPOCH + 1, quorum(1, message.participant, epoch=EPOCH + 1))
    ]
    assert stage.ask(over=lambda: IncarnationOver(EPOCH, life(1), STOPPED)).participants[
        0
    ].incarnation == life(5)
    assert [message.claim for message in stage.sent(Hello)] == [None, None]


def test_an_incarnation_evicted_during_a_request_is_not_claimed_from_the_next_lighthouse(
    stage: Stage,
) -> None:
    stage.joined()
    heard: list[IncarnationOver] = []
    stage.replies[QuorumRequest] = lambda message: (
        heard.append(IncarnationOver(EPOCH, life(1), STOPPED)) or [HelloWanted(EPOCH + 1)]
        if message.participant.incarnation == life(1)
        else [QuorumFormed(EPOCH + 1, quorum(1, message.participant, epoch=EPOCH + 1))]
    )
    stage.replies[Hello] = lambda message: [welcome(5, EPOCH + 1)]
    formed = stage.ask(over=lambda: heard[-1] if heard else None)
    assert formed.participants[0].incarnation == life(5)
    assert {message.claim for message in stage.sent(Hello)} == {None}


def test_the_hello_to_a_restarted_lighthouse_claims_the_last_quorum(stage: Stage) -> None:
    stage.joined()
    stage.ask()
    stage.replies[QuorumRequest] = lambda message: [HelloWanted(EPOCH + 1)]
    stage.replies[Hello] = lambda message: [stage.replies.pop(QuorumRequest) and welcome(1, EPOCH + 1)]
    with pytest.raises(QuorumTimeout):
        stage.ask(asked=2)
    claim = stage.sent(Hello)[-1].claim
    assert claim.incarnation == life(1)
    assert [name for name, _ in claim.quorum.members] == ["a", "b"]


# --- leaving ------------------------------------------------------------------------------------------


def test_leaving_waits_for_the_acknowledgment(stage: Stage) -> None:
    stage.joined()
    assert stage.client.leave(7, 2.0)
    assert stage.sent(Leave) == [Leave(TOKEN, life(1), 7)]


def test_leave_times_out_without_an_acknowledgment(stage: Stage) -> None:
    stage.joined()
    stage.silent(Leave)
    assert not stage.client.leave(7, 2.0)
    assert stage.clock.now == 102.0


def test_a_quorum_request_after_leave_raises_without_rejoining(stage: Stage) -> None:
    stage.joined()
    stage.client.leave(7, 2.0)
    hellos = len(stage.sent(Hello))
    with pytest.raises(UsageError, match="shut down"):
        stage.ask()
    assert len(stage.sent(Hello)) == hellos
    assert stage.sent(QuorumRequest) == []


def test_leave_interrupts_a_quorum_request_in_another_thread(stage: Stage) -> None:
    stage.joined()
    stage.silent(QuorumRequest)
    stage.wire.is_patient = True
    errors: list[Exception] = []

    def ask() -> None:
        try:
            stage.ask()
        except UsageError as error:
            stage.wire.is_patient = False
            errors.append(error)

    asking = threading.Thread(target=ask)
    asking.start()
    assert stage.wire.is_waiting.wait(DEADLINE_S)
    assert stage.client.leave(7, 2.0)
    asking.join(DEADLINE_S)
    assert "shut down" in str(errors[0])
    assert stage.sent(Leave) == [Leave(TOKEN, life(1), 7)]


# --- diagnostics --------------------------------------------------------------------------------------


def test_the_unreachable_message_names_the_likely_cause() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        said = explain_unreachable(f"127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE)", 3.0)
        assert said.startswith(
            f"no lighthouse answered at 127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE) within 3 s"
        )
        assert f"{port} is the lighthouse's --port" in said
    with closed_port() as port:
        said = explain_unreachable(f"127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE)", 3.0)
    assert (
        f"listening on port {port} of 127.0.0.1; start one with `procguard-lighthouse --port {port}`" in said
    )


def test_the_unreachable_message_names_an_unresolvable_host() -> None:
    assert "'no-such-host.invalid' does not resolve" in explain_unreachable(
        "no-such-host.invalid:29510 (x)", 1
    )


def test_local_address_toward_returns_the_source_address_or_raises() -> None:
    assert local_address_toward("127.0.0.1", 29510) == "127.0.0.1"
    with pytest.raises(LighthouseUnreachable, match="no-such-host"):
        local_address_toward("no-such-host.invalid", 29510)
