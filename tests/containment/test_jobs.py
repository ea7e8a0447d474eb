"""Real jobs on three ranks, with a kill and injected errors, compared with plain PyTorch."""

from __future__ import annotations

from contextlib import closing

import pytest

pytest.importorskip("torch")

from procguard.containment.error_log import HEADLINE
from procguard.containment.parts import OBSERVERS
from stress.inject.jobs import Runner
from stress.inject.sites import KILLED_AT, OBSERVES, SAVES, TRAINS, Site, problem_of

pytestmark = pytest.mark.slow

SITES = [
    Site("snapshots/fingerprints:compare", "resume-check", OBSERVES, "one-rank"),
    Site("adapters/torch/one_world/nan/scan:WeightScan.__init__", "nan-check", OBSERVES, "one-rank"),
    Site("hook/sources:record_sources", "warnings", OBSERVES),
    Site("adapters/torch/model/device_waits:DeviceWaits.step_ended", "stragglers", OBSERVES),
    Site("agent/hangs/world_watch:WorldWatch.check", "deadlocks", OBSERVES),
    Site("agent/hangs/detector:HangDetector.check", "hang-detection", OBSERVES),
    Site("agent/hangs/collector:Collector.record_exits", "diagnosis", OBSERVES),
    Site("agent/checks/hardware:Hardware.check_gpus", "node-checks", OBSERVES),
    Site("report/console/wording:last_line", "console", OBSERVES),
    Site("report/builder:RecordBuilder.stepped", "report", OBSERVES),
    Site("agent/status/collector:FactCollector._read_snapshots", "status", OBSERVES),
    Site("report/live/publisher:Publisher._update_lighthouse", "alerts", OBSERVES),
]


def run(directory, job, *sites):
    """Return the outcome with errors at ``sites``, and that of the reference."""
    with closing(Runner(directory, [job], timeout_s=400)) as runner:
        outcome = runner.run(job, *sites)
        assert set(sites) <= set(outcome.reached), outcome.console
        return outcome, runner.run(job, is_reference=True)


def test_a_job_survives_an_error_in_every_observer(tmp_path):
    assert {site.part for site in SITES} == OBSERVERS.keys() - {"trackers"}  # which need a Trainer
    outcome, reference = run(tmp_path, "world", *SITES)
    assert problem_of(OBSERVES, outcome, reference) == "", outcome.console
    last_line = outcome.console.splitlines()[-1]
    assert [site.part for site in SITES if f"{site.part} is off" not in last_line] == []
    assert "matches" not in outcome.console


@pytest.mark.release
@pytest.mark.parametrize(
    "function", ["side_streams:SideStreams.wait", "layout:Planner.lay_out", "copying:Copier.begin"]
)
def test_a_rank_that_cannot_save_leaves_no_other_waiting(tmp_path, function):
    site = Site(f"adapters/torch/checkpointing/saving/{function}", "snapshots", SAVES, "one-rank")
    outcome, reference = run(tmp_path, "world", site)
    assert problem_of(SAVES, outcome, reference) == "", outcome.console
    assert "unprotected since step 0" in outcome.console and "is protected" not in outcome.console


@pytest.mark.release
def test_an_error_in_a_resume_fails_the_job_as_procguards_own(tmp_path):
    outcome, reference = run(
        tmp_path, "world", Site("adapters/torch/state/job:JobState.load", "", "", "one-rank")
    )
    assert problem_of(TRAINS, outcome, reference) == "", outcome.console
    assert outcome.exit_codes == [1] and max(step.number for step in outcome.steps) == KILLED_AT
    assert f"{HEADLINE} on rank 1" in outcome.console


@pytest.mark.release
def test_replicas_recover_although_the_lighthouse_cannot_record_it(tmp_path):
    outcome, reference = run(
        tmp_path, "replicas", Site("lighthouse/incidents/feed:Feed.add", "lighthouse", SAVES)
    )
    assert problem_of(OBSERVES, outcome, reference) == "", outcome.console
