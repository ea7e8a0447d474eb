"""The state of DDP and of its companions survives stops on three ranks, with both front ends."""

from __future__ import annotations

import pytest

pytest.importorskip("lightning")

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from procguard import Checkpointer
from tests.adapters.torch.one_world.worlds import World, serving

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server():
    with serving("lightning.pytorch", "torch.distributed.optim") as server:
        yield server


@pytest.mark.subset("checkpointer-zero", "lightning-powersgd")
@pytest.mark.parametrize("feature", ["static_graph", "powersgd", "zero", "pruned", "local_sgd"])
@pytest.mark.parametrize("front_end", ["checkpointer", "lightning"])
def test_stops_change_nothing(front_end, feature, job, server):
    """The first stop comes before a static graph has sorted its buckets."""
    world = World(job, server, "ddp", f"{front_end} {feature}")
    assert world.result("stopped", 3, "SIGTERM:1,SIGTERM:5", OBSERVE="run") == world.result("plain", 3)
    assert "cannot" not in world.output


@pytest.mark.parametrize("static_graph", [False, True])
def test_a_job_resumes_after_an_edit_has_tied_two_weights(tmp_path, request, static_graph):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    request.addfinalizer(dist.destroy_process_group)
    for first_step, is_tied in ((0, False), (3, True)):
        layers = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3)))
        layers[:2].requires_grad_(False)
        if is_tied:
            layers[1].weight = layers[0].weight
        model = nn.parallel.DistributedDataParallel(layers, static_graph=static_graph)
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
        optimizer = torch.optim.SGD(layers[2].parameters())
        with Checkpointer(tmp_path, model, optimizer) as saver:
            assert saver.step == first_step
            for _ in range(3):
                model(torch.ones(1, 2)).sum().backward()
                optimizer.step()
                saver.end_step()
