"""Jobs without replicas that a release has stopped in the middle of an epoch continue with the current code.

These tests use only commands and the public API. The expected results are torchrun's, from another machine.
"""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from importlib.util import find_spec
from itertools import product

import pytest

from tests.compatibility import one_world
from tests.compatibility.one_world import DEEPSPEED, ENGINES, LAST_STEP, OBSERVED, RANKS, SCRIPT, STORED_STEP
from tests.compatibility.release import NEWEST, RECORDS, REPOSITORY, WITH_JOB_KEY, releases_with
from tests.compatibility.resuming import assert_resumed_like_torchrun, procguard, resume_forked
from tests.compatibility.tiers import cases
from tests.harness.forkserver import ForkServer

pytestmark = pytest.mark.integration

RELEASES = releases_with(one_world.ARCHIVE)
JOBS = list(product(RELEASES, RANKS))
IN_CI = [
    *product([NEWEST], (*OBSERVED, "ddp", "fsdp1", "zero3", "large")),
    *product([WITH_JOB_KEY], (*OBSERVED, "ddp")),  # version 1 of the state's parts, which a resume converts
]
HAS_DEEPSPEED = (ENGINES / "deepspeed").exists()


@pytest.fixture(scope="module")
def forkserver():
    modules = ["torch._dynamo", "torch.distributed.fsdp"]
    modules += ["deepspeed"] * HAS_DEEPSPEED
    modules += [name for name in ("transformers.trainer", "lightning") if find_spec(name.partition(".")[0])]
    variables = one_world.variables(REPOSITORY)
    with closing(ForkServer("tests.harness.script_forkserver", *modules, **variables)) as forkserver:
        yield forkserver


def stored_job(release, kind, parent):
    """Extract a job, and return its working directory."""
    if find_spec(package := kind if kind in OBSERVED else "torch") is None:
        pytest.skip(f"could not import {package!r}")
    if kind in DEEPSPEED and not HAS_DEEPSPEED:
        pytest.skip("DeepSpeed is missing; make test-all runs its pip install")
    parent.mkdir(exist_ok=True)
    subprocess.run(["tar", "xJf", RECORDS / release / one_world.ARCHIVE, "-C", parent, kind], check=True)
    return parent / kind


def launch(job, kind, directory, source):
    variables = one_world.launch_variables(kind, source)
    job.spawn(*one_world.launch_command(kind), cwd=directory, **variables).finish()


@pytest.mark.parametrize(("release", "kind"), cases(JOBS, in_ci=IN_CI))
def test_a_stored_job_continues_to_the_result_of_torchrun(release, kind, job, forkserver):
    directory = stored_job(release, kind, job.directory)
    resume_forked(job, forkserver, RANKS[kind], directory, SCRIPT, kind)
    assert_resumed_like_torchrun(directory, STORED_STEP)


@pytest.mark.release
@pytest.mark.parametrize(("release", "kind"), JOBS)
def test_the_same_command_continues_a_stored_job_bit_for_bit_like_its_release(release, kind, job, source):
    """Only a comparison on one CPU can see the last bit, which the order of DDP's buckets decides."""
    old, new = (stored_job(release, kind, job.directory / name) for name in ("old", "new"))
    launch(job, kind, old, source(release))
    launch(job, kind, new, REPOSITORY)
    assert_resumed_like_torchrun(new, STORED_STEP)
    assert one_world.results_in(new, kind) == one_world.results_in(old, kind)
    report = json.loads(procguard("report", new / "run", "--json"))
    assert (report["launches"][1]["first_step"], report["step"]) == (STORED_STEP, LAST_STEP)


@pytest.mark.filterwarnings("ignore")  # DCP warns about loading in a single process.
@pytest.mark.parametrize("release", cases(RELEASES, in_ci=[NEWEST]))
def test_pytorch_reads_a_checkpoint_without_merged_metadata_once_it_is_completed(release, tmp_path):
    run = stored_job(release, "large", tmp_path) / "run"
    import torch.distributed.checkpoint as dcp

    checkpoint = run / f"step-{STORED_STEP:09d}.dcp"
    assert not (checkpoint / ".metadata").exists()
    procguard("checkpoints", "complete", run)
    state = {"progress": {"step": 0}}
    dcp.load(state, checkpoint_id=checkpoint)
    assert state["progress"]["step"] == STORED_STEP
