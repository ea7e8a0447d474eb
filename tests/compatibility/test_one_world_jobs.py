"""Jobs without replicas that a release has stopped in the middle of an epoch continue with the current code.

These tests use only commands and the public API. The expected results are torchrun's, from another machine.
"""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from importlib.util import find_spec

import pytest
from click.testing import CliRunner

from procguard.main import main
from tests.compatibility import one_world
from tests.compatibility.one_world import DEEPSPEED, ENGINES, LAST_STEP, OBSERVED, RANKS, SCRIPT, STORED_STEP
from tests.compatibility.release import RECORDS, REPOSITORY
from tests.harness.forkserver import ForkServer
from tests.harness.ports import master_port

pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("release", [path.parent.name for path in RECORDS.glob(f"*/{one_world.ARCHIVE}")]),
]

TOLERANCE = 1e-4
"""Allows for the float32 rounding of another CPU."""
ALWAYS_RESUMED = (*OBSERVED, "ddp")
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
        pytest.skip("DeepSpeed is missing; make test-integrations runs its pip install")
    parent.mkdir(exist_ok=True)
    subprocess.run(["tar", "xJf", RECORDS / release / one_world.ARCHIVE, "-C", parent, kind], check=True)
    return parent / kind


def launch(job, kind, directory, source):
    variables = one_world.launch_variables(kind, source)
    job.spawn(*one_world.launch_command(kind), cwd=directory, **variables).finish()


def assert_resumed_like_torchrun(directory, kind):
    assert one_world.steps_in(directory, kind) == [[*range(STORED_STEP + 1, LAST_STEP + 1)]] * RANKS[kind]
    expected = json.loads((directory / "expected.json").read_text())
    for rank, result in enumerate(one_world.results_in(directory, kind)):
        for name, values in expected[rank].items():
            assert result[name] == pytest.approx(values, abs=TOLERANCE), f"{name} of rank {rank}"


def procguard(*words):
    result = CliRunner().invoke(main, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def check_resume(release, kind, job, forkserver):
    directory, ranks = stored_job(release, kind, job.directory), RANKS[kind]
    assert json.loads(procguard("checkpoints", "verify", directory / "run", "--json"))["ok"]
    world = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": master_port(), "TORCHELASTIC_RUN_ID": "test"}
    world |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "GROUP_RANK": 0, "CHECKPOINTS": "run"}
    started = [
        job.fork(forkserver, directory, SCRIPT, kind, RANK=rank, LOCAL_RANK=rank, **world)
        for rank in range(ranks)
    ]
    assert job.wait(started) == [0] * ranks, job.logs()
    assert_resumed_like_torchrun(directory, kind)


@pytest.mark.parametrize("kind", ALWAYS_RESUMED)
def test_a_stored_job_continues_to_the_result_of_torchrun(release, kind, job, forkserver):
    check_resume(release, kind, job, forkserver)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", [kind for kind in RANKS if kind not in ALWAYS_RESUMED])
def test_the_stored_state_of_an_engine_or_a_large_job_continues_like_torchrun(release, kind, job, forkserver):
    check_resume(release, kind, job, forkserver)


@pytest.mark.chaos
@pytest.mark.parametrize("kind", RANKS)
def test_the_same_command_continues_a_stored_job_bit_for_bit_like_its_release(release, kind, job, source):
    """Only a comparison on one CPU can see the last bit, which the order of DDP's buckets decides."""
    old, new = (stored_job(release, kind, job.directory / name) for name in ("old", "new"))
    launch(job, kind, old, source(release))
    launch(job, kind, new, REPOSITORY)
    assert_resumed_like_torchrun(new, kind)
    assert one_world.results_in(new, kind) == one_world.results_in(old, kind)
    report = json.loads(procguard("report", new / "run", "--json"))
    assert (report["launches"][1]["first_step"], report["step"]) == (STORED_STEP, LAST_STEP)


@pytest.mark.filterwarnings("ignore")  # DCP warns about loading in a single process.
def test_pytorch_reads_a_checkpoint_without_merged_metadata_once_it_is_completed(release, tmp_path):
    run = stored_job(release, "large", tmp_path) / "run"
    import torch.distributed.checkpoint as dcp

    checkpoint = run / f"step-{STORED_STEP:09d}.dcp"
    assert not (checkpoint / ".metadata").exists()
    procguard("checkpoints", "complete", run)
    state = {"progress": {"step": 0}}
    dcp.load(state, checkpoint_id=checkpoint)
    assert state["progress"]["step"] == STORED_STEP
