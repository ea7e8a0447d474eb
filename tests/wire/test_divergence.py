"""Detection of replicas whose training state has diverged from that of the other replicas.

Each replica appends a checksum of its state to the ``data`` field of its quorum request. A replica whose
checksum differs from the majority's can heal, which means that it loads the state of another replica.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.wire.divergence import (
    CHECKSUM_MARKER,
    DIVERGED,
    WEIGHTED_MARKER,
    StateChecksum,
    append_checksum,
    combine_checksums,
    divergence_among,
    has_diverged,
    split_checksum,
)
from procguard.wire.messages import Divergence, Participant
from tests.client.fakes import participant
from tests.trainer_job import TrainerJob


def reporting(name: str, *rank_checksums: int, healing_enabled: bool = True, **fields: int) -> Participant:
    """Return a quorum participant that reports the given checksums, one per rank."""
    state = StateChecksum(healing_enabled, rank_checksums) if rank_checksums else None
    return participant(
        name, **{"step": 100, "committed_in": 7, **fields}, data=append_checksum(b"a model", state)
    )


def found(*participants: Participant) -> Divergence | None:
    return divergence_among(participants)


@given(st.binary(max_size=99), st.booleans(), st.lists(st.integers(0, (1 << 64) - 1), min_size=1))
def test_a_checksum_appended_to_request_data_is_split_off_again_with_both_parts_unchanged(
    request_data: bytes, healing_enabled: bool, rank_checksums: list[int]
) -> None:
    state = StateChecksum(healing_enabled, tuple(rank_checksums))
    assert split_checksum(append_checksum(request_data, state)) == (request_data, state)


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
def test_split_checksum_returns_the_data_unchanged_if_it_has_no_valid_checksum(data: bytes) -> None:
    assert split_checksum(data) == (data, None)


def test_a_replica_in_the_minority_is_reported_and_heals_if_healing_is_enabled() -> None:
    divergence = found(reporting("a", 1), reporting("b", 2), reporting("c", 1))
    assert divergence == Divergence(100, ("b",), ("a", "c"), ("b",))
    assert str(divergence) == "the state of b differs from that of a and c after step 100; b will heal"
    assert found(
        reporting("a", 1), reporting("b", 2, healing_enabled=False), reporting("c", 1)
    ) == Divergence(100, ("b",), ("a", "c"), ())


def test_a_tie_between_checksums_reports_all_replicas_as_diverged_and_heals_none() -> None:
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


def test_no_divergence_is_reported_for_a_replica_without_a_checksum_or_at_a_different_step() -> None:
    """Replicas that committed the same step number in different quorums are not compared either."""
    assert found(reporting("a", 1), reporting("b", 1), reporting("c")) is None
    assert found(reporting("a", 1), reporting("b")) is None
    assert found(reporting("a", 1), reporting("b", 2, step=90)) is None
    assert found(reporting("a", 1), reporting("b", 2, committed_in=6)) is None


def test_a_replicas_checksum_combines_those_of_its_ranks_and_is_none_if_any_is_missing() -> None:
    """A mismatch in a single rank's checksum marks the whole replica as diverged."""
    ranks = [reporting("a", 1), reporting("a", 2, healing_enabled=False)]
    assert combine_checksums(ranks) == StateChecksum(False, (1, 2))
    assert combine_checksums([*ranks, reporting("a")]) is None
    assert found(reporting("a", 1, 2), reporting("b", 1, 3), reporting("c", 1, 2)) == Divergence(
        100, ("b",), ("a", "c"), ("b",)
    )


@pytest.mark.slow
def test_real_trainers_detect_a_flipped_weight_bit_and_heal_the_replica(tmp_path: Path) -> None:
    with TrainerJob(tmp_path) as job:
        trio = job.ensure_training("a", "b", "c", PROCGUARD_CHECK_STATE_EVERY="5", ON_DIVERGENCE="heal")
        # Wait for the initial healing to finish, because it would overwrite the flipped bit.
        job.await_training(*trio)
        # Flip a high mantissa bit, because a change to the lowest bit could be lost to rounding.
        trio[1].run_code("trainer.weights.view('i8')[3] ^= 1 << 40")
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


def test_one_rank_can_report_a_permanent_divergence_which_is_not_compared_as_a_checksum() -> None:
    ranks = [reporting("c"), participant("c", data=append_checksum(b"a model", DIVERGED))]
    merged = reporting("c")._replace(data=append_checksum(b"a model", combine_checksums(ranks)))
    assert has_diverged(merged) and split_checksum(merged.data)[0] == b"a model"
    assert found(reporting("a", 1), reporting("b", 1), merged) is None
    assert not has_diverged(reporting("a", 1)._replace(stop_reason="Healing again did not help. "))


def weighing(name: str, weighted: int) -> Participant:
    state = StateChecksum(True, (1,), weighted=weighted)
    return participant(name, data=append_checksum(b"a model" + WEIGHTED_MARKER + b"\n", state))


def test_a_weighted_checksum_survives_encoding_and_the_merging_of_ranks() -> None:
    text, state = split_checksum(weighing("a", 7).data)
    assert (text, state) == (b"a model" + WEIGHTED_MARKER + b"\n", StateChecksum(True, (1,), None, 7))
    merged = [
        combine_checksums([weighing("a", each) for each in ranks]) for ranks in ((7, 8), (8, 7), (7, 8))
    ]
    assert merged[0] == merged[2] != merged[1]


def test_weighted_checksums_count_only_if_no_member_runs_an_earlier_release() -> None:
    members = [weighing("a", 7), weighing("b", 7), weighing("c", 8)]
    assert divergence_among(members).healing == ("c",)
    for data in (b"", append_checksum(b"a model", StateChecksum(True, (1,)))):
        assert divergence_among([*members, participant("d", data=data)]) is None
