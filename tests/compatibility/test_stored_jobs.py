"""The checkpoints, leases and incident logs that a release's job has left in a directory or a bucket."""

from __future__ import annotations

import json
import subprocess

import pytest
from click.testing import CliRunner

from procguard.cli.status_and_kill import status
from procguard.lighthouse.lease import read_lease
from procguard.main import main
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import format_of
from procguard.snapshots.storage.locations import locate, storage_at
from tests.compatibility.release import HERE, NEWEST, RECORDS, WITH_JOB_KEY, releases_with
from tests.compatibility.tiers import cases
from tests.harness.job import PROCGUARD_RUN
from tests.snapshots.conftest import (  # noqa: F401  # fixtures
    azure_url,
    azurite_process,
    minio_process,
    place,
    server,
    url,
)

RELEASES = releases_with("jobs.tar.xz")
WITHOUT_OUTCOME = {(WITH_JOB_KEY, "directory"), (WITH_JOB_KEY, "bucket"), ("c66d7425", "bucket")}
"""The launchers of these jobs, which have only one node, released the lease without storing an outcome."""


@pytest.fixture
def released_report(release, place, tmp_path):  # noqa: F811
    """Copy the stored job to ``place``, and return its report as the release printed it."""
    subprocess.run(["tar", "xJf", RECORDS / release / "jobs.tar.xz", "-C", tmp_path], check=True)
    source = tmp_path / ("bucket" if "://" in place else "directory")
    for path in filter(lambda each: each.is_file(), source.rglob("*")):
        storage_at(locate(place)).put(str(path.relative_to(source)), path.read_bytes())
    return json.loads(source.with_suffix(".json").read_text())


def printed(*words):
    result = CliRunner().invoke(main, [*words, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.parametrize("release", RELEASES)
def test_everything_opens(release, released_report, place):  # noqa: F811
    assert printed("checkpoints", "verify", place)["ok"]
    assert printed("checkpoints", "list", place)["finished"] is False
    directory = CheckpointDirectory(locate(place))
    assert format_of(directory.read(directory.steps()[0])[0]) == (1 if "://" in place else 2)
    lease = read_lease(locate(place))
    assert lease.is_released and lease.address
    if (release, "bucket" if "://" in place else "directory") in WITHOUT_OUTCOME:
        assert lease.outcome is None and lease.key
    else:
        assert lease.outcome.outcome.name == "STOPPED"
    assert released_report["failures"] == 1
    shown = CliRunner().invoke(status, [f"--checkpoint-dir={place}"]).stdout
    assert f"stopped at step {released_report['step']}," in shown
    assert f"Last checkpoint  step {directory.steps()[0]}," in shown
    assert printed("report", place).items() >= (released_report | {"directory": place}).items()


def adopt_rounding(checkpoint, layer, optimizer):
    """The stored steps ran on another CPU, whose last bits can differ. PyTorch's own reader supplies them."""
    import torch
    import torch.distributed.checkpoint as dcp

    own = {}
    for name, parameter in layer.named_parameters():
        own[f"model.1.{name}"] = parameter.detach()
        own |= {f"optimizer.state.1.{name}.{key}": each for key, each in optimizer.state[parameter].items()}
    computed = {key: each.clone() for key, each in own.items()}
    dcp.load(own, checkpoint_id=checkpoint)
    torch.testing.assert_close(own, computed, rtol=1e-6, atol=0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("release", cases(RELEASES, in_ci=[NEWEST]))
def test_the_job_continues_to_the_weights_of_plain_pytorch(released_report, place, job):  # noqa: F811
    pytest.importorskip("torch")
    from tests.compatibility import stored_job

    launcher = job.spawn(*PROCGUARD_RUN, "--replicas=1", f"--checkpoint-dir={place}", HERE / "stored_job.py")
    model, optimizer = stored_job.build()
    for step in range(stored_job.STEPS):
        if step == released_report["step"]:
            adopt_rounding(job.directory / "directory" / f"step-{step:09d}.dcp", model[1], optimizer)
        stored_job.train_step(model, optimizer, step)
    assert f"weights {model[1].weight.tolist()}" in launcher.finish()
    report = printed("report", place)
    assert report["launches"][1]["first_step"] == released_report["step"] > stored_job.STOP_STEP
    assert (report["step"], report["failures"]) == (stored_job.STEPS, 1)
