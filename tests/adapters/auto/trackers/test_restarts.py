"""The records of the real trackers after each kind of fault, compared with a job without ProcGuard."""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.adapters.torch.one_world.worlds import VARIABLES, World, results_in, serving
from tests.harness.job import TORCHRUN
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.integration

TRACKERS = Path(sys.prefix, "trackers")
"""They are kept off the default path, where frameworks would report to them in every test."""
OFFLINE = VARIABLES | {
    "PYTHONPATH": os.pathsep.join(map(str, (REPOSITORY, TRACKERS))),
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_TRACKING_URI": "file:mlruns",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    **dict.fromkeys(("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"), "wandb-home"),
}
SCRIPT, RECORDS = (Path(__file__).with_name(f"{name}.py") for name in ("script", "records"))
STEPS = 12
_references = {}


class Experiment(World):
    def __init__(self, job, server, features):
        super().__init__(job, server, "", features)
        self.script, self.directory = SCRIPT, job.directory / "observed"

    def records(self, name="observed"):
        self.job.fork(self.server, self.job.directory / name, RECORDS).finish()
        return json.loads((self.job.directory / name / "records.json").read_text())

    def reference(self):
        if (key := tuple(self.features)) not in _references:
            _references[key] = self.result("plain", 1), self.records("plain")
            for tracker in ("tensorboard", "mlflow", "wandb"):
                assert len(losses(_references[key][1], tracker)) == STEPS
        return _references[key]

    def fail(self, fault, **variables):
        assert self.attempt("observed", 1, OBSERVE="run", FAULTS=fault, **variables) != [0]
        assert (self.directory / fault).exists(), self.job.logs()

    def finish(self, **variables):
        return self.result("observed", 1, OBSERVE="run", **variables), self.records()


def losses(records, tracker):
    return [each for run in records[tracker] for each in run.get("loss", run.get("train/loss", []))]


@pytest.fixture(scope="module")
def server():
    if not (TRACKERS / "wandb").exists():
        pytest.skip("wandb and MLflow are missing; make test-all runs their pip install")
    modules = "lightning.pytorch.cli", "transformers.trainer", "torch.utils.tensorboard", "wandb", "mlflow"
    with serving(*modules, "mlflow.store.tracking.file_store", variables=OFFLINE) as started:
        yield started


def check_faults(experiment, faults):
    for fault in faults.split():
        # MLflow's queue then still holds metrics from before the snapshot.
        slow_queue = {"MLFLOW_ASYNC_LOGGING_BUFFERING_SECONDS": 60} if fault == "SIGKILL:8" else {}
        experiment.fail(fault, **slow_queue)
    assert experiment.finish() == experiment.reference()
    assert "cannot follow" not in experiment.output and "cannot be restored" not in experiment.output


@pytest.mark.subset("transformers")
@pytest.mark.parametrize("features", ["lightning.pytorch own", "transformers"])
def test_kills_before_and_after_the_first_snapshot_and_a_preemption_leave_no_trace(job, server, features):
    check_faults(Experiment(job, server, features), "SIGKILL:4 SIGKILL:8 SIGTERM:10")


@pytest.mark.release
@pytest.mark.parametrize("faults", ["", "SIGKILL:end", "SIGKILL:10 SIGTERM:6 SIGKILL:8"])
@pytest.mark.parametrize("features", ["pytorch_lightning", "transformers own id"])
def test_the_records_equal_those_of_a_plain_job(job, server, features, faults):
    check_faults(Experiment(job, server, features), faults)


def test_a_run_id_that_the_user_sets_for_a_relaunch_wins(job, server):
    (experiment := Experiment(job, server, "transformers")).fail("SIGTERM:7")
    _, records = experiment.finish(WANDB_RUN_ID="chosen")
    assert [len(run["train/loss"]) for run in records["wandb"]] == [7, STEPS - 7]
    assert list(experiment.directory.glob("wandb/offline-run-*-chosen"))


@pytest.mark.release
def test_a_finished_job_that_trains_longer_adds_its_steps_and_its_new_score(job, server):
    (experiment := Experiment(job, server, "lightning.pytorch own")).finish(EPOCHS=2)
    experiment.fail("SIGKILL:9")
    _, records = experiment.finish()
    assert [len(losses(records, each)) for each in ("tensorboard", "mlflow", "wandb")] == [STEPS] * 3
    assert [value for _, value in records["wandb"][0]["score"] if value > 0] == [2, 4]


@pytest.mark.release
def test_training_continues_if_the_runs_were_deleted(job, server):
    (experiment := Experiment(job, server, "transformers")).fail("SIGKILL:8")
    for name in ("mlruns", "wandb", "output"):
        shutil.rmtree(experiment.directory / name)
    result, records = experiment.finish()
    assert result == experiment.reference()[0]
    assert [step for step, _ in losses(records, "mlflow")] == list(range(6, STEPS + 1))


def test_lightning_cli_still_protects_the_config_of_another_job(job, server):
    (experiment := Experiment(job, server, "lightning.pytorch")).fail("SIGKILL:1")
    assert experiment.attempt("observed", 1, OBSERVE="another") == [1]
    (config := experiment.directory / "config.yaml").write_text("of another job")
    assert experiment.attempt("observed", 1, OBSERVE="run") == [1]
    assert experiment.output.count("config.yaml to NOT exist") == 2 and config.read_text() == "of another job"


@pytest.mark.release
@pytest.mark.parametrize("framework", ["lightning.pytorch", "transformers"])
def test_three_ranks_end_like_torchrun_through_a_kill_and_a_preemption(job, server, framework):
    def launch(name, *options, **keywords):
        (directory := job.directory / name).mkdir(exist_ok=True)
        options = "--standalone", "--nproc-per-node=3", *options
        return job.launch(SCRIPT, *options, arguments=[framework], cwd=directory, **OFFLINE, **keywords)

    def wait_for(condition):
        job.until(condition, within_s=3 * LONG_DEADLINE_S)

    def exit_code(launcher):
        wait_for(lambda: launcher.poll() is not None)
        return launcher.wait()

    experiment, options = Experiment(job, server, framework), ("--checkpoint-dir=run", "--auto-prepare")
    assert exit_code(launch("plain", launcher=TORCHRUN)) == 0, job.logs()
    preempted = launch("observed", *options, KILL_RANK_0_AT=5, PREEMPT_AT=8)
    wait_for((experiment.directory / "preempt").exists)
    preempted.terminate()
    assert exit_code(preempted) != 0 and not list(experiment.directory.glob("result-*")), job.logs()
    assert exit_code(relaunched := launch("observed", *options)) == 0, job.logs()
    assert "Resuming from" in relaunched.output and "cannot follow" not in job.logs()
    assert results_in(experiment.directory, 3) == results_in(job.directory / "plain", 3)
    assert (records := experiment.records()) == experiment.records("plain")
    assert len(list(experiment.directory.glob("wandb/offline-run-*"))) == 3
    assert len(records["wandb"]) == 1 and len(losses(records, "wandb")) == STEPS
