"""The jobs of ``programs/`` that a release has left in the middle of training continue with the current code.

The expected results are torchrun's, from another machine.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.compatibility.one_world import LAST_STEP
from tests.compatibility.program_jobs import (
    ALL_JOBS,
    CHECKPOINT_STEP,
    JOBS,
    PROGRAMS,
    RANKS,
    STOP_STEP,
    variables,
)
from tests.compatibility.release import NEWEST, RECORDS, REPOSITORY, releases_with
from tests.compatibility.resuming import TOLERANCE, assert_resumed_like_torchrun, procguard, resume_forked
from tests.compatibility.tiers import cases
from tests.harness.forkserver import ForkServer
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.integration
every_release = pytest.mark.parametrize("release", cases(releases_with("programs"), in_ci=[NEWEST]))
later_releases = pytest.mark.parametrize(
    "release", cases(releases_with("programs/rewound.tar.xz"), in_ci=[NEWEST])
)

LIBRARIES = {
    "quantization": ["bitsandbytes", "torchao.quantization"],
    "trackers": ["wandb", "mlflow.store.tracking.file_store"],
}
READ_TRACKERS = REPOSITORY / "tests/adapters/auto/trackers/records.py"
RESUME_PROBLEM = re.compile("differs from the first attempt|cannot be restored|cannot follow|unprotected")
WHOLE_STEP_MATCHES = re.compile(
    rf"Resumed from step {CHECKPOINT_STEP}\. The repeated step matches the first attempt"
    r"( in its data, weights, learning rates and RNG state\."
    r" Its result differs by (0\.00\d+|[\d.]+e-\d+)%|\.)"
)
"""Another CPU may round the gradients differently."""


@pytest.fixture(scope="module")
def forkserver():
    modules = ["torch._dynamo", "torch.distributed.fsdp", "procguard.adapters.torch"]
    modules += [name for name in ("transformers.trainer", "lightning") if find_spec(name.partition(".")[0])]
    for library, names in LIBRARIES.items():
        if Path(sys.prefix, library).exists():
            modules += names
    environment = variables(REPOSITORY, LIBRARIES)
    with closing(ForkServer("tests.harness.script_forkserver", *modules, **environment)) as forkserver:
        yield forkserver


def extract(release, name, directory):
    stored = ALL_JOBS[name]
    if find_spec(package := stored.framework or "torch") is None:
        pytest.skip(f"could not import {package!r}")
    for library in stored.libraries:
        if not Path(sys.prefix, library).exists():
            pytest.skip(f"the packages for {library} are missing; make test-all runs their pip install")
    archive = RECORDS / release / "programs" / f"{name}.tar.xz"
    subprocess.run(["tar", "xJf", archive, "-C", directory], check=True)
    shutil.copy(PROGRAMS / stored.script, directory)


def resume(release, name, job, forkserver, **environment):
    extract(release, name, job.directory)
    stored = ALL_JOBS[name]
    if not stored.framework:
        environment["PROCGUARD_CHECKPOINT_DIR"] = "run"
    return resume_forked(
        job, forkserver, RANKS, job.directory, stored.script, *stored.arguments, **environment
    )


def relaunch(release, name, job):
    extract(release, name, job.directory)
    launcher = job.spawn(*ALL_JOBS[name].command(), **ALL_JOBS[name].launch_variables(REPOSITORY))
    job.until(lambda: launcher.poll() is not None, "the end of the job", LONG_DEADLINE_S)
    launcher.finish()
    return launcher.output


def assert_continued(name, job, output):
    assert_resumed_like_torchrun(job.directory, ALL_JOBS[name].saved_step)
    assert not RESUME_PROBLEM.search(output), output


def report_of(job):
    return json.loads(procguard("report", job.directory / "run", "--json"))


def released_report_of(job):
    return json.loads((job.directory / "report.json").read_text()) | {"directory": str(job.directory / "run")}


@every_release
@pytest.mark.parametrize("name", ["epoch_loop", "qlora", "two_transformers", "two_lightning"])
def test_a_stored_job_trains_only_its_remaining_steps_and_ends_like_torchrun(release, name, job, forkserver):
    assert_continued(name, job, resume(release, name, job, forkserver))


@every_release
def test_a_stream_continues_from_its_stored_bookmarks(release, job, forkserver):
    """Without its bookmark, a worker would read the early sample in the resumed epoch and in the last."""
    assert_continued("stream", job, resume(release, "stream", job, forkserver))
    readers = [f"{rank}/{worker}" for rank in range(RANKS) for worker in range(2)]
    assert Counter(job.lines("early-reads")) == dict.fromkeys(readers, 1)


@every_release
def test_the_repeated_step_matches_the_stored_fingerprints(release, job, forkserver):
    output = resume(release, "fingerprints", job, forkserver)
    assert_continued("fingerprints", job, output)
    assert WHOLE_STEP_MATCHES.search(output), output


@every_release
@pytest.mark.release
def test_the_stored_fingerprints_reveal_a_changed_loss(release, job, forkserver):
    output = resume(release, "fingerprints", job, forkserver, LOSS_SCALE=2)
    assert re.search(
        rf"step {CHECKPOINT_STEP + 1} differs from the first attempt: .* other gradients", output
    )


@every_release
def test_each_tracker_continues_its_stored_run_and_has_each_step_once(release, job, forkserver):
    assert_continued("trackers", job, resume(release, "trackers", job, forkserver))
    job.fork(forkserver, job.directory, READ_TRACKERS).finish()
    records = json.loads((job.directory / "records.json").read_text())
    losses = json.loads((job.directory / "expected.json").read_text())[0]["losses"]
    for tracker in ("csv", "tensorboard", "mlflow", "wandb"):
        assert len(records[tracker]) == 1, tracker
        steps, values = zip(*records[tracker][0]["loss"], strict=True)
        assert steps == tuple(range(LAST_STEP)), tracker
        assert [*map(float, values)] == pytest.approx(losses, abs=TOLERANCE), tracker


@every_release
@pytest.mark.parametrize("name", [name for name, stored in JOBS.items() if not stored.has_crashed])
def test_the_report_has_the_figures_that_the_release_printed(release, name, job):
    extract(release, name, job.directory)
    released, report = released_report_of(job), report_of(job)
    assert (released["step"], released["failures"]) == (STOP_STEP, 1 if ALL_JOBS[name].had_kill else 0)
    assert {key: report[key] for key in released} == released


@every_release
def test_a_relaunch_continues_the_account_of_a_job_that_had_a_kill(release, job):
    assert_continued("account", job, relaunch(release, "account", job))
    released, report = released_report_of(job), report_of(job)
    first, second = report["launches"]
    assert [first] == released["launches"]
    assert (second["first_step"], second["step"], second["outcome"]) == (STOP_STEP, LAST_STEP, "finished")
    assert report["incidents"][0] == released["incidents"][0]
    assert "SIGKILL" in report["incidents"][0]["cause"]
    for figure in ("failures", "steps_lost", "host_failures"):
        assert report[figure] == released[figure], figure
    # A launch is observed from the first step that its launcher sees, which may be the last of so few.
    assert report["observed_s"] >= released["observed_s"]
    # Within an hour of the recording, the time between the launches counts as lost too.
    assert [cause for cause in report["causes"] if cause["cause"] != "stopped on request"] == released[
        "causes"
    ]


@every_release
@pytest.mark.release
@pytest.mark.parametrize("name", [name for name in JOBS if name not in ("epoch_loop", "account")])
def test_the_command_of_the_release_continues_a_stored_job(release, name, job):
    """The test of the account relaunches the preempted epoch loop."""
    assert_continued(name, job, relaunch(release, name, job))
    report = report_of(job)
    assert (report["launches"][-1]["first_step"], report["step"]) == (ALL_JOBS[name].saved_step, LAST_STEP)


@later_releases
@pytest.mark.parametrize("name", ["rewound", *cases(["language_model", "adapter"], in_ci=[])])
def test_a_rewound_or_exported_job_continues_and_ends_like_torchrun(release, name, job, forkserver):
    assert_continued(name, job, resume(release, name, job, forkserver))


@later_releases
def test_the_checkpoints_that_a_release_has_rewound_stay_set_aside(release, job):
    extract(release, "rewound", job.directory)
    (set_aside,) = (job.directory / "run").glob(f"step-{STOP_STEP:09d}*")
    assert ".rewound-" in set_aside.name
    released, report = released_report_of(job), report_of(job)
    assert {key: report[key] for key in released} == released
    listed = json.loads(procguard("checkpoints", "list", job.directory / "run", "--json"))
    assert [checkpoint["step"] for checkpoint in listed["checkpoints"]] == [CHECKPOINT_STEP]


def export_again(release, name, job):
    """Return the paths of the release's export, and of the current code's."""
    extract(release, name, job.directory)
    source, kind = ALL_JOBS[name].export
    procguard("checkpoints", "export", job.directory / source, job.directory / "again", f"--format={kind}")
    return job.directory / "exported", job.directory / "again"


@later_releases
@pytest.mark.parametrize(("name", "config"), [("language_model", "config"), ("adapter", "adapter_config")])
def test_an_export_has_the_configuration_and_the_weights_of_the_releases_own(release, name, config, job):
    released, current = export_again(release, name, job)
    import torch
    from safetensors.torch import load_file

    assert json.loads((current / f"{config}.json").read_text()) == json.loads(
        (released / f"{config}.json").read_text()
    )
    (weights,) = released.glob("*.safetensors")
    torch.testing.assert_close(load_file(current / weights.name), load_file(weights), rtol=0, atol=0)


@later_releases
def test_a_lightning_export_of_a_later_training_equals_the_releases_own(release, job):
    paths = export_again(release, "two_lightning", job)
    import torch

    released, current = map(torch.load, paths)
    torch.testing.assert_close(current.pop("state_dict"), released.pop("state_dict"), rtol=0, atol=0)
    assert current == released
