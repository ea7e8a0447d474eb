"""``LighthouseClient``, a trainer's blocking calls to the lighthouse, and its connection diagnostics.

The client runs on a fake transport and a virtual clock. It joins by sending a Hello message, and the
lighthouse answers with a Welcome. An incarnation is one such registration of a replica, and an eviction ends
it. A stopping replica is one that has received a request to stop training.
"""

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
    QuorumAbandoned,
    QuorumTimeout,
    UsageError,
)
from procguard.wire import codec
from procguard.wire.listener_messages import IncarnationEnded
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
    EPOCH,
    STOPPED,
    TOKEN,
    Clock,
    FakeTransport,
    hello,
    incarnation_id,
    participant,
    quorum,
    welcome,
)
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S

WHERE = "127.0.0.1:1 (given as lighthouse_addr)"


class Harness:
    """A client and a fake lighthouse that answers each message type as ``replies`` specifies."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.wire = FakeTransport(self.clock, codec.decode, codec.encode)
        self.wire.answers = self._answer
        self.new_incarnations: list[Welcome] = []
        self.client = LighthouseClient(self.wire, hello(), WHERE, self.new_incarnations.append, self.clock)
        self.replies: dict[type, Callable[[Any], Iterable[Any]]] = {
            Hello: lambda message: [welcome()],
            QuorumRequest: lambda message: [formed(message)],
            Leave: lambda message: [Ack(KIND_OF[Leave], TOKEN)],
        }

    def _answer(self, message: Any) -> Iterable[Any]:
        return self.replies.get(type(message), lambda message: [])(message)

    def silent(self, kind: type) -> None:
        self.replies[kind] = lambda message: []

    def joined(self) -> Harness:
        self.client.join(5.0)
        return self

    def ask(self, timeout_s: float = 10.0, asked: int = 1, **also: Any) -> Quorum:
        return self.client.quorum(participant("a", 0, round=asked), timeout_s, **also)

    def sent(self, kind: type) -> list[Any]:
        return [message for message in self.wire.sent if type(message) is kind]


def formed(request: QuorumRequest) -> QuorumFormed:
    return QuorumFormed(EPOCH, quorum(1, request.participant, participant("b", 2)))


@pytest.fixture
def harness() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    harness.client.close()
    assert harness.wire.is_closed


def test_join_returns_the_welcome_and_passes_it_to_the_new_incarnation_callback(harness: Harness) -> None:
    assert harness.client.join(5.0) == welcome()
    assert harness.new_incarnations == [welcome()]
    assert harness.client.welcome == welcome()
    assert harness.client.epoch == EPOCH


def test_join_raises_lighthouse_unreachable_if_no_reply_arrives_before_the_timeout(harness: Harness) -> None:
    harness.silent(Hello)
    with pytest.raises(LighthouseUnreachable, match=r"no lighthouse answered at 127\.0\.0\.1:1 \(given as"):
        harness.client.join(5.0)
    assert harness.clock.now == 105.0
    assert harness.wire.reconnects == 2, "one reconnect to retry, and one to drop the unsent messages"


def test_an_authentication_failure_is_logged_during_join_retries_and_named_in_the_final_error(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.silent(Hello)
    harness.wire.explanation = "the lighthouse requires a key"
    with pytest.raises(LighthouseUnreachable, match=r"within 5 s: the lighthouse requires a key$"):
        harness.client.join(5.0)
    assert "retrying: the lighthouse requires a key" in caplog.text


def test_join_raises_without_retrying_if_the_lighthouse_rejects_a_conflicting_min_replicas(
    harness: Harness,
) -> None:
    harness.replies[Hello] = lambda message: [
        Rejected(Rejection.MIN_REPLICAS_CONFLICT, "asked 2, has 3", "", 0)
    ]
    with pytest.raises(LighthouseRejected, match="asked 2, has 3"):
        harness.client.join(5.0)
    assert harness.clock.now == 100.0


def test_joining_is_retried_until_the_timeout_while_the_replica_id_is_in_use(harness: Harness) -> None:
    harness.replies[Hello] = lambda message: [Rejected(Rejection.ID_IN_USE, "in use", "host", 17)]
    with pytest.raises(LighthouseRejected, match="pid 17 on host"):
        harness.client.join(5.0)
    assert harness.clock.now == 105.0


def test_join_succeeds_after_dropping_an_undecodable_frame(harness: Harness) -> None:
    harness.wire.incoming.append(b"HTTP/1.1 400 Bad Request")
    assert harness.client.join(5.0) == welcome()


def test_a_quorum_request_is_retried_until_a_quorum_forms(harness: Harness) -> None:
    harness.joined()
    harness.replies[QuorumRequest] = lambda message: (
        [formed(message)] if len(harness.sent(QuorumRequest)) == 3 else []
    )
    assert [p.replica_id for p in harness.ask().participants] == ["a", "b"]
    assert harness.clock.now < 101.0


@pytest.mark.parametrize(("peer", "errors"), [("127.0.0.1", 0), ("192.0.2.77", 1)])
def test_a_replica_on_loopback_reports_once_that_a_remote_peer_cannot_reach_it(
    harness: Harness, caplog: pytest.LogCaptureFixture, peer: str, errors: int
) -> None:
    harness.joined()
    own = participant("a", address="127.0.0.1")
    harness.replies[QuorumRequest] = lambda message: [
        formed(message)._replace(quorum=quorum(1, message.participant, participant("b", address=peer)))
    ]
    for number in (1, 2):
        harness.client.quorum(own._replace(round=number), 5.0)
    assert caplog.text.count("cannot reach") == errors


def test_a_quorum_timeout_error_states_why_no_quorum_formed(harness: Harness) -> None:
    harness.joined()
    harness.replies[QuorumRequest] = lambda message: [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]
    with pytest.raises(QuorumTimeout, match="too few replicas are ready, 1 of 2"):
        harness.ask()
    harness.replies[QuorumRequest] = lambda message: [formed(message)]
    assert harness.ask(asked=2), "a request after a timeout can still succeed"


@pytest.mark.parametrize("lighthouse_replies", [[], [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]])
def test_a_stopping_replica_withdraws_its_pending_quorum_request_and_raises(
    harness: Harness, lighthouse_replies: list[Any]
) -> None:
    harness.joined()
    acknowledged = [Ack(KIND_OF[QuorumRequest], TOKEN)]
    harness.replies[QuorumRequest] = lambda message: lighthouse_replies if message.ttl_s else acknowledged
    with pytest.raises(QuorumAbandoned, match="stop requested while waiting for a quorum: ") as abandoned:
        harness.ask(get_stop_scope=lambda: StopScope(harness.clock.now > 105))
    assert harness.clock.now < 106
    assert harness.sent(QuorumRequest)[-1].ttl_s == 0, "the request is withdrawn"
    assert abandoned.value.all_wait is bool(lighthouse_replies)


def test_a_drain_command_interrupts_the_wait_for_a_quorum_with_its_scope_and_reason(harness: Harness) -> None:
    """A drain command is an operator's request, relayed by the lighthouse, to stop a replica gracefully."""
    harness.joined()
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())
    drain = Drain("train", "a", incarnation_id(1), StopScope.GROUP, "ann: new disk")
    harness.replies[QuorumRequest] = lambda message: [waiting, drain]
    with pytest.raises(QuorumAbandoned) as abandoned:
        harness.ask()
    assert (abandoned.value.stops, abandoned.value.reason) == (StopScope.GROUP, "ann: new disk")


def test_a_stopping_replica_joins_a_quorum_formed_before_it_withdrew_its_request(harness: Harness) -> None:
    """If the replica did not join that quorum, its peers would wait for it in a collective."""
    harness.joined()
    harness.replies[QuorumRequest] = lambda message: [] if message.ttl_s else [formed(message)]
    assert harness.ask(get_stop_scope=lambda: StopScope.GROUP)


def test_a_stopping_replica_waits_only_a_few_seconds_for_a_peer_that_is_missing_from_the_quorum(
    harness: Harness,
) -> None:
    """The request succeeds if the peer arrives in time, and otherwise raises long before its timeout."""
    harness.joined()
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ("b",))
    harness.replies[QuorumRequest] = lambda message: (
        [waiting] if len(harness.sent(QuorumRequest)) < 9 else [formed(message)]
    )
    assert harness.ask(get_stop_scope=lambda: StopScope.GROUP)
    harness.replies[QuorumRequest] = lambda message: [waiting]
    asked_at = harness.clock.now
    with pytest.raises(QuorumAbandoned, match="missing: replica b") as abandoned:
        harness.ask(60.0, asked=2, get_stop_scope=lambda: StopScope.GROUP)
    assert harness.clock.now < asked_at + 6, "a stopping replica needs time to save its state"
    assert not abandoned.value.all_wait


def test_the_duration_in_a_quorum_timeout_error_includes_time_spent_waiting_before_the_call(
    harness: Harness,
) -> None:
    harness.joined()
    harness.replies[QuorumRequest] = lambda message: [QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())]
    with pytest.raises(QuorumTimeout, match="no quorum within 4 s"):
        harness.client.quorum(participant("a"), 3.75, waited_s=0.25)


def test_a_quorum_request_is_resent_on_a_new_connection_if_the_lighthouse_does_not_reply(
    harness: Harness,
) -> None:
    """A connection can break without a socket error, so the client must detect this by a timeout."""
    harness.joined()
    harness.replies[QuorumRequest] = lambda message: [formed(message)] if harness.wire.reconnects else []
    assert harness.ask()
    assert 102.0 <= harness.clock.now < 103.0


def test_an_evicted_replica_rejoins_while_requesting_a_quorum(harness: Harness) -> None:
    harness.joined()
    harness.replies[Hello] = lambda message: [welcome(5)]
    harness.replies[QuorumRequest] = lambda message: [
        formed(message)
        if message.participant.incarnation == incarnation_id(5)
        else Rejoin(TOKEN, message.participant.incarnation, STOPPED)
    ]
    assert harness.ask().participants[0].incarnation == incarnation_id(5)
    assert harness.new_incarnations == [welcome(1), welcome(5)]


def test_a_replica_evicted_before_a_quorum_request_rejoins_a_restarted_lighthouse_as_new(
    harness: Harness,
) -> None:
    """The replica must get a new incarnation instead of requesting to keep the evicted one.

    A restarted lighthouse would accept the evicted incarnation, although its heartbeats have stopped.
    """
    harness.joined()
    harness.replies[Hello] = lambda message: [welcome(5, EPOCH + 1)]
    harness.replies[QuorumRequest] = lambda message: [
        QuorumFormed(EPOCH + 1, quorum(1, message.participant, epoch=EPOCH + 1))
    ]
    assert harness.ask(get_eviction=lambda: IncarnationEnded(EPOCH, incarnation_id(1), STOPPED)).participants[
        0
    ].incarnation == incarnation_id(5)
    assert [message.claim for message in harness.sent(Hello)] == [None, None]


def test_a_replica_evicted_during_a_quorum_request_rejoins_a_restarted_lighthouse_as_new(
    harness: Harness,
) -> None:
    """The replica must get a new incarnation instead of requesting to keep the evicted one."""
    harness.joined()
    reported_ends: list[IncarnationEnded] = []
    harness.replies[QuorumRequest] = lambda message: (
        reported_ends.append(IncarnationEnded(EPOCH, incarnation_id(1), STOPPED)) or [HelloWanted(EPOCH + 1)]
        if message.participant.incarnation == incarnation_id(1)
        else [QuorumFormed(EPOCH + 1, quorum(1, message.participant, epoch=EPOCH + 1))]
    )
    harness.replies[Hello] = lambda message: [welcome(5, EPOCH + 1)]
    formed = harness.ask(get_eviction=lambda: reported_ends[-1] if reported_ends else None)
    assert formed.participants[0].incarnation == incarnation_id(5)
    assert {message.claim for message in harness.sent(Hello)} == {None}


def test_the_hello_to_a_restarted_lighthouse_includes_the_current_incarnation_and_last_quorum(
    harness: Harness,
) -> None:
    harness.joined()
    harness.ask()
    harness.replies[QuorumRequest] = lambda message: [HelloWanted(EPOCH + 1)]
    harness.replies[Hello] = lambda message: [harness.replies.pop(QuorumRequest) and welcome(1, EPOCH + 1)]
    with pytest.raises(QuorumTimeout):
        harness.ask(asked=2)
    claim = harness.sent(Hello)[-1].claim
    assert claim.incarnation == incarnation_id(1)
    assert [name for name, _ in claim.quorum.members] == ["a", "b"]


# --- leaving ------------------------------------------------------------------------------------------


def test_leave_sends_the_final_step_and_returns_true_once_the_lighthouse_acknowledges_it(
    harness: Harness,
) -> None:
    harness.joined()
    assert harness.client.leave(7, 2.0)
    assert harness.sent(Leave) == [Leave(TOKEN, incarnation_id(1), 7)]


def test_leave_returns_false_after_its_timeout_if_the_lighthouse_does_not_acknowledge_it(
    harness: Harness,
) -> None:
    harness.joined()
    harness.silent(Leave)
    assert not harness.client.leave(7, 2.0)
    assert harness.clock.now == 102.0


def test_a_quorum_request_after_leave_raises_without_rejoining(harness: Harness) -> None:
    harness.joined()
    harness.client.leave(7, 2.0)
    hellos = len(harness.sent(Hello))
    with pytest.raises(UsageError, match="shut down"):
        harness.ask()
    assert len(harness.sent(Hello)) == hellos
    assert harness.sent(QuorumRequest) == []


def test_leave_interrupts_a_quorum_request_in_another_thread(harness: Harness) -> None:
    harness.joined()
    harness.silent(QuorumRequest)
    harness.wire.waits_in_real_time = True
    errors: list[Exception] = []

    def ask() -> None:
        try:
            harness.ask()
        except UsageError as error:
            harness.wire.waits_in_real_time = False
            errors.append(error)

    asking = threading.Thread(target=ask)
    asking.start()
    assert harness.wire.is_waiting.wait(DEADLINE_S)
    assert harness.client.leave(7, 2.0)
    asking.join(DEADLINE_S)
    assert "shut down" in str(errors[0])
    assert harness.sent(Leave) == [Leave(TOKEN, incarnation_id(1), 7)]


# --- diagnostics --------------------------------------------------------------------------------------


def test_the_lighthouse_unreachable_error_gives_different_hints_for_open_and_closed_ports() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        text = explain_unreachable(f"127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE)", 3.0)
        assert text.startswith(
            f"no lighthouse answered at 127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE) within 3 s"
        )
        assert f"{port} is the lighthouse's --port" in text
    port = reserve_ports()
    text = explain_unreachable(f"127.0.0.1:{port} (from PROCGUARD_LIGHTHOUSE)", 3.0)
    assert (
        f"listening on port {port} of 127.0.0.1; start one with `procguard-lighthouse --port {port}`" in text
    )


def test_the_lighthouse_unreachable_error_states_that_the_hostname_does_not_resolve() -> None:
    assert "'no-such-host.invalid' does not resolve" in explain_unreachable(
        "no-such-host.invalid:29510 (x)", 1
    )


def test_the_local_ip_for_reaching_a_host_is_returned_and_an_unresolvable_host_raises() -> None:
    assert local_address_toward("127.0.0.1", 29510) == "127.0.0.1"
    with pytest.raises(LighthouseUnreachable, match="no-such-host"):
        local_address_toward("no-such-host.invalid", 29510)
