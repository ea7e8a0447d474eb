"""An observed Transformers script ends bit for bit as it does without ProcGuard."""

from __future__ import annotations

import pytest

from tests.adapters.torch.one_world.worlds import World, serving

pytest.importorskip("transformers")
pytestmark = pytest.mark.integration
FAULTS = "SIGTERM:1,SIGTERM:6,SIGKILL:9,SIGTERM:11"
"""An epoch has six steps. The stops come after step 1, at an epoch's end and before its short step."""


@pytest.fixture(scope="module")
def server():
    with serving("transformers.trainer") as server:
        yield server


@pytest.mark.subset("stream", "best native")
@pytest.mark.parametrize(
    "features",
    [
        *("edits", "edits workers", "edits workers persistent", "stream", "stream workers"),
        *("best", "best native", "twice", "epochs"),
    ],
)
def test_faults_change_nothing(features, job, server):
    world = World(job, server, "transformers", features)
    assert world.result("observed", faults=FAULTS, OBSERVE="run") == world.result("plain")
    assert "cannot be restored" not in world.output and "another order" not in world.output
    assert "script has changed" not in world.output


@pytest.mark.release
@pytest.mark.parametrize("ranks", [1, 3])
def test_other_numbers_of_ranks_resume_exactly(ranks, job, server):
    world = World(job, server, "transformers", "")
    assert world.result("observed", ranks, "SIGTERM:1,SIGTERM:7", OBSERVE="run") == world.result(
        "plain", ranks
    )


def test_a_resume_loads_one_trained_batch_and_names_what_it_cannot_restore(job, server):
    world = World(job, server, "transformers", "unrestorable")
    assert world.attempt("job", OBSERVE="run", FAULTS="SIGTERM:4", EPOCHS=1) == [143, 143]
    before = job.lines("job/loaded-0")
    result = world.result("job", OBSERVE="run", EPOCHS=1)
    reloaded = [each for each in job.lines("job/loaded-0")[len(before) :] if each in before[: 4 * 2 * 2]]
    assert reloaded == before[:2], "only the batch with which the resume compares the data"
    assert "cannot be restored: MovingAverage.file." in world.output
    assert world.result("job", OBSERVE="run", EPOCHS=1) == result, "a finished job trains no further"
    extended = world.result("job", OBSERVE="run", EPOCHS=2)[0]
    assert (extended["steps"], extended["average"][2]) == (12, [0, 6])


@pytest.mark.subset("2-1-33")
@pytest.mark.parametrize(("before", "after", "steps"), [(2, 1, 33), (1, 2, 18)])
def test_another_number_of_ranks_continues_at_the_same_share_of_training(before, after, steps, job, server):
    world = World(job, server, "transformers", "")
    assert world.attempt("job", before, OBSERVE="run", FAULTS="SIGTERM:8") == [143] * before
    result = world.result("job", after, OBSERVE="run")[0]
    assert abs(result["steps"] - steps) <= 1 and len(result["average"][2]) == 3
    assert "before the resume, and now has" in world.output and "script has changed" not in world.output


@pytest.mark.release
def test_fewer_ranks_with_more_accumulation_keep_the_number_of_steps(job, server):
    world = World(job, server, "transformers", "")
    assert world.attempt("job", OBSERVE="run", FAULTS="SIGTERM:8") == [143, 143]
    result = world.result("job", 1, OBSERVE="run", ACCUMULATION=4)[0]
    assert (result["steps"], result["average"][1:]) == (18, [18, [0, 6, 12]])


@pytest.mark.subset("fsdp2 best")
@pytest.mark.parametrize("features", ["fsdp1", "fsdp1 flat", "fsdp2", "fsdp2 best"])
def test_the_fsdp_options_resume_exactly(features, job, server):
    pytest.importorskip("accelerate", "1.6", reason="the Trainer passes fsdp_version, which it lacks")
    if "fsdp2" in features:
        pytest.importorskip("torch", "2.7", reason="FSDP2 needs a GPU in this release")
    world = World(job, server, "transformers", features)
    result = world.result("observed", faults="SIGTERM:4,SIGKILL:10", OBSERVE="run")
    assert result == world.result("plain") and result[0]["sharded"] == features[:5]
    assert "cannot be restored" not in world.output and "has changed" not in world.output
