"""The command line of the fault simulator, ``python -m stress.sim``."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from stress.sim import __main__ as front
from stress.sim.fleet import Result, run
from stress.sim.invariants import Violation
from stress.sim.schedule import schedule_of

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_trace_option_prints_the_quorums_and_every_injected_fault() -> None:
    ran = CliRunner().invoke(front.main, ["--seed", "3", "--members", "3", "--trace"])
    assert ran.exit_code == 0
    assert "lighthouse: quorum" in ran.output
    assert ran.output.count("FAULT") == len(schedule_of(3, 3, 3).faults)


def test_seed_that_violates_an_invariant_is_printed_with_the_command_that_replays_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    good = run(schedule_of(3, 2, 3))
    bad = good._replace(seed=4, violations=[Violation(1.5, "stuck", "a waits")])

    def fake_run_seeds(seeds: range, members: tuple[int, int], jobs: int) -> list[Result]:
        assert (list(seeds), members) == ([3, 4], (2, 3))
        return [good, bad]

    monkeypatch.setattr(front, "run_seeds", fake_run_seeds)
    arguments = ["--schedules", "2", "--seed", "3", "--members", "2-3"]
    ran = CliRunner().invoke(front.main, arguments)
    assert ran.exit_code == 1
    assert "seed 4: 1.5000 s: stuck: a waits" in ran.output
    assert "python -m stress.sim --seed 4 --members 2-3 --trace" in ran.output
    report = json.loads(CliRunner().invoke(front.main, [*arguments, "--json"]).output)
    assert (report["schedules"], report["failed"]) == (2, 1)
    assert report["failures"][0]["replay"].endswith("--seed 4 --members 2-3 --trace")


@pytest.mark.core
@pytest.mark.parametrize("members", ["1-3", "4-2", "many"])
def test_invalid_value_for_the_members_option_is_a_usage_error(members: str) -> None:
    assert CliRunner().invoke(front.main, ["--members", members]).exit_code == 2
