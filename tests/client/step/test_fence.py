"""``Fence`` decides whether a peer's failure notification aborts the current quorum or rejects a new one.

Notifications and quorums can arrive in any order. An incarnation is one registration of a replica with the
lighthouse, so a restarted replica has a later incarnation. The epoch is a number that increases when the
lighthouse restarts. A departure is a peer's graceful exit from the job.
"""

from __future__ import annotations

import pytest

from procguard.client.step import fence as fence_module
from procguard.client.step.fence import DEPARTURE_GRACE_S, Fence, Outcome
from procguard.wire.messages import Quorum
from tests.client.fakes import EPOCH, LEFT, TERMINATED, incarnation_id, notice, participant, quorum

LATER = EPOCH + 1


def trio(number: int = 1, epoch: int = EPOCH, b: int = 2) -> Quorum:
    return quorum(number, participant("a", 1), participant("b", b), participant("c", 3), epoch=epoch)


@pytest.fixture
def fence() -> Fence:
    fence = Fence()
    assert fence.install(trio())
    return fence


def test_a_member_failure_aborts_the_current_quorum_immediately(fence: Fence) -> None:
    assert fence.receive(notice("b", 2), EPOCH, 0) == Outcome(True, trio().quorum_id, 0.0)


def test_the_failure_of_a_non_member_aborts_nothing(fence: Fence) -> None:
    assert fence.receive(notice("d", 4), EPOCH, 0) == Outcome(True)


def test_the_failure_of_a_members_earlier_incarnation_does_not_abort_the_quorum(fence: Fence) -> None:
    assert fence.receive(notice("b", 1), EPOCH, 0) == Outcome(True)


def test_the_failure_of_a_members_later_incarnation_aborts_the_quorum(fence: Fence) -> None:
    """The member has restarted, so its incarnation in the quorum must have failed without a notification."""
    assert fence.receive(notice("b", 9), EPOCH, 0) == Outcome(True, trio().quorum_id)


def test_a_member_failure_while_the_next_quorum_is_being_requested_aborts_nothing(fence: Fence) -> None:
    fence.begin_round()
    assert fence.receive(notice("b", 2), EPOCH, 0) == Outcome(True)


def test_a_new_quorum_is_rejected_if_it_contains_an_incarnation_known_to_have_failed() -> None:
    fence = Fence()
    fence.receive(notice("b", 2), EPOCH, 0)
    assert not fence.install(trio())
    assert fence.current is None
    assert fence.install(trio(2, b=5)), "a later incarnation of the same replica"


def test_a_new_quorum_is_rejected_if_it_contains_a_member_that_has_already_departed() -> None:
    fence = Fence()
    fence.receive(notice("b", 2, LEFT, step=9), EPOCH, 0)
    assert not fence.install(trio())


def test_the_failure_of_a_member_of_only_the_previous_quorum_does_not_abort_the_current_one() -> None:
    fence = Fence()
    fence.install(trio(1))
    fence.begin_round()
    fence.install(quorum(2, participant("a", 1), participant("c", 3)))
    assert fence.receive(notice("b", 2), EPOCH, 0).abort is None


@pytest.mark.parametrize(
    ("peer_exit_step", "own_step", "expect_abort"),
    [(4, 4, True), (3, 4, True), (5, 4, False)],
)
def test_a_departure_aborts_the_quorum_after_a_grace_period_unless_the_peer_finished_this_step(
    fence: Fence, peer_exit_step: int, own_step: int, expect_abort: bool
) -> None:
    outcome = fence.receive(notice("b", 2, LEFT, step=peer_exit_step), EPOCH, own_step)
    assert outcome == (Outcome(True, trio().quorum_id, DEPARTURE_GRACE_S) if expect_abort else Outcome(True))


@pytest.mark.parametrize(("peer_exit_step", "expect_abort"), [(4, True), (5, False)])
def test_a_healing_replica_compares_a_departure_with_the_step_of_its_quorum(peer_exit_step, expect_abort):
    fence = Fence()
    fence.install(quorum(1, participant("a", 1), participant("b", 2, step=4)))
    outcome = fence.receive(notice("b", 2, LEFT, step=peer_exit_step), EPOCH, own_step=0)
    assert (outcome.abort is not None) == expect_abort


@pytest.mark.parametrize("peer_exit_step", [3, 4, 5])
def test_a_peer_terminated_by_a_signal_aborts_the_quorum_without_a_grace_period(
    fence: Fence, peer_exit_step: int
) -> None:
    """The peer may have been in the middle of a collective, so its exit counts as a failure at any step."""
    assert fence.receive(notice("b", 2, TERMINATED, step=peer_exit_step), EPOCH, 4) == Outcome(
        True, trio().quorum_id
    )


def test_a_repeated_notification_is_recognized_as_a_duplicate_in_any_arrival_order() -> None:
    fence = Fence()
    assert [fence.receive(notice("b", n), EPOCH, 0).is_new for n in (5, 2, 5, 2, 7)] == [
        True,
        True,
        False,
        False,
        True,
    ]
    assert not fence.install(trio(b=6)), "the latest failed incarnation counts"


def test_a_notification_repeated_in_a_later_epoch_is_recognized_as_a_duplicate() -> None:
    fence = Fence()
    fence.receive(notice("b", 2), EPOCH, 0)
    assert fence.receive(notice("b", 2), LATER, 0) == Outcome(False)


# --- lighthouse restarts ------------------------------------------------------------------------------


def test_a_failure_reported_before_a_lighthouse_restart_does_not_reject_or_abort_later_quorums() -> None:
    fence = Fence()
    fence.receive(notice("b", 2), EPOCH, 0)
    assert fence.install(trio(1, LATER))
    assert fence.receive(notice("b", 2), EPOCH, 0) == Outcome(False), "a late duplicate"


def test_a_peer_reported_as_failed_again_after_a_lighthouse_restart_aborts_the_new_quorum() -> None:
    """The restarted lighthouse had accepted the same incarnation, so the notification is a duplicate."""
    fence = Fence()
    fence.receive(notice("b", 2), EPOCH, 0)
    fence.install(trio(1, LATER))
    outcome = fence.receive(notice("b", 2), LATER, 0)
    assert outcome == Outcome(False, trio(1, LATER).quorum_id), "a duplicate still aborts the quorum"
    fence.begin_round()
    assert not fence.install(trio(2, LATER))


def test_a_peer_that_rejoins_with_a_lower_incarnation_is_accepted_and_its_failure_still_aborts() -> None:
    """A lighthouse that restarts after a system clock rollback can assign lower incarnations than before."""
    fence = Fence()
    fence.receive(notice("b", 9), EPOCH, 0)
    joiner = participant("b", 1)._replace(incarnation=incarnation_id(1, EPOCH - 100))
    assert fence.install(quorum(1, participant("a", 1), joiner, epoch=LATER))
    ended = notice("b")._replace(incarnation=joiner.incarnation)
    assert fence.receive(ended, LATER, 0).abort == quorum(1, participant("a"), epoch=LATER).quorum_id
    fence.begin_round()
    assert not fence.install(quorum(2, participant("a", 1), joiner, epoch=LATER))


def test_the_failure_history_is_bounded_and_drops_the_oldest_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence_module, "ENDED_INCARNATIONS_MAX", 2)
    fence = Fence()
    for name in ("b", "c", "b", "d"):
        fence.receive(notice(name, 5), EPOCH, 0)
    assert fence.install(quorum(1, participant("c", 5)))
    assert not fence.install(quorum(2, participant("b", 5)))
    assert fence.receive(notice("c", 5), EPOCH, 0).is_new
