"""Simulated rendezvous rounds keep their invariants and are deterministic."""

from __future__ import annotations

import pytest

from sim.rounds import Rounds

FOUND = (101, 105, 111, 277)
"""Regression seeds, each of which exposed a bug."""


@pytest.mark.parametrize("seed", [*range(1, 9), *FOUND])
def test_rounds_keep_their_invariants(seed: int) -> None:
    assert Rounds(seed).run() == []


def test_the_same_seed_gives_the_same_rounds() -> None:
    def digest() -> str:
        rounds = Rounds(3)
        rounds.run()
        return rounds.findings.digest()

    assert digest() == digest()
