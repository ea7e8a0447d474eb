"""An observed Lightning script ends bit for bit as it does without ProcGuard."""

from __future__ import annotations

import pytest

from tests.adapters.torch.one_world.worlds import World, serving

pytest.importorskip("lightning")
pytest.importorskip("torchdata")
pytestmark = pytest.mark.integration
FAULTS = "SIGTERM:3,SIGTERM:11,SIGKILL:17,SIGTERM:26"
"""These count batches, of which an epoch has 11."""


@pytest.fixture(scope="module")
def server():
    with serving("lightning.pytorch", "pytorch_lightning", "torchdata.stateful_dataloader") as server:
        yield server


@pytest.mark.subset("fsdp2", "workers persistent")
@pytest.mark.parametrize(
    "features",
    [
        *("old-package", "gan", "swa", "fsdp1", "fsdp2", "workers", "workers persistent"),
        *("sampler", "sampler workers", "stream", "stateful", "edits", "reload", "combined"),
    ],
)
def test_faults_change_nothing(features, job, server):
    world = World(job, server, "lightning", features)
    assert world.result("observed", faults=FAULTS, OBSERVE="run") == world.result("plain")
    assert "cannot be restored" not in world.output and "another order" not in world.output
    assert "script has changed" not in world.output


@pytest.mark.subset("")
@pytest.mark.parametrize("features", ["", "fsdp2"])
def test_another_number_of_ranks_continues_and_a_finished_job_can_be_extended(features, job, server):
    world = World(job, server, "lightning", features)
    assert world.attempt("job", OBSERVE="run", FAULTS="SIGTERM:15") == [143, 143]
    result = world.result("job", 1, OBSERVE="run")
    assert (result[0]["steps"], result[0]["epochs"][0]) == (6 + 2 + 7 + 11, 3)
    assert world.result("job", 1, OBSERVE="run") == result
    assert world.result("job", 1, OBSERVE="run", EPOCHS=4)[0]["steps"] == result[0]["steps"] + 11


@pytest.mark.release
def test_a_resume_names_a_replaced_optimizer_and_submodule(job, server):
    world = World(job, server, "lightning", "replaces")
    assert world.attempt("job", OBSERVE="run", FAULTS="SIGTERM:15") == [143, 143]
    world.result("job", OBSERVE="run")
    assert "cannot be restored: module.network.middle.1, trainer.optimizers.0." in world.output


@pytest.mark.release
@pytest.mark.parametrize("features", ["layers", "layers flat", "layers recomputed"])
def test_the_fsdp_strategy_resumes_exactly(features, job, server):
    world = World(job, server, "lightning", f"fsdp1 {features}")
    result = world.result("observed", faults="SIGTERM:4,SIGKILL:17", OBSERVE="run")
    assert result == world.result("plain") and result[0]["sharded"] == "fsdp1"
    assert "cannot be restored" not in world.output and "has changed" not in world.output
