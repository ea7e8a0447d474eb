"""DeepSpeed and FSDP1 resume bit for bit, in a loop with a ``Checkpointer`` and in an observed Trainer."""

from __future__ import annotations

import pytest

from tests.adapters.torch.one_world.worlds import World, serving, with_deepspeed

pytest.importorskip("transformers")
pytestmark = pytest.mark.integration
FAULTS = "SIGTERM:3,SIGKILL:9"


@pytest.fixture(scope="module")
def server():
    with serving("deepspeed", "transformers.trainer", variables=with_deepspeed()) as server:
        yield server


def assert_resumes(world):
    assert world.result("saved", faults=FAULTS, CHECKPOINTS="run") == world.result("plain")


@pytest.mark.subset("zero3")
@pytest.mark.parametrize(
    "features",
    [
        *(f"zero{stage}{kind}" for stage in range(4) for kind in ("", " bf16")),
        "zero2 offload",
        "zero3 offload",
    ],
)
def test_deepspeed_resumes(features, job, server):
    assert_resumes(World(job, server, "engine", features))


@pytest.mark.subset("fsdp1")
@pytest.mark.parametrize("features", ["fsdp1", "fsdp1 original"])
def test_fsdp1_resumes(features, job, server):
    assert_resumes(World(job, server, "engine", features))


@pytest.mark.release
@pytest.mark.parametrize("features", ["zero2", "zero3"])
def test_an_observed_trainer_resumes(features, job, server):
    world = World(job, server, "transformers", features)
    assert world.result("observed", faults=FAULTS, OBSERVE="run") == world.result("plain")
    assert "cannot be restored" not in world.output


@pytest.mark.release
@pytest.mark.parametrize(
    ("features", "ranks", "error"),
    [
        ("zero2", 1, "it was saved by 2 ranks, and this job has 1"),
        ("zero1", 2, "it was saved by DeepSpeed ZeRO 2 in torch.float32, and this job uses DeepSpeed ZeRO 1"),
    ],
)
def test_another_layout_is_rejected(features, ranks, error, job, server):
    World(job, server, "engine", "zero2").result("job", CHECKPOINTS="run")
    world = World(job, server, "engine", features)
    assert 0 not in world.attempt("job", ranks, CHECKPOINTS="run")
    assert error in world.output
