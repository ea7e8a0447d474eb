"""Transformers 4, whose loop is a single function, also ends bit for bit as it does without ProcGuard."""

from __future__ import annotations

import pytest

from tests.adapters.torch.one_world.worlds import World, serving, with_transformers_4

pytest.importorskip("transformers")
pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server():
    with serving("transformers.trainer", variables=with_transformers_4()) as server:
        yield server


@pytest.mark.release
@pytest.mark.parametrize("features", ["edits", "epochs", "stream workers", "best native", "twice", "fsdp1"])
def test_faults_change_nothing(features, job, server):
    world = World(job, server, "transformers", features)
    result = world.result("observed", faults="SIGTERM:3,SIGTERM:6,SIGKILL:10", OBSERVE="run")
    assert result == world.result("plain") and result[0]["version"].startswith("4.")
    assert "cannot be restored" not in world.output and "script has changed" not in world.output


@pytest.mark.release
def test_a_finished_job_stays_as_it_is_and_can_be_extended_with_other_ranks(job, server):
    world = World(job, server, "transformers", "")
    result = world.result("job", OBSERVE="run", EPOCHS=1)
    assert world.result("job", OBSERVE="run", EPOCHS=1) == result
    assert world.attempt("job", OBSERVE="run", EPOCHS=2, FAULTS="SIGTERM:8") == [143, 143]
    result = world.result("job", 1, OBSERVE="run", EPOCHS=2)[0]
    assert (result["steps"], result["average"][2]) == (22, [0, 6])
