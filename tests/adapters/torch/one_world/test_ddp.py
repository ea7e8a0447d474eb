"""The state of DDP and of its companions survives stops on three ranks, with both front ends."""

from __future__ import annotations

import pytest

pytest.importorskip("lightning")

from tests.adapters.torch.one_world.worlds import World, serving

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server():
    with serving("lightning.pytorch", "torch.distributed.optim") as server:
        yield server


@pytest.mark.subset
@pytest.mark.parametrize("feature", ["static_graph", "powersgd", "zero", "pruned", "local_sgd"])
@pytest.mark.parametrize("front_end", ["checkpointer", "lightning"])
def test_stops_change_nothing(front_end, feature, job, server):
    """The first stop comes before a static graph has sorted its buckets."""
    world = World(job, server, "ddp", f"{front_end} {feature}")
    assert world.result("stopped", 3, "SIGTERM:1,SIGTERM:5", OBSERVE="run") == world.result("plain", 3)
    assert "cannot" not in world.output
