"""What a comparison of fingerprints claims across ranks, and what it does with a damaged record."""

from __future__ import annotations

from array import array

import pytest

from procguard.snapshots.fingerprint_format import decode, encode
from procguard.snapshots.fingerprints import (
    Comparison,
    Fingerprint,
    Update,
    compare,
    describe,
)


def step(batch=1, gradient=1.0):
    values = (array("f", [each]).tobytes() for each in (0.1, 0.0, gradient, -gradient))
    return Fingerprint("s", [batch], [Update(0, 7, *values)], b"rate")


def line_for(*pairs, tolerance=0.05):
    return describe(384, [compare(*each, tolerance) if each else Comparison() for each in pairs])


def test_the_rank_with_other_data_is_named_although_all_gradients_differ():
    line, differs = line_for((step(), step(1, 2.0)), (step(), step(2, 2.0)), (step(), step(1, 2.0)))
    assert differs and "but step 385 differs from the first attempt: rank 1 got other data. Seed" in line


def test_ranks_without_a_record_are_left_out_of_the_claim():
    line, differs = line_for((step(), step()), (step(), step()), None)
    assert not differs and "matches the first attempt on the 2 of 3 ranks" in line
    assert "match" not in line_for(None, None)[0]


def test_an_interrupted_step_is_compared_as_far_as_it_came():
    assert line_for((Fingerprint("s", [1]), step()))[0].endswith("matches the first attempt in its data.")
    assert line_for((Fingerprint("s", [2]), step()))[1]


def test_a_batch_that_raised_is_excused_on_one_rank_only():
    same, other = ((Fingerprint("s", [each], has_raised=True), step()) for each in (1, 2))
    line, differs = line_for(same, other, same)
    assert not differs and "match" not in line
    assert "ranks 0, 1 got other data" in line_for(other, other, same)[0]


@pytest.mark.parametrize(("tolerance", "differs"), [(0.05, False), (0.0, True)])
def test_a_small_difference_counts_only_with_deterministic_kernels(tolerance, differs):
    assert line_for((step(), step(1, 1.001)), tolerance=tolerance)[1] == differs


def test_a_damaged_or_stale_record_is_ignored():
    stored = encode(step())
    assert decode(stored, "s") == step()
    assert decode(stored, "another snapshot") is None
    assert all(decode(stored[:length], "s") is None for length in range(len(stored)))


@pytest.mark.parametrize(
    ("gradients", "differs"), [([1.25, 0.75], False), ([0.8, 0.8], True), ([1.0, -1.0], True)]
)
def test_low_precision_excuses_noise_but_not_a_factor_or_another_direction(gradients, differs):
    def with_gradients(values):
        return Fingerprint("s", [1], [Update(0, 7, b"", b"", array("f", values).tobytes(), b"")], b"rate")

    pair = with_gradients([1.0, 1.0]), with_gradients(gradients)
    assert compare(*pair, 0.05).different
    assert bool(compare(*pair, 0.05, is_low_precision=True).different) == differs


def test_a_seeded_script_is_not_told_to_set_seeds():
    line, differs = describe(384, [compare(step(), step(2), 0.05)], is_seeded=True)
    assert differs and "seed" not in line.lower()
