"""``FencedAbort`` decides which events abort the process group and checkpoint transfers.

It also reports peer failures to the user's callbacks. A departure means that a peer left the job gracefully.
An incarnation is one registration of a replica with the lighthouse. To install a quorum is to make it the
current quorum.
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


def test_a_peer_failure_aborts_collectives_and_transfers_and_is_reported(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.hear(notice("b", 2))
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    assert harness.transport.is_aborted
    assert harness.reported == harness.abort.failures() == [notice("b", 2)]
    assert "Peer failure received: replica b, killed by SIGKILL (incarnation 1000.2)" in caplog.text


def test_a_failure_outside_the_quorum_is_reported_without_an_abort(harness: Harness) -> None:
    harness.hear(notice("c", 3))
    assert harness.pg.aborted == []
    assert not harness.transport.is_aborted
    assert harness.reported == [notice("c", 3)]


def test_duplicate_failure_notifications_are_reported_once(harness: Harness) -> None:
    harness.hear(notice("b", 2), notice("c", 3))
    harness.hear(notice("b", 2), notice("c", 3))
    harness.hear(notice("b", 7))
    assert harness.reported == [notice("b", 2), notice("c", 3), notice("b", 7)]


def test_a_quorum_is_not_installed_if_a_members_failure_was_reported_before_it_arrived() -> None:
    harness = Harness()
    harness.hear(notice("b", 2))
    assert not harness.abort.install(PAIR)
    assert harness.pg.aborted == []
    assert harness.abort.install(NEXT)


def test_nothing_is_aborted_between_two_quorums(harness: Harness) -> None:
    harness.abort.begin_round()
    harness.hear(notice("b", 2))
    assert harness.pg.aborted == []
    assert harness.reported == [notice("b", 2)]


def test_an_error_aborts_the_current_quorum_only_if_the_quorum_id_matches(harness: Harness) -> None:
    harness.abort.abort_quorum(QuorumId(EPOCH, 9), "late")
    assert harness.pg.aborted == []
    harness.abort.abort_quorum(PAIR.quorum_id, "error")
    assert harness.pg.aborted == [PAIR.quorum_id.packed]


def test_a_departure_aborts_after_a_grace_period(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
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


def test_the_departure_of_a_peer_at_a_later_step_aborts_nothing(harness: Harness) -> None:
    harness.hear(notice("b", 2, LEFT, step=1))
    assert harness.later == []
    assert harness.reported == [notice("b", 2, LEFT, step=1)], "the departure is still reported"


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_callback_error_is_logged_and_later_callbacks_still_run(
    harness: Harness, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    def broken(notice: Notice) -> None:
        raise error("user error")

    reported: list[Notice] = []
    harness.abort.on_failure(broken)
    harness.abort.on_failure(reported.append)
    harness.hear(notice("b", 2), notice("c", 3))
    assert reported == [notice("b", 2), notice("c", 3)]
    assert caplog.text.count(f"{error.__name__}: user error") == 2


def test_callbacks_run_even_if_the_process_groups_abort_raises(
    harness: Harness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(quorum_id: int) -> None:
        raise RuntimeError("NCCL abort failed")

    monkeypatch.setattr(harness.pg, "abort", broken)
    harness.hear(notice("b", 2))
    assert harness.reported == [notice("b", 2)]
    assert "NCCL abort failed" in caplog.text


def test_the_number_of_stored_failures_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abort_module, "FAILURES_KEPT_MAX", 2)
    harness = Harness()
    harness.hear(notice("b"), notice("c"), notice("d"))
    assert harness.abort.failures() == [notice("c"), notice("d")]
    assert len(harness.reported) == 3


# --- eviction of this replica -------------------------------------------------------------------------


def test_an_eviction_aborts_the_quorum_without_calling_failure_callbacks(harness: Harness) -> None:
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    assert harness.reported == harness.abort.failures() == [], "an eviction is not a peer failure"


def test_a_quorum_with_this_replicas_evicted_incarnation_is_not_installed() -> None:
    harness = Harness()
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert not harness.abort.install(PAIR)
    assert harness.abort.install(quorum(2, participant("a", 5), participant("b", 2)))


def test_a_late_eviction_of_an_earlier_incarnation_is_ignored() -> None:
    """The listener may report the eviction long after the trainer has rejoined over its own connection."""
    harness = Harness()
    assert harness.abort.install(quorum(2, participant("a", 5), participant("b", 2)))
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert harness.pg.aborted == []


def test_exclusion_from_a_newer_quorum_aborts_the_current_one(harness: Harness) -> None:
    harness.abort.excluded(QuorumId(EPOCH, 1))
    assert harness.pg.aborted == []
    harness.abort.excluded(QuorumId(EPOCH, 2))
    assert harness.pg.aborted == [PAIR.quorum_id.packed]
    harness.abort.begin_round()
    harness.abort.excluded(QuorumId(EPOCH, 3))
    assert len(harness.pg.aborted) == 1
