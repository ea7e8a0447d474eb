"""``Checkpointer(loader=...)`` on three ranks whose shards have different sizes."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.one_world.worlds import World, serving

pytestmark = pytest.mark.slow
STEPS = {
    "join": 21,
    "join_with_a_limit": 18,
    "join_with_accumulation": 15,
    "join_with_a_shard_that_becomes_empty": 13,
    "join_with_an_empty_shard": 21,
    "stop_with_the_shortest": 12,
    "pad_to_the_longest": 21,
    "cycle": 20,
    "cycle_slowly": 20,
}


@pytest.fixture(scope="module")
def server():
    with serving() as server:
        yield server


@pytest.mark.subset("join-map", "cycle-stream")
@pytest.mark.parametrize(
    ("way", "data"),
    [(way, data) for way in STEPS for data in ("map", "stream") if data == "stream" or "empty" not in way],
)
def test_the_result_is_that_of_plain_pytorch_with_and_without_faults(job, server, way, data):
    world = World(job, server, "uneven", f"{way} {data}")
    expected = world.result("plain", 3)
    assert world.result("healthy", 3, CHECKPOINTS="run") == expected
    assert max((job.directory / "healthy/run").glob("step-*")).stem == f"step-{STEPS[way]:09}"
    assert world.result("stopped", 3, "SIGTERM:4,SIGTERM:8,SIGKILL:12", CHECKPOINTS="run") == expected
    assert "differs" not in world.output and "another order" not in world.output
