"""How the ``nemesis`` fault injector generates a repeatable plan of faults from a random seed.

A layout specifies the number of replicas, their ranks, and their placement on nodes.
"""

from __future__ import annotations

import shlex

import pytest

from stress.nemesis.__main__ import main
from stress.nemesis.faults import FAULTS
from stress.nemesis.layout import LAYOUTS, Layout
from stress.nemesis.plan import Feature, Settings
from stress.nemesis.results import command_for
from stress.nemesis.schedule import CHECKPOINT_SEEDS, conflict, make_checkpoint_plan, make_plan

REGULAR_FAULTS = {name: each for name, each in FAULTS.items() if Feature.BUILT_IN not in each.needs}


@pytest.mark.parametrize("first_seed", [1, 21, 41])
def test_twenty_consecutive_seeds_cover_every_regular_fault_and_layout(first_seed):
    """Regular faults are all faults except those that test checkpointing, which have their own plans."""
    plans = [make_plan(seed, Settings()) for seed in range(first_seed, first_seed + 20)]
    assert {name for plan in plans for name in plan.faults} == set(REGULAR_FAULTS)
    assert {(plan.layout.ranks, plan.layout.fsdp) for plan in plans} == {
        (ranks, fsdp) for ranks in (1, 2) for fsdp in (False, True)
    }
    assert {plan.layout.nodes for plan in plans} == {1, 2, 4}
    for plan in plans:
        assert len(set(plan.faults)) >= 5
        assert conflict(plan.layout, [FAULTS[name] for name in plan.faults]) is None


def test_checkpoint_plans_cover_all_checkpoint_faults_and_contain_a_hundred_kills():
    plans = [make_checkpoint_plan(seed, Settings()) for seed in range(1, CHECKPOINT_SEEDS + 1)]
    names = [name for plan in plans for name in plan.faults]
    assert set(names) == FAULTS.keys() - REGULAR_FAULTS.keys()
    assert sum(name not in ("snapshot_preempt", "snapshot_hung") for name in names) == 100
    assert len({(plan.layout.replicas, plan.layout.fsdp) for plan in plans}) == 4
    assert {plan.settings.script for plan in plans} == {"built_in"}


def test_plans_for_a_fixed_layout_cover_every_fault_that_applies_to_it():
    layout = Layout.parse("2x2-fsdp")
    plans = [make_plan(seed, Settings(), layout) for seed in range(1, 21)]
    assert {plan.layout for plan in plans} == {layout}
    assert {name for plan in plans for name in plan.faults} == {
        n for n, f in REGULAR_FAULTS.items() if f.fits(layout)
    }


def test_a_plan_gets_the_layout_and_training_script_features_that_the_requested_faults_need():
    plan = make_plan(1, Settings(), names=["lighthouse_cut", "preempt"])
    assert plan.layout.separate
    assert plan.features == {Feature.CHECKPOINTS, Feature.STOP_SIGNALS}


@pytest.mark.parametrize("seed", [1, 8, 20])
def test_the_printed_replay_command_reproduces_the_plan(seed, capsys):
    plan = make_plan(seed, Settings(run_args=("--warm-restart",), pace_s=0.1))
    words = shlex.split(command_for(plan))[3:]
    assert {"--run-args=--warm-restart", "--pace=0.1"} <= set(words)
    assert main([*words, "--dry-run"]) == 0
    assert capsys.readouterr().out == f"seed {seed}, {plan.layout}: {' '.join(plan.faults)}\n"


@pytest.mark.parametrize(
    ("arguments", "expected_in_error"),
    [
        ("--faults kill,typo", "typo"),
        ("--faults kill_last,kill", "kill_last"),
        ("--faults kill,kill_first", "kill_first"),
        ("--faults term,preempt", "preempt"),
        ("--faults node --layout 2x1", "node"),
        ("--layout two", "two"),
        ("--layout 2x1-4n", "2x1-4n"),
        ("--layout 3x1-2n", "3x1-2n"),
        ("--layout 2x1-separate", "2x1-separate"),
        ("--jobs 0", "got 0"),
    ],
)
def test_an_invalid_option_exits_with_code_2_and_an_error_that_names_the_value(
    arguments, expected_in_error, capsys
):
    with pytest.raises(SystemExit) as raised:
        main([*arguments.split(), "--dry-run"])
    assert raised.value.code == 2
    assert expected_in_error in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_a_layout_places_replicas_on_the_same_nodes_as_procguard_run(layout):
    from procguard.agent.plan import place_groups

    assert Layout.parse(str(layout)) == layout
    for node in range(layout.nodes):
        placed = {placement.replica for placement in place_groups(layout.replicas, layout.nodes, node, (), 1)}
        assert layout.replicas_on(node) == placed
