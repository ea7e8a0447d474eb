"""Simulated rendezvous of elastic agents under random faults, such as node crashes and network partitions.

A round is one rendezvous, which assigns ranks to the nodes.
"""

from __future__ import annotations

import pytest

from stress.sim.rounds import Rounds

pytestmark = pytest.mark.slow

FOUND = (101, 105, 111, 277)
"""Regression seeds, each of which exposed a bug."""


@pytest.mark.subset("1", "2")
@pytest.mark.parametrize("seed", [*range(1, 9), *FOUND])
def test_rendezvous_under_random_faults_violates_no_invariant(seed: int) -> None:
    """For example, after the last fault, all live nodes except spares must end up in the same round."""
    assert Rounds(seed).run() == []


def test_same_seed_reproduces_the_rendezvous_simulation_exactly() -> None:
    def digest() -> str:
        rounds = Rounds(3)
        rounds.run()
        return rounds.findings.digest()

    assert digest() == digest()
