"""Simulated training in which replicas periodically compare their model state to detect divergence.

The simulator checks its invariants (correctness conditions) throughout each run.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from procguard.wire.messages import Divergence
from stress.sim.fleet import Fleet, run
from stress.sim.member import TrainerProcess
from stress.sim.schedule import Fault, Kind, undisturbed

pytestmark = pytest.mark.slow

STEP_S = 0.05


def test_no_divergence_is_reported_in_a_thousand_steps_with_kills_and_joins() -> None:
    """The replicas' states never differ, so the simulator treats any divergence report as an error."""
    kinds = (Kind.CRASH, Kind.LEAVE, Kind.MASS_CRASH)
    base = undisturbed(4)
    faults = tuple(
        [
            Fault(
                2.0 + 3 * nth,
                kinds[nth % 3],
                base.names[nth % 4 : nth % 4 + 1 + (nth % 3 == 2)],
                0.7,
                1.0,
                "",
            )
            for nth in range(20)
        ]
    )
    result = run(replace(base, faults=faults, step_s=STEP_S, length_s=70.0))
    assert result.violations == []
    assert result.commits > 4 * 1_000


@pytest.mark.subset("4.0-1")
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("begins_at", [4.0, 4.1, 4.2])
def test_a_lighthouse_outage_delays_no_step_although_comparisons_are_due(ranks, begins_at) -> None:
    base = replace(undisturbed(3), step_s=STEP_S, ranks=ranks, compares_directly=True, length_s=12.0)
    base = replace(base, settings=base.settings._replace(standing_lease_s=45.0))
    outage = Fault(begins_at, Kind.LIGHTHOUSE_PAUSE, (), 6.0, 0.0, "stop")
    result = run(replace(base, faults=(outage,)))
    assert result.violations == []
    assert result.commits > 0.97 * run(base).commits


def test_bit_flip_in_one_replicas_weights_is_detected_by_all_replicas_and_does_not_spread() -> None:
    assert_bit_flip_is_healed(compares_directly=False)


def test_a_bit_flip_is_also_healed_if_the_replicas_compare_directly() -> None:
    assert_bit_flip_is_healed(compares_directly=True)


def assert_bit_flip_is_healed(*, compares_directly) -> None:
    """The corrupted replica must reload its state from a peer before any of its gradients is used."""
    fleet = Fleet(replace(undisturbed(3), step_s=STEP_S, compares_directly=compares_directly))
    (checker,) = fleet.checkers.values()
    commits = checker.commits
    found: list[tuple[str, Divergence]] = []
    flipped: list[int] = []

    def commit_and_flip_bit(process: TrainerProcess, quorum_id: int) -> None:
        commits(process, quorum_id)
        assert process.replica is not None
        step = process.replica.current_step()
        is_due = step > 20 and step % fleet.schedule.check_state_every == 0
        if process.name == "m01" and is_due and not flipped:
            process.weights ^= 1 << 7
            flipped.append(step)

    checker.commits = commit_and_flip_bit  # type: ignore[method-assign]
    checker.diverged = lambda process, divergence: found.append((process.name, divergence))  # type: ignore[method-assign]
    assert fleet.run().violations == []
    expected = Divergence(flipped[0], ("m01",), ("m00", "m02"), ("m01",))
    assert sorted(found) == [("m00", expected), ("m01", expected), ("m02", expected)]


def test_a_bit_flip_in_one_rank_is_healed_although_the_other_ranks_compare_equal() -> None:
    base = replace(undisturbed(3), step_s=STEP_S, ranks=2, compares_directly=True, length_s=5.0)
    fleet = Fleet(replace(base, settings=base.settings._replace(standing_lease_s=45.0)))
    (checker,) = fleet.checkers.values()
    commits, found = checker.commits, []

    def commit_and_flip_bit(process, quorum_id):
        commits(process, quorum_id)
        if process.label.startswith("m01.1#") and process.replica.current_step() == 30:
            process.weights ^= 1 << 7

    checker.commits = commit_and_flip_bit
    checker.diverged = lambda process, divergence: found.append(divergence)
    assert fleet.run().violations == []
    assert found == [Divergence(30, ("m01",), ("m00", "m02"), ("m01",))] * 6
