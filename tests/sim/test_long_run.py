"""The recovery policy in 54 simulated days."""

from __future__ import annotations

import pytest

from stress.sim.long_run.assumptions import INTERRUPTIONS
from stress.sim.long_run.launchers import ProcGuardJob
from stress.sim.long_run.site import Site

SEEDS = pytest.mark.parametrize(
    "seeds", [range(1, 7), pytest.param(range(7, 101), marks=pytest.mark.release)], ids=["few", "many"]
)


@SEEDS
def test_the_job_needs_no_person(seeds):
    for seed in seeds:
        result = ProcGuardJob(Site(seed)).run()
        assert not result.interventions and result.restarts > sum(INTERRUPTIONS.values()) == 419, seed


@SEEDS
def test_a_permanent_bug_stops_the_job_and_leaves_no_healthy_node_excluded(seeds):
    for seed in seeds:
        result = ProcGuardJob(Site(seed, has_bug=True)).run()
        assert result.stopped_after_s and not result.healthy_excluded, seed


def test_the_simulation_notices_a_policy_that_does_not_wait_for_storage(monkeypatch):
    monkeypatch.setattr("procguard.lighthouse.recovery.limits.RETRY_S_MAX", 0.0)
    monkeypatch.setattr("stress.sim.long_run.assumptions.OUTAGE_S", (800.0, 850.0))
    assert ProcGuardJob(Site(1)).run().interventions
