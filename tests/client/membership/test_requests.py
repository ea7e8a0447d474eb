"""The state machine for a trainer's requests to the lighthouse, tested message by message in virtual time.

- A trainer joins by sending a Hello, and the lighthouse answers with a Welcome.
- An incarnation is one such registration. An eviction ends it, and the replica then rejoins as a new one.
- A Hello can claim (request to keep) the replica's existing incarnation and quorum.
- The lighthouse's epoch is a number that normally increases when the lighthouse restarts.
- The listener is the process or thread that sends a trainer's heartbeats and receives failure notifications.
"""

from __future__ import annotations

from math import inf

import pytest

from procguard.client.membership.requests import (
    SILENCE_TIMEOUT_MAX_S,
    SILENCE_TIMEOUT_S,
    Effect,
    HeartbeatsLost,
    NewIncarnation,
    Reconnect,
    Requests,
    ToLighthouse,
    describe_rejection,
    describe_wait,
)
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Claim,
    Hello,
    HelloWanted,
    Leave,
    LookedUp,
    Lookup,
    Obituary,
    Participant,
    Quorum,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    QuorumWaiting,
    Reason,
    Rejected,
    Rejection,
    Rejoin,
    StopScope,
)
from procguard.wire.protocol import KIND_OF, Message
from tests.client.fakes import EPOCH, STOPPED, TOKEN, hello, incarnation_id, participant, quorum, welcome

IN_USE = Rejected(Rejection.ID_IN_USE, "replica_id 'a' is in use by a running process", "host", 17)
BURIED = Rejected(Rejection.BURIED, "this process was reported dead", "", 0)
WAITING = QuorumWaiting(Reason.MEMBERS_MISSING, 1, 2, ("b",))


class Driver:
    """Drives a ``Requests`` state machine with a virtual clock."""

    def __init__(self) -> None:
        self.requests = Requests(hello())
        self.now = 100.0

    def join(self) -> tuple[Effect, ...]:
        return self.requests.join(self.now)

    def ask(self, asked: int = 1, ttl_s: float = 60.0) -> tuple[Effect, ...]:
        return self.requests.request_quorum(participant("a", 0, round=asked), ttl_s, self.now)

    def leave(self, step: int = 5) -> tuple[Effect, ...]:
        return self.requests.leave(step, self.now)

    def receive(self, message: Message) -> tuple[Effect, ...]:
        return self.requests.receive(message, self.now)

    def advance(self, seconds: float) -> list[Effect]:
        end, effects = self.now + seconds, list[Effect]()
        while self.requests.next_deadline() <= end:
            self.now = max(self.now, self.requests.next_deadline())
            effects += self.requests.time_passed(self.now)
        self.now = end
        return effects

    def member(self, number: int = 1, epoch: int = EPOCH) -> Driver:
        self.join()
        self.receive(welcome(number, epoch))
        assert self.requests.done
        return self

    def in_quorum(self, formed: Quorum, epoch: int = EPOCH) -> Driver:
        self.ask()
        self.receive(QuorumFormed(epoch, formed))
        assert self.requests.done
        return self


def sent(effects: object, kind: type) -> list[Message]:
    return [e.message for e in effects if isinstance(e, ToLighthouse) and type(e.message) is kind]  # type: ignore[attr-defined]


def only(effects: object, kind: type) -> Message:
    (message,) = sent(effects, kind)
    return message


# --- join ---------------------------------------------------------------------------------------------


def test_the_first_join_sends_a_hello_without_a_claim_and_completes_when_the_welcome_arrives() -> None:
    driver = Driver()
    assert driver.join() == (ToLighthouse(hello()),)
    assert driver.receive(welcome()) == (NewIncarnation(welcome()),)
    assert driver.requests.done
    assert driver.requests.welcome == welcome()
    assert driver.requests.next_deadline() == inf


def test_an_unanswered_hello_is_retried_with_backoff() -> None:
    driver = Driver()
    driver.join()
    assert len(sent(driver.advance(1.0), Hello)) == 4, "after 0.1, 0.3, 0.55 and 0.8 s"


def test_the_listeners_pub_sub_topic_is_sent_in_the_first_hello_but_not_in_retries() -> None:
    driver = Driver()
    assert driver.requests.join(driver.now, b"topic") == (ToLighthouse(hello(topic=b"topic")),)
    assert only(driver.advance(0.15), Hello) == hello()


def test_joining_again_claims_the_current_incarnation_unless_it_was_evicted() -> None:
    driver = Driver().member()
    assert only(driver.join(), Hello) == hello()._replace(epoch=EPOCH, claim=Claim(incarnation_id(1), None))
    assert driver.receive(welcome()) == ()
    assert driver.requests.done
    driver.join()
    assert only(driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)), Hello) == hello()._replace(
        epoch=EPOCH
    )


def test_hello_is_retried_while_the_replica_id_is_in_use() -> None:
    driver = Driver()
    driver.join()
    driver.receive(IN_USE)
    assert driver.requests.rejection == IN_USE
    assert not driver.requests.is_permanently_rejected
    assert len(sent(driver.advance(1.0), Hello)) == 4
    driver.receive(welcome())
    assert driver.requests.done
    assert driver.requests.rejection is None


@pytest.mark.parametrize("reason", [r for r in Rejection if r is not Rejection.ID_IN_USE])
def test_every_join_rejection_is_permanent_except_replica_id_in_use(reason: Rejection) -> None:
    driver = Driver()
    driver.join()
    driver.receive(Rejected(reason, "no", "", 0))
    assert driver.requests.is_permanently_rejected


def test_a_canceled_join_request_is_not_retried() -> None:
    driver = Driver()
    driver.join()
    driver.requests.clear_pending()
    assert driver.advance(60.0) == []


# --- quorum -------------------------------------------------------------------------------------------


def test_a_quorum_request_carries_the_current_incarnation() -> None:
    driver = Driver().member(3)
    request = only(driver.ask(), QuorumRequest)
    assert request == QuorumRequest(TOKEN, 60.0, participant("a", 3))


def test_a_retried_quorum_request_carries_the_remaining_timeout() -> None:
    driver = Driver().member()
    driver.ask(ttl_s=0.5)
    ttls = [round(m.ttl_s, 2) for m in sent(driver.advance(1.0), QuorumRequest)]  # type: ignore[union-attr]
    assert ttls == [0.4, 0.2, 0.0, 0.0]


def test_a_quorum_whose_request_number_matches_completes_the_pending_quorum_request() -> None:
    driver = Driver().member()
    driver.ask(asked=2)
    formed = quorum(1, participant("a", round=2), participant("b", 2))
    driver.receive(QuorumFormed(EPOCH, formed))
    assert driver.requests.done
    assert driver.requests.quorum == formed


@pytest.mark.parametrize(
    ("members", "epoch"),
    [
        ((participant("a", round=1), participant("b", 2)), EPOCH),  # the quorum answers an earlier request
        ((participant("a", 9, round=2),), EPOCH),  # the quorum contains another incarnation of this replica
        ((participant("b", 2, round=2),), EPOCH),  # the quorum does not contain this replica
        ((participant("a", round=2),), EPOCH - 1),  # the quorum comes from an earlier epoch
    ],
)
def test_a_quorum_that_does_not_match_the_request_is_ignored(
    members: tuple[Participant, ...], epoch: int
) -> None:
    driver = Driver().member()
    driver.ask(asked=2)
    driver.receive(QuorumFormed(epoch, quorum(1, *members, epoch=epoch)))
    assert not driver.requests.done


def test_a_quorum_that_arrives_while_no_request_is_pending_is_ignored() -> None:
    driver = Driver().member().in_quorum(quorum(1, participant("a")))
    driver.receive(QuorumFormed(EPOCH, quorum(2, participant("a"))))
    assert driver.requests.quorum == quorum(1, participant("a"))


def test_the_reason_why_no_quorum_has_formed_is_kept_until_the_next_request() -> None:
    driver = Driver().member()
    driver.ask()
    driver.receive(WAITING)
    assert driver.requests.waiting == WAITING
    driver.ask(asked=2)
    assert driver.requests.waiting is None


# --- eviction -----------------------------------------------------------------------------------------


def test_an_evicted_replica_rejoins_while_requesting_a_quorum() -> None:
    driver = Driver().member(1)
    driver.ask()
    assert only(driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)), Hello) == hello(epoch=EPOCH)
    effects = driver.receive(welcome(4))
    assert effects[0] == NewIncarnation(welcome(4)), "the listener is notified before the request is sent"
    request = only(effects, QuorumRequest)
    assert request == QuorumRequest(TOKEN, 60.0, participant("a", 4))


def test_an_eviction_for_missed_heartbeats_emits_heartbeats_lost_unless_the_listener_reported_it() -> None:
    """The ``HeartbeatsLost`` event makes the trainer replace its unresponsive listener."""
    driver = Driver().member(1)
    driver.ask()
    effects = driver.receive(Rejoin(TOKEN, incarnation_id(1), Cause(CauseKind.HEARTBEAT_TIMEOUT)))
    assert [type(effect) for effect in effects] == [HeartbeatsLost, ToLighthouse]
    driver.receive(welcome(4))
    driver.requests.incarnation_ended(incarnation_id(4), EPOCH)  # the listener reports this eviction first
    assert HeartbeatsLost() not in driver.receive(
        Rejoin(TOKEN, incarnation_id(4), Cause(CauseKind.HEARTBEAT_TIMEOUT))
    )


def test_a_rejoin_keeps_the_original_notification_sequence_number_unless_the_epoch_changed() -> None:
    """The listener fetches the failure notifications after this number, so it misses none.

    The number is reset to 0 in a new epoch.
    """
    driver = Driver()
    driver.join()
    driver.receive(welcome(1, seq=5))
    driver.ask()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    again = driver.receive(welcome(4, seq=9))
    assert again[0] == NewIncarnation(welcome(4, seq=5)), "a new listener would miss 6 to 9"
    driver.receive(Rejoin(TOKEN, incarnation_id(4), STOPPED))
    later = driver.receive(welcome(7, epoch=EPOCH + 1, seq=3))
    assert later[0] == NewIncarnation(welcome(7, epoch=EPOCH + 1, seq=0)), "a new epoch restarts the sequence"


def test_a_duplicate_eviction_message_or_a_late_welcome_for_an_evicted_incarnation_is_ignored() -> None:
    driver = Driver().member(1)
    driver.ask()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    assert driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)) == ()
    assert driver.receive(welcome(1)) == ()
    driver.receive(welcome(4))
    assert driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)) == ()
    assert driver.receive(welcome(1)) == ()
    assert driver.requests.welcome == welcome(4)


def test_an_eviction_reported_by_the_listener_causes_a_rejoin_without_a_claim() -> None:
    driver = Driver().member(1)
    driver.requests.incarnation_ended(incarnation_id(1), EPOCH)
    assert only(driver.ask(), Hello) == hello(epoch=EPOCH)
    driver.receive(welcome(4))
    driver.requests.incarnation_ended(incarnation_id(1), EPOCH)
    request = only(driver.ask(asked=2), QuorumRequest)
    assert request == QuorumRequest(TOKEN, 60.0, participant("a", 4, round=2))


def test_a_late_eviction_report_does_not_end_an_incarnation_that_a_restarted_lighthouse_accepted() -> None:
    """The eviction comes from the previous lighthouse, so the trainer keeps its incarnation.

    It also instructs the listener to resume heartbeats.
    """
    driver = Driver().member(1)
    driver.ask()
    assert only(driver.receive(HelloWanted(EPOCH + 1)), Hello).claim == Claim(incarnation_id(1), None)
    driver.receive(welcome(1, EPOCH + 1))
    driver.receive(QuorumFormed(EPOCH + 1, quorum(1, participant("a"), epoch=EPOCH + 1)))
    effects = driver.requests.incarnation_ended(incarnation_id(1), EPOCH)
    assert effects == (NewIncarnation(welcome(1, EPOCH + 1)),), "the listener must resume its heartbeats"
    assert only(driver.ask(asked=2), QuorumRequest).participant.incarnation == incarnation_id(1)


def test_heartbeats_resume_if_a_restarted_lighthouse_accepts_an_evicted_incarnation() -> None:
    """The trainer tries to rejoin, but the restarted lighthouse answers with the evicted incarnation.

    This happens if the listener registered that incarnation there before it learned of the eviction.
    """
    driver = Driver().member(1)
    driver.requests.incarnation_ended(incarnation_id(1), EPOCH)
    driver.ask()
    assert driver.receive(welcome(1, EPOCH)) == (), "a reply to an earlier Hello"
    effects = driver.receive(welcome(1, EPOCH + 1))
    assert effects[0] == NewIncarnation(welcome(1, EPOCH + 1)), "the listener must resume its heartbeats"
    assert only(effects, QuorumRequest).participant.incarnation == incarnation_id(1)


def test_the_latest_incarnation_is_claimed_if_a_restarted_lighthouse_welcomes_an_older_one() -> None:
    driver = Driver().member(4)
    driver.requests.incarnation_ended(incarnation_id(4), EPOCH)
    driver.ask()
    assert driver.receive(welcome(1, EPOCH)) == (), "a delayed reply is ignored"
    assert only(driver.receive(welcome(1, EPOCH + 1)), Hello).claim == Claim(incarnation_id(4), None)
    assert driver.receive(welcome(4, EPOCH + 1))[0] == NewIncarnation(welcome(4, EPOCH + 1))


def test_a_hello_after_a_rejoin_does_not_claim_the_quorum_of_the_evicted_incarnation() -> None:
    driver = Driver().member(1).in_quorum(quorum(1, participant("a")))
    driver.ask(asked=2)
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    driver.receive(welcome(4))
    registration = only(driver.receive(HelloWanted(EPOCH + 1)), Hello)
    assert registration == hello(epoch=EPOCH, claim=Claim(incarnation_id(4), None))


def test_a_rejoin_after_an_eviction_is_retried_while_another_process_uses_the_replica_id() -> None:
    driver = Driver().member(1)
    driver.ask()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    driver.receive(IN_USE)
    assert not driver.requests.is_permanently_rejected
    assert len(sent(driver.advance(1.0), Hello)) == 4
    driver.receive(welcome(6))
    driver.receive(QuorumFormed(EPOCH, quorum(2, participant("a", 6))))
    assert driver.requests.done


# --- a lighthouse that was restarted ------------------------------------------------------------------


def test_after_a_lighthouse_restart_the_trainer_claims_its_incarnation_and_resends_its_request() -> None:
    formed = quorum(1, participant("a"), participant("b", 2))
    driver = Driver().member().in_quorum(formed)
    driver.ask(asked=2)
    registration = only(driver.receive(HelloWanted(EPOCH + 1)), Hello)
    claimed = QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)), ("b", incarnation_id(2))))
    assert registration == hello(epoch=EPOCH, claim=Claim(incarnation_id(1), claimed))
    effects = driver.receive(welcome(1, EPOCH + 1))
    assert len(sent(effects, QuorumRequest)) == 1
    assert not any(isinstance(effect, NewIncarnation) for effect in effects), "the incarnation is unchanged"


def test_a_welcome_with_an_outdated_epoch_is_ignored_and_one_with_a_newer_epoch_is_accepted() -> None:
    """The trainer's Hello carries the highest epoch it has seen, so that the lighthouse can exceed it."""
    driver = Driver().member().in_quorum(quorum(1, participant("a"), epoch=EPOCH + 7), epoch=EPOCH + 7)
    driver.ask(asked=2)
    registration = only(driver.receive(HelloWanted(EPOCH + 3)), Hello)
    assert isinstance(registration, Hello)
    assert registration.epoch == EPOCH + 7, "the quorum's epoch is later than the Welcome's"
    assert driver.receive(welcome(1, EPOCH + 3)) == ()
    assert len(sent(driver.receive(welcome(1, EPOCH + 8)), QuorumRequest)) == 1


def test_a_quorum_with_an_outdated_epoch_is_ignored_and_triggers_a_hello_with_the_latest_epoch() -> None:
    """The Hello makes the lighthouse raise its epoch.

    The lighthouse would not request a Hello itself if the listener has already registered the replica.
    """
    driver = Driver().member().in_quorum(quorum(1, participant("a"), epoch=EPOCH + 7), epoch=EPOCH + 7)
    driver.ask(asked=2)
    formed = quorum(1, participant("a", round=2), epoch=EPOCH + 3)
    registration = only(driver.receive(QuorumFormed(EPOCH + 3, formed)), Hello)
    assert isinstance(registration, Hello)
    assert registration.epoch == EPOCH + 7
    assert not driver.requests.done
    driver.receive(welcome(1, EPOCH + 8))
    driver.receive(QuorumFormed(EPOCH + 8, formed))
    assert driver.requests.done


# --- an unresponsive lighthouse -----------------------------------------------------------------------


def test_a_request_is_resent_on_a_new_connection_if_the_lighthouse_is_silent() -> None:
    driver = Driver().member()
    driver.ask()
    effects = driver.advance(SILENCE_TIMEOUT_S)
    assert isinstance(effects[-2], Reconnect)
    assert effects[-1] == ToLighthouse(QuorumRequest(TOKEN, 58.0, participant("a")))


def test_withdrawing_an_unanswered_quorum_request_reconnects_to_discard_its_queued_retries() -> None:
    """Otherwise a lighthouse that recovers would read a queued retry and form a quorum with this replica."""
    driver = Driver().member()
    driver.ask()
    driver.advance(SILENCE_TIMEOUT_S)
    withdrawal = ToLighthouse(QuorumRequest(TOKEN, 0.0, participant("a", stops=StopScope.GROUP)))
    assert driver.requests.withdraw(StopScope.GROUP, driver.now) == (Reconnect(), withdrawal)
    assert set(driver.advance(0.5)) == {withdrawal}, "retried until acknowledged"
    driver.receive(Ack(KIND_OF[QuorumRequest], TOKEN))
    assert driver.requests.done


def test_reconnects_back_off_while_the_lighthouse_is_silent() -> None:
    driver = Driver().member()
    driver.ask()
    gaps, last = [], driver.now
    for _ in range(5):
        while not any(isinstance(effect, Reconnect) for effect in driver.advance(0.5)):
            assert driver.now - last <= SILENCE_TIMEOUT_MAX_S
        gaps.append(driver.now - last)
        last = driver.now
    assert gaps == [SILENCE_TIMEOUT_S, 4, 8, SILENCE_TIMEOUT_MAX_S, SILENCE_TIMEOUT_MAX_S]
    driver.receive(WAITING)
    assert Reconnect() in driver.advance(SILENCE_TIMEOUT_S), "a reply resets the backoff"


def test_the_trainer_does_not_reconnect_while_the_lighthouse_replies_that_no_quorum_has_formed() -> None:
    driver = Driver().member()
    driver.ask()
    for _ in range(20):
        driver.receive(WAITING)
        assert not any(isinstance(effect, Reconnect) for effect in driver.advance(0.5))


def test_no_retry_or_reconnect_timer_is_set_while_no_request_is_pending() -> None:
    driver = Driver().member().in_quorum(quorum(1, participant("a")))
    driver.receive(WAITING)
    assert driver.requests.next_deadline() == inf


# --- leave --------------------------------------------------------------------------------------------


def test_the_leave_message_is_resent_until_the_lighthouse_acknowledges_it() -> None:
    driver = Driver().member(2)
    assert driver.leave(step=5) == (ToLighthouse(Leave(TOKEN, incarnation_id(2), 5)),)
    assert len(sent(driver.advance(1.0), Leave)) == 4
    driver.receive(Ack(KIND_OF[Obituary], TOKEN))
    assert not driver.requests.done
    driver.receive(Ack(KIND_OF[Leave], TOKEN))
    assert driver.requests.done


def test_leave_sends_nothing_before_joining_or_after_an_eviction() -> None:
    assert Driver().leave() == ()
    driver = Driver().member()
    driver.requests.incarnation_ended(incarnation_id(1), EPOCH)
    assert driver.leave() == ()
    assert driver.requests.done


def test_a_leave_request_stops_waiting_for_its_acknowledgment_when_the_replica_is_evicted() -> None:
    driver = Driver().member()
    driver.leave()
    assert driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)) == ()
    assert driver.requests.done


def test_a_leaving_replica_registers_with_a_restarted_lighthouse_and_then_resends_its_leave() -> None:
    driver = Driver().member()
    driver.leave(step=5)
    assert only(driver.receive(HelloWanted(EPOCH + 1)), Hello).claim == Claim(incarnation_id(1), None)
    assert only(driver.receive(welcome(1, EPOCH + 1)), Leave) == Leave(TOKEN, incarnation_id(1), 5)
    driver.receive(Ack(KIND_OF[Leave], TOKEN))
    assert driver.requests.done


def test_leave_sends_nothing_after_an_eviction_during_a_request() -> None:
    driver = Driver().member()
    driver.ask()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    assert driver.leave() == ()
    assert driver.advance(60.0) == []


# --- error messages -----------------------------------------------------------------------------------


def test_describe_wait_explains_why_there_is_no_quorum() -> None:
    assert describe_wait(WAITING) == "live replicas have not sent a request yet, 1 of 2; missing: replica b"
    assert describe_wait(WAITING._replace(missing=())) == "live replicas have not sent a request yet, 1 of 2"
    assert describe_wait(None) == "the lighthouse did not answer"


def test_the_error_for_a_rejected_join_suggests_a_fix_if_one_is_known() -> None:
    outgoing = describe_rejection(IN_USE, "a")
    assert "pid 17 on host" in outgoing
    assert "replica_id other than 'a'" in outgoing
    assert describe_rejection(BURIED, "a").endswith("restart the trainer")
    assert describe_rejection(Rejected(Rejection.FULL, "full", "", 0), "a") == "full"


# --- multi-rank replica groups ------------------------------------------------------------------------


def rank_of_a_group() -> Driver:
    """Return the driver of rank 1 in a two-rank replica group that has joined."""
    driver = Driver()
    driver.requests = Requests(hello(group_world_size=2, group_rank=1))
    driver.join()
    driver.receive(welcome())
    return driver


def test_a_rank_polls_the_lighthouse_until_it_gets_the_address_of_its_replica_groups_server() -> None:
    driver = rank_of_a_group()
    asked = ToLighthouse(Lookup(TOKEN))
    assert driver.requests.lookup(driver.now) == (asked,)
    assert driver.receive(LookedUp(incarnation_id(1), "")) == ()
    assert asked in driver.advance(0.5)
    assert driver.receive(LookedUp(incarnation_id(2), "elsewhere:1")) == ()
    assert not driver.requests.done
    assert driver.receive(LookedUp(incarnation_id(1), "node0:1")) == ()
    assert driver.requests.done
    assert driver.requests.group_address == "node0:1"


def test_a_rank_registers_with_a_restarted_lighthouse_and_then_repeats_its_address_lookup() -> None:
    """The rank is querying the lighthouse for the address of its replica group's server."""
    driver = rank_of_a_group()
    driver.requests.lookup(driver.now)
    (outgoing,) = driver.receive(HelloWanted(EPOCH + 1))
    assert isinstance(outgoing, ToLighthouse)
    assert isinstance(outgoing.message, Hello)
    assert outgoing.message.claim == Claim(incarnation_id(1), None)
    assert driver.receive(welcome(epoch=EPOCH + 1)) == (ToLighthouse(Lookup(TOKEN)),)


def test_a_rank_of_a_multi_rank_replica_rejoins_as_a_new_incarnation_after_an_eviction() -> None:
    driver = rank_of_a_group()
    driver.requests.lookup(driver.now)
    assert only(driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)), Hello).claim is None


def test_a_rank_does_not_rejoin_if_its_replica_was_evicted_because_another_rank_exited() -> None:
    driver = rank_of_a_group()
    driver.requests.lookup(driver.now)
    assert (
        driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED._replace(kind=CauseKind.PROCESS_EXIT))) == ()
    )
    assert driver.requests.done
    assert driver.requests.has_incarnation_ended
    assert driver.advance(10.0) == []
