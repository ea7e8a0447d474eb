"""``FencedAbort``: which events abort the process group and the transport, and which reach callbacks."""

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
    life,
    notice,
    participant,
    quorum,
)

PAIR = quorum(1, participant("a", 1), participant("b", 2))
NEXT = quorum(2, participant("a", 1), participant("c", 3))


class Stage:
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
        self.told: list[Notice] = []
        self.abort.on_failure(self.told.append)

    def hear(self, *notices: Notice, epoch: int = EPOCH) -> None:
        self.abort.peers_over(epoch, notices)

    def let_time_pass(self) -> None:
        for _, call in self.later:
            call()


@pytest.fixture
def stage() -> Stage:
    stage = Stage()
    assert stage.abort.install(PAIR)
    return stage


def test_a_peer_failure_aborts_collectives_and_transfers_and_is_reported(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.hear(notice("b", 2))
    assert stage.pg.aborted == [PAIR.quorum_id.packed]
    assert stage.transport.is_aborted
    assert stage.told == stage.abort.failures() == [notice("b", 2)]
    assert "Peer failure received: replica b, killed by SIGKILL (incarnation 1000.2)" in caplog.text


def test_a_failure_outside_the_quorum_is_reported_without_an_abort(stage: Stage) -> None:
    stage.hear(notice("c", 3))
    assert stage.pg.aborted == []
    assert not stage.transport.is_aborted
    assert stage.told == [notice("c", 3)]


def test_duplicate_notices_are_reported_once(stage: Stage) -> None:
    stage.hear(notice("b", 2), notice("c", 3))
    stage.hear(notice("b", 2), notice("c", 3))
    stage.hear(notice("b", 7))
    assert stage.told == [notice("b", 2), notice("c", 3), notice("b", 7)]


def test_a_notice_that_precedes_its_quorum_prevents_the_install() -> None:
    stage = Stage()
    stage.hear(notice("b", 2))
    assert not stage.abort.install(PAIR)
    assert stage.pg.aborted == []
    assert stage.abort.install(NEXT)


def test_between_rounds_nothing_is_aborted(stage: Stage) -> None:
    stage.abort.begin_round()
    stage.hear(notice("b", 2))
    assert stage.pg.aborted == []
    assert stage.told == [notice("b", 2)]


def test_an_error_aborts_only_the_quorum_that_it_names(stage: Stage) -> None:
    stage.abort.end(QuorumId(EPOCH, 9), "late")
    assert stage.pg.aborted == []
    stage.abort.end(PAIR.quorum_id, "error")
    assert stage.pg.aborted == [PAIR.quorum_id.packed]


def test_a_departure_aborts_after_a_grace_period(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    stage.hear(notice("b", 2, LEFT, step=0))
    assert stage.pg.aborted == []
    assert [delay for delay, _ in stage.later] == [DEPARTURE_GRACE_S]
    assert "Peer departure received: replica b, left" in caplog.text
    stage.let_time_pass()
    assert stage.pg.aborted == [PAIR.quorum_id.packed]


def test_a_delayed_departure_abort_spares_the_next_quorum(stage: Stage) -> None:
    stage.hear(notice("b", 2, LEFT, step=0))
    stage.abort.begin_round()
    stage.abort.install(NEXT)
    stage.let_time_pass()
    assert stage.pg.aborted == []


def test_the_departure_of_a_peer_at_a_later_step_aborts_nothing(stage: Stage) -> None:
    stage.hear(notice("b", 2, LEFT, step=1))
    assert stage.later == []
    assert stage.told == [notice("b", 2, LEFT, step=1)], "but it is told"


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_a_callback_error_is_logged_and_later_callbacks_still_run(
    stage: Stage, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    def broken(notice: Notice) -> None:
        raise error("of the user's")

    told: list[Notice] = []
    stage.abort.on_failure(broken)
    stage.abort.on_failure(told.append)
    stage.hear(notice("b", 2), notice("c", 3))
    assert told == [notice("b", 2), notice("c", 3)]
    assert caplog.text.count(f"{error.__name__}: of the user's") == 2


def test_callbacks_run_even_if_the_process_groups_abort_raises(
    stage: Stage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(quorum_id: int) -> None:
        raise RuntimeError("NCCL says no")

    monkeypatch.setattr(stage.pg, "abort", broken)
    stage.hear(notice("b", 2))
    assert stage.told == [notice("b", 2)]
    assert "NCCL says no" in caplog.text


def test_the_failures_kept_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abort_module, "FAILURES_KEPT_MAX", 2)
    stage = Stage()
    stage.hear(notice("b"), notice("c"), notice("d"))
    assert stage.abort.failures() == [notice("c"), notice("d")]
    assert len(stage.told) == 3


# --- eviction of this replica -------------------------------------------------------------------------


def test_an_eviction_aborts_the_quorum_without_calling_failure_callbacks(stage: Stage) -> None:
    stage.abort.incarnation_over(EPOCH, life(1), STOPPED)
    assert stage.pg.aborted == [PAIR.quorum_id.packed]
    assert stage.told == stage.abort.failures() == [], "it is no peer"


def test_a_quorum_with_this_replicas_evicted_incarnation_is_not_installed() -> None:
    stage = Stage()
    stage.abort.incarnation_over(EPOCH, life(1), STOPPED)
    assert not stage.abort.install(PAIR)
    assert stage.abort.install(quorum(2, participant("a", 5), participant("b", 2)))


def test_a_late_eviction_of_an_earlier_incarnation_is_ignored() -> None:
    """The listener may report it long after the trainer has rejoined over its own connection."""
    stage = Stage()
    assert stage.abort.install(quorum(2, participant("a", 5), participant("b", 2)))
    stage.abort.incarnation_over(EPOCH, life(1), STOPPED)
    assert stage.pg.aborted == []


def test_exclusion_from_a_newer_quorum_aborts_the_current_one(stage: Stage) -> None:
    stage.abort.excluded(QuorumId(EPOCH, 1))
    assert stage.pg.aborted == []
    stage.abort.excluded(QuorumId(EPOCH, 2))
    assert stage.pg.aborted == [PAIR.quorum_id.packed]
    stage.abort.begin_round()
    stage.abort.excluded(QuorumId(EPOCH, 3))
    assert len(stage.pg.aborted) == 1
