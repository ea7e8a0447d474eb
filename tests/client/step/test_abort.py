"""``FencedAbort`` aborts the current quorum's collectives and state transfers when a member fails.

It also reports peer failures to the user's ``on_failure`` callbacks. The tests use a fake process group and
checkpoint transport. A departure is a peer's graceful exit from the job. An incarnation is one registration
of a replica with the lighthouse, and an eviction ends it.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from procguard.client.step import abort as abort_module
from procguard.client.step.abort import FencedAbort
from procguard.client.step.fence import DEPARTURE_GRACE_S
from procguard.wire.messages import Notice, QuorumId
from tests.client.fakes import (
    EPOCH,
    LEFT,
    STOPPED,
    FakeCheckpoints,
    FakeGroup,
    incarnation_id,
    notice,
    participant,
    quorum,
)

PAIR = quorum(1, participant("a", 1), participant("b", 2))
NEXT = quorum(2, participant("a", 1), participant("c", 3))


class Harness:
    """The ``FencedAbort`` of replica ``a`` at ``step``. ``later`` holds the scheduled calls."""

    def __init__(self) -> None:
        self.pg = FakeGroup()
        self.transport = FakeCheckpoints()
        self.step = 0
        self.later: list[tuple[float, Callable[[], None]]] = []
        self.abort = FencedAbort(
            "a",
            self.pg,
            self.transport,
            lambda: self.step,
            lambda delay, call: self.later.append((delay, call)),
        )
        self.reported: list[Notice] = []
        self.abort.on_failure(self.reported.append)

    def hear(self, *notices: Notice, epoch: int = EPOCH) -> None:
        self.abort.on_peers_failed(epoch, notices)

    def run_scheduled_calls(self) -> None:
        for _, call in self.later:
            call()


@pytest.fixture
def harness() -> Harness:
    harness = Harness()
    assert harness.abort.install(PAIR)
    return harness


def test_a_peer_failure_aborts_collectives_and_state_transfers_and_calls_the_failure_callbacks(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.hear(notice("b", 2))
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    assert harness.transport.is_aborted
    assert harness.reported == harness.abort.failures() == [notice("b", 2)]
    assert "Peer failure received: replica b, killed by SIGKILL (incarnation 1000.2)" in caplog.text


def test_the_failure_of_a_replica_outside_the_quorum_calls_the_callbacks_without_an_abort(
    harness: Harness,
) -> None:
    harness.hear(notice("c", 3))
    assert harness.pg.aborted == []
    assert not harness.transport.is_aborted
    assert harness.reported == [notice("c", 3)]


def test_duplicate_failure_notifications_are_reported_once(harness: Harness) -> None:
    harness.hear(notice("b", 2), notice("c", 3))
    harness.hear(notice("b", 2), notice("c", 3))
    harness.hear(notice("b", 7))
    assert harness.reported == [notice("b", 2), notice("c", 3), notice("b", 7)]


def test_a_new_quorum_is_rejected_if_one_of_its_members_is_already_known_to_have_failed() -> None:
    harness = Harness()
    harness.hear(notice("b", 2))
    assert not harness.abort.install(PAIR)
    assert harness.pg.aborted == []
    assert harness.abort.install(NEXT)


def test_a_peer_failure_while_the_next_quorum_is_being_requested_is_reported_without_an_abort(
    harness: Harness,
) -> None:
    harness.abort.begin_round()
    harness.hear(notice("b", 2))
    assert harness.pg.aborted == []
    assert harness.reported == [notice("b", 2)]


def test_abort_quorum_aborts_the_process_group_only_if_given_the_current_quorum_id(harness: Harness) -> None:
    harness.abort.abort_quorum(QuorumId(EPOCH, 9), "late")
    assert harness.pg.aborted == []
    harness.abort.abort_quorum(PAIR.quorum_id, "error")
    assert harness.pg.aborted == [PAIR.quorum_id.packed]


def test_a_peers_departure_aborts_the_process_group_only_after_a_grace_period(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.hear(notice("b", 2, LEFT, step=0))
    assert harness.pg.aborted == []
    assert [delay for delay, _ in harness.later] == [DEPARTURE_GRACE_S]
    assert "Peer departure received: replica b, left" in caplog.text
    harness.run_scheduled_calls()
    assert harness.pg.aborted == [PAIR.quorum_id.packed]


def test_an_abort_scheduled_after_a_departure_does_not_affect_the_next_quorum(harness: Harness) -> None:
    harness.hear(notice("b", 2, LEFT, step=0))
    harness.abort.begin_round()
    harness.abort.install(NEXT)
    harness.run_scheduled_calls()
    assert harness.pg.aborted == []


def test_the_departure_of_a_peer_that_finished_the_current_step_is_reported_without_an_abort(
    harness: Harness,
) -> None:
    harness.hear(notice("b", 2, LEFT, step=1))
    assert harness.later == []
    assert harness.reported == [notice("b", 2, LEFT, step=1)], "the departure is still reported"


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_an_exception_in_a_failure_callback_is_logged_and_later_callbacks_still_run(
    harness: Harness, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    def failing_callback(notice: Notice) -> None:
        raise error("user error")

    reported: list[Notice] = []
    harness.abort.on_failure(failing_callback)
    harness.abort.on_failure(reported.append)
    harness.hear(notice("b", 2), notice("c", 3))
    assert reported == [notice("b", 2), notice("c", 3)]
    assert caplog.text.count(f"{error.__name__}: user error") == 2


def test_failure_callbacks_run_even_if_aborting_the_process_group_raises(
    harness: Harness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_abort(quorum_id: int) -> None:
        raise RuntimeError("NCCL abort failed")

    monkeypatch.setattr(harness.pg, "abort", failing_abort)
    harness.hear(notice("b", 2))
    assert harness.reported == [notice("b", 2)]
    assert "NCCL abort failed" in caplog.text


def test_the_failure_history_keeps_only_the_newest_entries_but_callbacks_receive_every_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(abort_module, "FAILURES_KEPT_MAX", 2)
    harness = Harness()
    harness.hear(notice("b"), notice("c"), notice("d"))
    assert harness.abort.failures() == [notice("c"), notice("d")]
    assert len(harness.reported) == 3


# --- eviction of this replica -------------------------------------------------------------------------


def test_this_replicas_eviction_aborts_the_process_group_without_calling_failure_callbacks(
    harness: Harness,
) -> None:
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    assert harness.reported == harness.abort.failures() == [], "an eviction is not a peer failure"


def test_a_new_quorum_is_rejected_if_it_contains_this_replicas_evicted_incarnation() -> None:
    harness = Harness()
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert not harness.abort.install(PAIR)
    assert harness.abort.install(quorum(2, participant("a", 5), participant("b", 2)))


def test_a_late_eviction_notification_for_an_earlier_incarnation_does_not_abort_the_new_quorum() -> None:
    """The notification can arrive after the replica has already rejoined."""
    harness = Harness()
    assert harness.abort.install(quorum(2, participant("a", 5), participant("b", 2)))
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert harness.pg.aborted == []


def test_the_current_quorum_is_aborted_when_a_newer_quorum_forms_without_this_replica(
    harness: Harness,
) -> None:
    harness.abort.excluded(QuorumId(EPOCH, 1))
    assert harness.pg.aborted == []
    harness.abort.excluded(QuorumId(EPOCH, 2))
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    harness.abort.begin_round()
    harness.abort.excluded(QuorumId(EPOCH, 3))
    assert len(harness.pg.aborted) == 1
