"""Who differs from whom: what is said, what a quorum makes of it, and the same with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.wire.divergence import MARK, StateSum, divergence_among, of_group, parted, with_sum
from procguard.wire.messages import Divergence, Participant
from tests.client.fakes import participant
from tests.job import Job


def said(name: str, *sums: int, heals: bool = True, **fields: int) -> Participant:
    state = StateSum(heals, sums) if sums else None
    return participant(name, **{"step": 100, "committed_in": 7, **fields}, data=with_sum(b"a model", state))


def found(*participants: Participant) -> Divergence | None:
    return divergence_among(participants)


@given(st.binary(max_size=99), st.booleans(), st.lists(st.integers(0, (1 << 64) - 1), min_size=1))
def test_what_is_put_into_data_comes_out_again(text: bytes, heals: bool, sums: list[int]) -> None:
    state = StateSum(heals, tuple(sums))
    assert parted(with_sum(text, state)) == (text, state)


@pytest.mark.parametrize(
    "data", [b"", b"a model\nanother", MARK, MARK + b"heal", MARK + b"heal 12", MARK + b"tell " + b"G" * 16]
)
def test_anything_else_is_text(data: bytes) -> None:
    assert parted(data) == (data, None)


def test_the_odd_one_is_named_and_heals() -> None:
    divergence = found(said("a", 1), said("b", 2), said("c", 1))
    assert divergence == Divergence(100, ("b",), ("a", "c"), ("b",))
    assert str(divergence) == "the state of b differs from that of a and c after step 100; b will heal"
    assert found(said("a", 1), said("b", 2, heals=False), said("c", 1)) == Divergence(
        100, ("b",), ("a", "c"), ()
    )


def test_of_two_nobody_is_the_odd_one() -> None:
    divergence = found(said("a", 1), said("b", 2))
    assert divergence == Divergence(100, ("a", "b"), (), ())
    assert str(divergence) == (
        "the states of a and b differ after step 100; there is no majority, so no replica is healed"
    )
    assert found(said("a", 1), said("b", 1), said("c", 2), said("d", 2)) == Divergence(
        100, tuple("abcd"), (), ()
    )


def test_of_many_a_sentence_names_some() -> None:
    divergence = found(said("odd", 2), *[said(f"r{number:02d}", 1) for number in range(40)])
    assert "that of r00, r01, r02, r03, r04 and 35 more after" in str(divergence)


def test_only_those_are_compared_who_are_equally_far_and_say_something() -> None:
    assert found(said("a", 1), said("b", 1), said("c")) is None
    assert found(said("a", 1), said("b")) is None
    assert found(said("a", 1), said("b", 2, step=90)) is None
    assert found(said("a", 1), said("b", 2, committed_in=6)) is None


def test_a_group_speaks_for_all_its_ranks_or_not_at_all() -> None:
    ranks = [said("a", 1), said("a", 2, heals=False)]
    assert of_group(ranks) == StateSum(False, (1, 2))
    assert of_group([*ranks, said("a")]) is None
    assert found(said("a", 1, 2), said("b", 1, 3), said("c", 1, 2)) == Divergence(
        100, ("b",), ("a", "c"), ("b",)
    )


def test_real_trainers_find_one_wrong_bit_and_heal_it(tmp_path: Path) -> None:
    with Job(tmp_path) as job:
        trio = job.fill("a", "b", "c", PROCGUARD_CHECK_STATE_EVERY="5", ON_DIVERGENCE="heal")
        job.trains(*trio)  # one that still heals would overwrite the bit
        trio[1].do("trainer.weights.view('i8')[3] ^= 1 << 40")  # the lowest bit may be rounded away
        job.until(lambda: all(trainer.said("diverged") for trainer in trio), "all know of it")
        job.trains(*trio)
        for trainer in trio:
            (told,) = trainer.said("diverged")
            assert told["text"].startswith("the state of b differs from that of a and c after step ")
        assert len({trainer.said("step", step=trainer_step(trio))[-1]["weights"] for trainer in trio}) == 1
        (view,) = job.snapshot().jobs
        assert view.divergence is not None and view.divergence.divergence.healing == ("b",)
        assert job.lighthouse.error_line("have diverged: the state of b differs")


def trainer_step(trio: list) -> int:
    return min(trainer.last["step"] for trainer in trio)
