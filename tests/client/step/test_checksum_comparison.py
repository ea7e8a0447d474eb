"""The members of a standing quorum compare their state checksums without the lighthouse."""

from __future__ import annotations

import threading

import pytest

from procguard.client.step.description import Description, all_compare, difference, state_notes
from procguard.client.step.state_check import StateCheck
from procguard.errors import CollectiveAborted, CollectiveTimeout
from procguard.wire.divergence import StateChecksum, append_checksum, split_checksum
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER
from tests.client.fakes import FakeMembership, notice, participant, quorum
from tests.client.step.test_replica import Harness, packed, synced_peers
from tests.client.step.test_standing import (  # noqa: F401  # the fixture is autouse
    no_thread_is_left,
    regroup,
    request_count,
    standing,
    take_step,
)
from tests.harness.waiting import DEADLINE_S

EVERY = 6


def peer(step, every=EVERY):
    (plain,) = synced_peers("b", step=step)
    return plain._replace(data=Description(state_notes(every)).encode())


def before_comparison(outcome, *, every=EVERY, membership=None):
    """Return a replica in a standing quorum with the peer ``b``, whose next step compares checksums.

    ``outcome(harness)`` replaces that comparison, and returns whether the checksums are equal.
    """
    harness = Harness(5, membership, state_check=StateCheck(EVERY))
    harness.compared = []

    def compare(checksum, step, timeout):
        harness.compared.append(step)
        return outcome(harness)

    harness.pg.compares_checksums, harness.pg.compare_checksums = True, compare
    harness.start(standing(1, peer(5, every)))
    take_step(harness)
    return harness


@pytest.mark.parametrize("is_outage_known", [False, True])
def test_equal_states_keep_the_standing_quorum(is_outage_known):
    harness = before_comparison(lambda harness: True)
    harness.membership.is_lighthouse_unreachable = is_outage_known
    for _ in range(EVERY + 1):
        harness.start()
        take_step(harness)
    assert (harness.compared, request_count(harness), harness.pg.aborted) == ([6, 12], 1, [])


def test_a_checksum_mismatch_is_reported_to_the_lighthouse_without_aborting_the_collectives():
    harness = before_comparison(lambda harness: False)
    harness.start(standing(1, peer(6), formation=2))
    request = harness.membership.asked[1]
    assert split_checksum(request.data)[1].sums
    assert (request.commit_failures, harness.pg.aborted) == (0, [])


def test_a_failed_comparison_requests_a_new_quorum_and_loses_no_step():
    def time_out(harness):
        raise CollectiveTimeout("no peer", packed(1))

    harness = before_comparison(time_out)
    harness.start(standing(2, peer(6)))
    take_step(harness)
    assert harness.pg.aborted == [packed(1)]
    assert harness.membership.asked[1].commit_failures == BROKEN_QUORUM_MULTIPLIER


def stop(harness):
    harness.replica.request_stop()
    harness.membership.later.pop(0)[1]()


@pytest.mark.parametrize("interrupt", [lambda harness: harness.hear(notice("b", 2)), stop])
def test_a_peer_failure_or_a_stop_ends_the_wait_for_a_comparison(interrupt):
    waiting, aborted = threading.Event(), threading.Event()

    def block(harness):
        waiting.set()
        assert aborted.wait(DEADLINE_S)
        raise CollectiveAborted("aborted", packed(1))

    harness = before_comparison(block)
    harness.pg.abort = lambda quorum_id: aborted.set()
    harness.membership.answer(standing(2))
    harness.replica.start_quorum()
    assert waiting.wait(DEADLINE_S)
    interrupt(harness)
    assert harness.replica.quorum_id() == packed(2)


def expire_lease(harness):
    harness.membership.has_valid_lease = False
    return True


def schedule_regroup(harness):
    harness.observer.on_quorum_invalidated(regroup(at_step=6))
    return True


@pytest.mark.parametrize("invalidate", [expire_lease, schedule_regroup])
@pytest.mark.parametrize("is_before", [False, True])
def test_a_replica_compares_checksums_with_its_peers_before_it_replaces_an_invalid_quorum(
    invalidate, is_before
):
    harness = before_comparison(invalidate)
    if is_before:
        invalidate(harness)
    harness.start(standing(1, peer(6), formation=2))
    assert (harness.compared, request_count(harness)) == ([6], 2)


def test_replicas_with_different_intervals_compare_through_the_lighthouse():
    harness = before_comparison(lambda harness: True, every=EVERY + 1)
    harness.start(standing(1, peer(6, EVERY + 1), formation=2))
    assert (harness.compared, request_count(harness)) == ([], 2)


def test_a_replica_of_several_ranks_proposes_reuse_and_still_sends_its_checksum():
    """Another rank may have found a difference, and the lighthouse then needs every rank's checksum."""
    membership = FakeMembership()
    harness = before_comparison(lambda harness: True, membership=membership)
    harness.replica._machine.is_grouped = True
    harness.start(standing(1, peer(5)))
    assert membership.reuse_allowed == [False, True]
    assert split_checksum(membership.asked[1].data)[1].sums


@pytest.mark.parametrize("lines", [[], ["a model"], ["a model", ""]])
def test_the_fields_about_checksum_comparisons_do_not_make_two_replicas_incompatible(lines):
    fields = True, "ab", True, True
    data = Description([*lines, *state_notes(7, is_outvoted=True)], *fields).encode()
    one = participant("a", data=append_checksum(data, StateChecksum(True, (1,))))
    other = participant("b", data=Description([*lines, *state_notes(8)]).encode())
    plain = participant("c", data=Description(lines, *fields).encode())
    assert Description.from_participant(one) == Description.from_participant(plain)
    assert not difference(one, other)
    assert [all_compare(quorum(1, one, each)) for each in (one, other, plain)] == [True, False, False]
    assert not all_compare(quorum(1, plain))
