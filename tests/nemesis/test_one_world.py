"""The seeds of ``python -m stress.nemesis --one-world``, and what the oracle requires of them."""

from __future__ import annotations

import math

import pytest

from stress.nemesis import oracle
from stress.nemesis.__main__ import main
from stress.nemesis.directory import Directory
from stress.nemesis.node_loss.job import STEPS_BEFORE_LOSS
from stress.nemesis.one_world import torchrun
from stress.nemesis.one_world.schedule import SCENARIOS, make_world_plan
from stress.nemesis.plan import Feature, Limitation, Settings
from stress.nemesis.record import Episode, Event, Record
from stress.nemesis.results import command_for

PLANS = [make_world_plan(seed, Settings()) for seed in range(1, len(SCENARIOS) + 1)]
REACHED = oracle.REPEATED_BY_DEFAULT_MAX + STEPS_BEFORE_LOSS
"""The earliest step at which the faults begin."""


def reference(step):
    return [1 / (step + 1)]


def violations(resumed, weights=reference):
    """Check a job that resumes from step ``resumed``, and has ``weights`` from then on."""
    steps = [(step, reference) for step in range(1, REACHED + 1)]
    steps += [(step, weights) for step in range(resumed + 1, REACHED + 3)]
    journal = [
        Event("commit", time + 0.5, 0, 0, 1, step, began=time, members=1, weights=[(0, of(step))])
        for time, (step, of) in enumerate(steps)
    ]
    record = Record(episodes=[Episode("start", 0.0), Episode("fault", REACHED, {0}, {0})])
    return oracle.violations(oracle.Run(PLANS[0], record, journal, b"", reference))


@pytest.mark.parametrize("mode", [Feature.CHECKPOINTER, Feature.AUTO_PREPARE])
def test_each_mode_gets_every_kind_of_fault_with_three_ranks_or_more_on_several_nodes(mode):
    plans = [plan for plan in PLANS if mode in plan.features]
    kinds = {name.partition("-")[0] for plan in plans for name in plan.faults[0].split("+")}
    unhealthy = {"flaky", "drain", "usr2", "cut", "mismatch", "suspend", "slow", "stuck", "nan"}
    assert kinds == {"crash", "lose", "term", "full", *(unhealthy if mode is Feature.CHECKPOINTER else ())}
    assert all(
        each.layout.replicas == 1 and each.layout.ranks >= 3 and each.layout.nodes > 1 for each in plans
    )


def test_the_printed_command_repeats_the_seed(capsys):
    assert command_for(PLANS[1]) == "python -m stress.nemesis --one-world --seed=2"
    assert main(["--one-world", "--seed=2", "--dry-run"]) == 0
    assert capsys.readouterr().out == f"seed 2, 1x3-3n: {PLANS[1].faults[0]}\n"


def test_a_restart_from_step_0_is_a_violation_although_its_weights_are_right():
    assert violations(REACHED - 3) == []
    (violation,) = violations(0)
    assert f"from step {REACHED} to step 0" in violation


def test_a_difference_in_the_last_bit_is_a_violation():
    (violation,) = violations(REACHED, lambda step: [math.nextafter(reference(step)[0], 1)])
    assert f"at step {REACHED + 1}" in violation


@pytest.mark.parametrize(
    ("kinds", "is_allowed"),
    [
        ("obeyed commit start", True),
        ("obeyed commit", False),
        ("obeyed start commit", False),
        ("commit start", False),
    ],
)
def test_nan_weights_are_allowed_only_between_their_injection_and_the_next_restart(kinds, is_allowed):
    plan = next(each for each in PLANS if "nan-" in each.faults[0])
    journal = [
        Event(kind, time, 0, 0, 1, 1, weights=[(0, [None])]) for time, kind in enumerate(kinds.split())
    ]
    run = oracle.Run(plan, Record(episodes=[Episode("start", 0.0)]), journal, b"", reference)
    assert (not list(oracle.check_weights(run))) == is_allowed


def test_an_expected_failure_is_strict_and_hides_no_other_violation():
    limitation = Limitation("inexact", "weights differ")
    assert oracle.unexpected(["the weights differ"], limitation) == []
    assert oracle.unexpected(["the weights differ", "a stall"], limitation) == ["a stall"]
    (violation,) = oracle.unexpected([], limitation)
    assert "inexact" in violation


def test_the_reference_joins_the_shards_of_its_ranks(tmp_path):
    (reference := Directory(Directory(tmp_path).reference)).path.mkdir()
    reference.append(Event("commit", 0.0, 0, 1, 1, 1, weights=[(1, [0.2]), (3, [0.4])]))
    reference.append(Event("commit", 0.0, 0, 0, 1, 1, weights=[(0, [0.1]), (2, [0.3])]))
    weights = torchrun.weights_in(Directory(tmp_path))
    assert (weights(1), weights(2)) == ([0.1, 0.2, 0.3, 0.4], [])
