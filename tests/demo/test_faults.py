"""The random fault schedule that ``procguard demo`` generates from a seed.

A fault either kills a replica's process (SIGKILL) or suspends it (SIGSTOP).
"""

from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest

from procguard.demo.faults import STEPS_BEFORE_FAULT_RANGE, Kind, generate_faults

REPLICAS = ["0", "1", "2", "3"]


def test_the_same_seed_gives_the_same_faults_and_different_seeds_give_different_ones() -> None:
    assert generate_faults(Random(7), REPLICAS, 2) == generate_faults(Random(7), REPLICAS, 2)
    assert len({generate_faults(Random(seed), REPLICAS, 1) for seed in range(20)}) == 20


@pytest.mark.parametrize("kills", [0, 1, 5])
def test_single_rank_replicas_get_the_requested_number_of_kills_followed_by_one_suspension(
    kills: int,
) -> None:
    kinds = [fault.kind for fault in generate_faults(Random(1), REPLICAS, kills)]
    assert kinds == [Kind.KILL] * kills + [Kind.STOP]


@pytest.mark.parametrize("seed", range(20))
def test_multi_rank_replicas_get_only_kills_which_alternate_between_a_nonzero_rank_and_rank_0(
    seed: int,
) -> None:
    faults = generate_faults(Random(seed), REPLICAS, 4, ranks=3)
    assert [fault.kind for fault in faults] == [Kind.KILL] * 4
    ranks = [fault.rank for fault in faults]
    assert ranks[1::2] == [0, 0]
    assert set(ranks[0::2]) <= {1, 2}


@pytest.mark.parametrize("seed", range(50))
def test_consecutive_faults_target_different_replicas(seed: int) -> None:
    faults = generate_faults(Random(seed), ["0", "1"], 3)
    assert all(first.replica_id != second.replica_id for first, second in pairwise(faults))
    low, high = STEPS_BEFORE_FAULT_RANGE
    assert all(low <= fault.steps_before <= high and 0 <= fault.step_fraction < 1 for fault in faults)
