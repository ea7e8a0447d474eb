"""Detection of replicas whose state has diverged: checksum encoding, majority decisions, and real trainers.

Each replica reports a checksum of its state. A replica whose checksum differs from the majority's can heal,
which means that it loads the state of another replica.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.wire.divergence import (
    CHECKSUM_MARKER,
    StateChecksum,
    append_checksum,
    combine_checksums,
    divergence_among,
    split_checksum,
)
from procguard.wire.messages import Divergence, Participant
from tests.client.fakes import participant
from tests.job import Job


def reporting(name: str, *sums: int, heals: bool = True, **fields: int) -> Participant:
    state = StateChecksum(heals, sums) if sums else None
    return participant(
        name, **{"step": 100, "committed_in": 7, **fields}, data=append_checksum(b"a model", state)
    )


def found(*participants: Participant) -> Divergence | None:
    return divergence_among(participants)


@given(st.binary(max_size=99), st.booleans(), st.lists(st.integers(0, (1 << 64) - 1), min_size=1))
def test_a_checksum_round_trips_through_participant_data(text: bytes, heals: bool, sums: list[int]) -> None:
    state = StateChecksum(heals, tuple(sums))
    assert split_checksum(append_checksum(text, state)) == (text, state)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"a model\nanother",
        CHECKSUM_MARKER,
        CHECKSUM_MARKER + b"heal",
        CHECKSUM_MARKER + b"heal 12",
        CHECKSUM_MARKER + b"tell " + b"G" * 16,
    ],
)
def test_data_without_a_valid_checksum_is_left_unchanged(data: bytes) -> None:
    assert split_checksum(data) == (data, None)


def test_a_replica_in_the_minority_is_reported_and_heals_if_healing_is_enabled() -> None:
    divergence = found(reporting("a", 1), reporting("b", 2), reporting("c", 1))
    assert divergence == Divergence(100, ("b",), ("a", "c"), ("b",))
    assert str(divergence) == "the state of b differs from that of a and c after step 100; b will heal"
    assert found(reporting("a", 1), reporting("b", 2, heals=False), reporting("c", 1)) == Divergence(
        100, ("b",), ("a", "c"), ()
    )


def test_no_replica_heals_without_a_majority() -> None:
    divergence = found(reporting("a", 1), reporting("b", 2))
    assert divergence == Divergence(100, ("a", "b"), (), ())
    assert str(divergence) == (
        "the states of a and b differ after step 100; there is no majority, so no replica is healed"
    )
    assert found(reporting("a", 1), reporting("b", 1), reporting("c", 2), reporting("d", 2)) == Divergence(
        100, tuple("abcd"), (), ()
    )


def test_the_divergence_message_abbreviates_long_replica_lists() -> None:
    divergence = found(reporting("odd", 2), *[reporting(f"r{number:02d}", 1) for number in range(40)])
    assert "that of r00, r01, r02, r03, r04 and 35 more after" in str(divergence)


def test_only_replicas_with_equal_progress_and_a_checksum_are_compared() -> None:
    assert found(reporting("a", 1), reporting("b", 1), reporting("c")) is None
    assert found(reporting("a", 1), reporting("b")) is None
    assert found(reporting("a", 1), reporting("b", 2, step=90)) is None
    assert found(reporting("a", 1), reporting("b", 2, committed_in=6)) is None


def test_a_group_has_a_checksum_only_if_all_its_ranks_do() -> None:
    ranks = [reporting("a", 1), reporting("a", 2, heals=False)]
    assert combine_checksums(ranks) == StateChecksum(False, (1, 2))
    assert combine_checksums([*ranks, reporting("a")]) is None
    assert found(reporting("a", 1, 2), reporting("b", 1, 3), reporting("c", 1, 2)) == Divergence(
        100, ("b",), ("a", "c"), ("b",)
    )


def test_real_trainers_detect_a_flipped_weight_bit_and_heal_the_replica(tmp_path: Path) -> None:
    with Job(tmp_path) as job:
        trio = job.ensure_training("a", "b", "c", PROCGUARD_CHECK_STATE_EVERY="5", ON_DIVERGENCE="heal")
        job.await_training(*trio)  # a replica that is still healing would overwrite the bit
        trio[1].run_code("trainer.weights.view('i8')[3] ^= 1 << 40")  # the lowest bit may be rounded away
        job.until(lambda: all(trainer.events_of("diverged") for trainer in trio), "all know of it")
        job.await_training(*trio)
        for trainer in trio:
            (told,) = trainer.events_of("diverged")
            assert told["text"].startswith("the state of b differs from that of a and c after step ")
        assert (
            len({trainer.events_of("step", step=trainer_step(trio))[-1]["weights"] for trainer in trio}) == 1
        )
        (view,) = job.snapshot().jobs
        assert view.divergence is not None and view.divergence.divergence.healing == ("b",)
        assert job.lighthouse.error_line("have diverged: the state of b differs")


def trainer_step(trio: list) -> int:
    return min(trainer.last["step"] for trainer in trio)
