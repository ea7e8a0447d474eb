"""``Phases`` tracks the activity (phase) that a replica reports to the lighthouse for hang detection.

The phases are computing, waiting for a quorum or a collective, loading a peer's state, and paused. Code
enters a phase with the ``Phases.during()`` context manager.
"""

from __future__ import annotations

import pytest

from procguard.client.step.train_state import Phases
from procguard.wire.messages import Phase

COMPUTE, QUORUM, COLLECTIVE, HEAL, PAUSED = list(Phase)[1:]


class Status:
    def __init__(self) -> None:
        self.shown: list[tuple[Phase, int]] = []

    def __call__(self, phase: Phase, count: int) -> None:
        self.shown.append((phase, count))

    @property
    def phase(self) -> Phase:
        return self.shown[-1][0]


@pytest.fixture
def status() -> Status:
    return Status()


@pytest.fixture
def phases(status: Status) -> Phases:
    return Phases(status)


def test_the_default_phase_is_compute(phases: Phases, status: Status) -> None:
    phases.record_progress()
    assert status.shown == [(COMPUTE, 1)]


@pytest.mark.parametrize("phase", [QUORUM, COLLECTIVE, HEAL, PAUSED])
def test_a_phase_is_reported_inside_its_with_block_and_reverts_to_compute_afterward(
    phases: Phases, status: Status, phase: Phase
) -> None:
    with phases.during(phase):
        phases.record_progress()
    assert status.shown == [(phase, 1), (phase, 2), (COMPUTE, 3)], "each change counts as progress"


def test_the_phase_reverts_to_compute_if_its_with_block_raises(phases: Phases, status: Status) -> None:
    with pytest.raises(ValueError), phases.during(PAUSED):
        raise ValueError
    assert status.phase is COMPUTE


def test_the_collective_phase_lasts_until_all_overlapping_collectives_finish(
    phases: Phases, status: Status
) -> None:
    first, second = phases.during(COLLECTIVE), phases.during(COLLECTIVE)
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert status.phase is COLLECTIVE
    second.__exit__(None, None, None)
    assert status.phase is COMPUTE


def test_the_reported_phase_stays_paused_while_other_phases_are_nested_inside_the_pause(
    phases: Phases, status: Status
) -> None:
    with phases.during(PAUSED):
        for phase in (QUORUM, HEAL, COLLECTIVE):
            with phases.during(phase):
                assert status.phase is PAUSED
            assert status.phase is PAUSED
    assert status.phase is COMPUTE


def test_the_reported_phase_stays_paused_after_a_nested_pause_ends(phases: Phases, status: Status) -> None:
    with phases.during(PAUSED):
        with phases.during(PAUSED):
            pass
        assert status.phase is PAUSED
