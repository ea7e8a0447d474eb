"""The rules by which the lighthouse either forms a quorum or returns a reason to wait.

A previous member belonged to the last quorum, and a new member did not. A straggler is a live member that has
not requested the next quorum yet. A suspect member has lost its connection but has not failed yet. A
``shrink_only`` request specifies that the next quorum must admit no new members.
"""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from procguard.lighthouse.quorum.rules import (
    MISSING_NAMED_MAX,
    Conditions,
    Formed,
    MemberStatus,
    Waiting,
    decide,
    decide_fast_path,
)
from procguard.wire.messages import Incarnation, Participant, QuorumClaim, QuorumId, QuorumWaiting, Reason

PLAIN = Conditions(min_replicas=1, settling=False, is_quorum_restored=False, join_timeout_expired=False)


def requesting(
    name: str, number: int = 1, *, suspect: bool = False, shrink_only: bool = False
) -> MemberStatus:
    incarnation = Incarnation(1, number)
    request = Participant(name, incarnation, 1, 0, 0, 1, "", shrink_only, 0, b"", ())
    return MemberStatus(name, incarnation, suspect, request, counts_toward_majority=True)


def idle(name: str, number: int = 1, *, suspect: bool = False, counted: bool = True) -> MemberStatus:
    return MemberStatus(name, Incarnation(1, number), suspect, None, counted)


def starting(name: str) -> MemberStatus:
    """Return a member that has joined but never requested a quorum."""
    return idle(name, counted=False)


def quorum(*names: str) -> QuorumClaim:
    """Return a quorum in which each member has its first incarnation."""
    return QuorumClaim(QuorumId(1, 1), tuple((name, Incarnation(1, 1)) for name in names))


def names(outcome: Formed | Waiting) -> str:
    assert isinstance(outcome, Formed), outcome
    return "".join(p.replica_id for p in outcome.participants)


class TestFirstQuorum:
    def test_no_quorum_forms_without_a_request(self) -> None:
        assert decide([], None, PLAIN) == Waiting(Reason.NOBODY_ASKED, 0, 1)
        assert decide([starting("a")], None, PLAIN) == Waiting(Reason.NOBODY_ASKED, 0, 1)

    def test_a_quorum_forms_when_every_live_member_requests_it(self) -> None:
        assert names(decide([requesting("a"), requesting("b"), requesting("c")], None, PLAIN)) == "abc"

    def test_the_first_quorum_waits_for_a_member_that_has_joined_but_sent_no_request(self) -> None:
        outcome = decide([requesting("a"), starting("b"), requesting("c")], None, PLAIN)
        assert outcome == Waiting(Reason.MEMBERS_MISSING, 2, 3, ("b",))
        assert outcome.only_for_stragglers

    def test_the_first_quorum_forms_without_a_starting_member_after_the_join_timeout(self) -> None:
        over = replace(PLAIN, join_timeout_expired=True)
        outcome = decide([requesting("a"), starting("b"), requesting("c")], None, over)
        assert names(outcome) == "ac"
        assert outcome.excluded == (), "it was in no quorum, so there is nothing to abort"

    def test_no_quorum_forms_below_min_replicas(self) -> None:
        for join_timeout_expired in (False, True):
            conditions = replace(PLAIN, min_replicas=3, join_timeout_expired=join_timeout_expired)
            outcome = decide([requesting("a"), requesting("b"), starting("c")], None, conditions)
            assert outcome == Waiting(Reason.TOO_FEW_REPLICAS, 2, 3, ("c",))
            assert not outcome.only_for_stragglers

    def test_no_quorum_forms_if_only_half_of_the_active_members_request_it(self) -> None:
        """A member is active if it has requested a quorum before and has not been idle for too long."""
        for join_timeout_expired in (False, True):
            conditions = replace(PLAIN, join_timeout_expired=join_timeout_expired)
            outcome = decide([requesting("a"), requesting("b"), idle("c"), idle("d")], None, conditions)
            assert outcome == Waiting(Reason.NO_MAJORITY, 2, 3, ("c", "d"))
            assert not outcome.only_for_stragglers

    def test_a_member_that_has_been_idle_for_too_long_does_not_count_toward_the_majority(self) -> None:
        live = [requesting("a"), requesting("b"), idle("c"), idle("d", counted=False)]
        assert decide(live, None, PLAIN) == Waiting(Reason.MEMBERS_MISSING, 2, 4, ("c", "d"))

    def test_a_suspect_member_counts_toward_the_majority_but_cannot_enter_the_quorum(self) -> None:
        live = [requesting("a"), requesting("b", suspect=True)]
        assert decide(live, None, PLAIN) == Waiting(Reason.NO_MAJORITY, 1, 2, ("b",))
        live = [requesting("a"), requesting("b", suspect=True), requesting("c")]
        assert decide(live, None, PLAIN) == Waiting(Reason.MEMBERS_MISSING, 2, 3, ("b",))

    def test_the_wait_reason_names_a_limited_number_of_missing_members(self) -> None:
        live = [requesting("a"), *[starting(f"s{number:02d}") for number in range(50)]]
        outcome = decide(live, None, PLAIN)
        assert outcome[:3] == (Reason.MEMBERS_MISSING, 1, 51)
        assert len(outcome.missing) == MISSING_NAMED_MAX


class TestNextQuorum:
    def test_previous_members_form_a_quorum_without_waiting_for_a_new_member_that_is_starting(self) -> None:
        assert (
            names(decide([requesting("a"), requesting("b"), starting("n")], quorum("a", "b"), PLAIN)) == "ab"
        )

    def test_a_new_member_with_a_request_enters_the_quorum(self) -> None:
        assert (
            names(decide([requesting("a"), requesting("b"), requesting("n")], quorum("a", "b"), PLAIN))
            == "abn"
        )

    def test_a_straggler_is_waited_for(self) -> None:
        live = [requesting("a"), idle("b"), requesting("c")]
        outcome = decide(live, quorum("a", "b", "c"), PLAIN)
        assert outcome == Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 2, 3, ("b",))

    def test_a_straggler_is_excluded_after_the_join_timeout(self) -> None:
        live = [requesting("a"), idle("b"), requesting("c"), starting("n")]
        outcome = decide(live, quorum("a", "b", "c"), replace(PLAIN, join_timeout_expired=True))
        assert names(outcome) == "ac"
        assert outcome.excluded == ("b",)

    def test_a_straggler_is_not_waited_for_twice_if_it_has_hung_in_a_collective(self) -> None:
        live = [*map(requesting, "abc"), replace(idle("d"), is_hung=True)]
        assert decide(live, quorum(*"abcde"), PLAIN).excluded == ("d",)
        assert decide([*live, idle("e")], quorum(*"abcde"), PLAIN).only_for_stragglers

    def test_failed_members_are_not_waited_for(self) -> None:
        assert (
            names(decide([requesting("a"), requesting("b")], quorum("a", "b", "c", "d", "e"), PLAIN)) == "ab"
        )

    def test_a_restarted_previous_member_counts_as_a_new_member_and_is_not_waited_for(self) -> None:
        reborn = replace(starting("c"), incarnation=Incarnation(1, 2))
        assert names(decide([requesting("a"), requesting("b"), reborn], quorum("a", "b", "c"), PLAIN)) == "ab"

    def test_new_members_wait_if_the_only_previous_member_is_alive_but_has_sent_no_request(self) -> None:
        live = [idle("a"), requesting("n"), requesting("o")]
        outcome = decide(live, quorum("a"), PLAIN)
        assert outcome == Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 0, 1, ("a",))

    def test_min_replicas_applies_even_if_all_live_previous_members_request_a_quorum(self) -> None:
        outcome = decide([requesting("a")], quorum("a", "b"), replace(PLAIN, min_replicas=2))
        assert outcome == Waiting(Reason.TOO_FEW_REPLICAS, 1, 2)


class TestShrinkOnly:
    def test_shrink_only_excludes_new_members(self) -> None:
        live = [requesting("a", shrink_only=True), requesting("b"), requesting("n")]
        assert names(decide(live, quorum("a", "b", "c"), PLAIN)) == "ab"

    def test_members_excluded_by_shrink_only_do_not_count_toward_the_majority(self) -> None:
        live = [requesting("a", shrink_only=True), requesting("n"), requesting("o"), requesting("p")]
        assert names(decide(live, quorum("a", "b", "c", "d"), PLAIN)) == "a"

    def test_shrink_only_from_a_new_member_is_ignored(self) -> None:
        assert names(decide([requesting("a"), requesting("n", shrink_only=True)], quorum("a"), PLAIN)) == "an"

    def test_shrink_only_is_ignored_before_the_first_quorum(self) -> None:
        assert names(decide([requesting("a", shrink_only=True), requesting("b")], None, PLAIN)) == "ab"

    def test_shrink_only_is_ignored_when_no_previous_member_is_left(self) -> None:
        live = [requesting("a", number=2, shrink_only=True), requesting("b", number=2, shrink_only=True)]
        assert names(decide(live, quorum("a", "b"), PLAIN)) == "ab"

    def test_a_shrink_only_quorum_still_waits_for_a_previous_member_that_has_sent_no_request(self) -> None:
        live = [requesting("a", shrink_only=True), requesting("b"), idle("c"), requesting("n")]
        outcome = decide(live, quorum("a", "b", "c"), PLAIN)
        assert outcome == Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 2, 3, ("c",))


class TestAfterARestart:
    SETTLING = replace(PLAIN, settling=True)
    CLAIMED = replace(PLAIN, is_quorum_restored=True)

    def test_new_members_get_no_quorum_during_the_reconnection_period_after_a_restart(self) -> None:
        """After a lighthouse restart, previous members have a short period in which to reconnect."""
        assert decide([requesting("n")], None, self.SETTLING) == Waiting(Reason.SETTLING, 0, 1)
        assert names(decide([requesting("n")], None, PLAIN)) == "n"

    def test_previous_members_form_a_quorum_during_the_reconnection_period_if_all_request_it(self) -> None:
        """After a lighthouse restart, previous members have a short period in which to reconnect."""
        conditions = replace(PLAIN, settling=True, is_quorum_restored=True)
        assert names(decide([requesting("a"), requesting("b")], quorum("a", "b"), conditions)) == "ab"
        live = [requesting("a"), requesting("b"), idle("c", suspect=True)]
        outcome = decide(live, quorum("a", "b", "c"), conditions)
        assert outcome == Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 2, 3, ("c",))

    def test_after_a_restart_new_members_wait_for_the_join_timeout_if_no_previous_one_is_live(self) -> None:
        """The restarted lighthouse knows the last quorum only from the report of a reconnecting member."""
        live = [requesting("n"), requesting("o")]
        outcome = decide(live, quorum("a", "b"), self.CLAIMED)
        assert outcome == Waiting(Reason.PREVIOUS_MEMBERS_MISSING, 0, 1)
        assert outcome.only_for_stragglers
        assert names(decide(live, quorum("a", "b"), replace(self.CLAIMED, join_timeout_expired=True))) == "no"


class TestDuringAStandingQuorum:
    STANDS = replace(PLAIN, is_quorum_in_use=True)

    @pytest.mark.parametrize("join_timeout_expired", [False, True])
    @pytest.mark.parametrize("members", [[idle("a"), idle("b")], [idle("a", suspect=True)], []])
    def test_new_members_form_no_second_quorum_while_the_last_quorum_is_still_in_use(
        self, members: list[MemberStatus], join_timeout_expired: bool
    ) -> None:
        """The previous members have cached that quorum and may train in it without new requests."""
        conditions = replace(self.STANDS, join_timeout_expired=join_timeout_expired)
        outcome = decide([*members, requesting("m"), requesting("n")], quorum("a", "b"), conditions)
        assert outcome == Waiting(Reason.QUORUM_STANDS, 0, 2, ("a", "b"))

    def test_the_wait_reason_is_the_lack_of_requests_even_while_a_cached_quorum_is_in_use(self) -> None:
        outcome = decide([idle("a")], quorum("a"), self.STANDS)
        assert isinstance(outcome, Waiting)
        assert outcome.reason is Reason.NOBODY_ASKED


def test_a_waiting_result_converts_to_a_wire_message_with_the_same_fields() -> None:
    waiting = Waiting(Reason.NO_MAJORITY, 1, 2, ("b",))
    assert waiting.message() == QuorumWaiting(Reason.NO_MAJORITY, 1, 2, ("b",))
    assert type(waiting.message()) is QuorumWaiting


@pytest.mark.parametrize("reason", Reason)
def test_a_wait_counts_as_a_wait_for_stragglers_only_if_its_reason_is_missing_members(reason: Reason) -> None:
    holds = reason in (Reason.PREVIOUS_MEMBERS_MISSING, Reason.MEMBERS_MISSING)
    assert Waiting(reason, 0, 1).only_for_stragglers is holds


NAMES = "abcdefg"
ABSENT = None


def variants(name: str) -> list[MemberStatus | None]:
    """Return every status that a member named ``name`` can have, including absence."""
    found: list[MemberStatus | None] = [ABSENT]
    for number, suspect, flag in product((1, 2), (False, True), (False, True)):
        found.append(requesting(name, number, suspect=suspect, shrink_only=flag and number == 1))
        found.append(idle(name, number, suspect=suspect, counted=flag))
    return found


LIVE = st.tuples(*[st.sampled_from(variants(name)) for name in NAMES])
PREVIOUS = st.none() | st.sets(st.sampled_from(NAMES)).map(lambda chosen: quorum(*sorted(chosen)))
CONDITIONS = st.builds(
    Conditions,
    st.integers(1, 4),
    st.booleans(),
    st.booleans(),
    st.booleans(),
    is_quorum_in_use=st.just(False),
)


@settings(max_examples=500)
@given(LIVE, PREVIOUS, CONDITIONS)
def test_the_quorum_rules_hold_for_random_member_states(
    statuses: tuple[MemberStatus | None, ...], previous: QuorumClaim | None, conditions: Conditions
) -> None:
    """A quorum needs a majority and ``min_replicas``, and contains exactly the eligible requesters.

    A previous member is excluded only after the join timeout, and the fast path agrees with ``decide()``.
    """
    live = [status for status in statuses if status is not ABSENT]
    conditions = replace(
        conditions, is_quorum_restored=conditions.is_quorum_restored and previous is not None
    )
    outcome = decide(live, previous, conditions)
    by_all = decide_fast_path([None if m.suspect else m.request for m in live], conditions)
    assert by_all in (None, outcome), "the fast path disagrees with decide()"
    was_in = set(previous.members) if previous else set()
    incumbents = {m.replica_id for m in live if (m.replica_id, m.incarnation) in was_in}
    waiting = {m.replica_id for m in live if m.request and not m.suspect}
    shrinking = any(m.request.shrink_only for m in live if m.request and m.replica_id in incumbents & waiting)
    if incumbents and shrinking:
        live = [m for m in live if m.replica_id in incumbents]
        waiting &= incumbents
    counted = {m.replica_id for m in live if m.counts_toward_majority}
    enough_ask = len(waiting) >= conditions.min_replicas and 2 * len(waiting & counted) > len(counted)

    if isinstance(outcome, Waiting):
        assert outcome.have < outcome.need and isinstance(outcome.need, int)
        assert set(outcome.missing) <= {m.replica_id for m in live} - waiting
        assert outcome.only_for_stragglers <= enough_ask
        assert not (enough_ask and incumbents and incumbents <= waiting), "previous members are blocked"
        assert not (enough_ask and conditions.join_timeout_expired and not conditions.settling)
        return
    formed = [p.replica_id for p in outcome.participants]
    assert formed == sorted(waiting), "exactly the candidates, in sorted order"
    assert enough_ask
    assert set(outcome.excluded) == incumbents - waiting
    left_behind = {m.replica_id for m in live} - waiting
    assert not left_behind or conditions.join_timeout_expired or incumbents
    assert not outcome.excluded or conditions.join_timeout_expired
    assert incumbents or not conditions.settling
    assert incumbents or not conditions.is_quorum_restored or conditions.join_timeout_expired


@given(LIVE, PREVIOUS.filter(bool), CONDITIONS)
def test_no_second_quorum_forms_while_the_previous_one_may_be_training(statuses, previous, conditions):
    conditions = replace(conditions, is_quorum_in_use=True)
    for live in [status for status in statuses if status is not ABSENT], [*map(requesting, NAMES)]:
        assert isinstance(decide(live, previous, conditions), Waiting)
        assert decide_fast_path([None if m.suspect else m.request for m in live], conditions) is None


@pytest.mark.parametrize("count", range(3))
def test_the_fast_path_forms_each_quorum_that_all_members_of_a_settled_job_request(count):
    live = [*map(requesting, NAMES[:count])]
    for min_replicas, settling, is_restored in product(range(4), [False, True], [False, True]):
        conditions = Conditions(min_replicas, settling, is_restored, join_timeout_expired=False)
        outcome = decide(live, None, conditions)
        expected = outcome if isinstance(outcome, Formed) else None
        assert decide_fast_path([member.request for member in live], conditions) == expected
