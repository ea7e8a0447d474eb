"""``torch.compile`` splits a wrapped model's graph, so that communication overlaps with the backward pass."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from procguard.adapters.torch import DistributedDataParallel  # noqa: E402

pytestmark = pytest.mark.slow

LAYERS, WIDTH = 3, 512
"""Each layer fills a bucket of 1 MiB."""


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))

    def forward(self, inputs):
        return self.layers(inputs).square().mean()


@pytest.mark.parametrize("target", ["wrapper", "module", "in place", "framework", "function"])
def test_each_bucket_gets_a_graph_and_a_failed_step_compiles_nothing(replica_set, target):
    def backend(graph, example_inputs):
        graphs.append(graph)
        return graph

    def step(rank, replica):
        if fails and rank == 0:
            replica.report_error(RuntimeError("injected"))
        nets[rank].zero_grad()
        losses[rank].backward()
        return replica.should_commit()

    torch.compiler.reset()
    nets, graphs, inputs = [Net(), Net()], [], torch.randn(2, WIDTH)
    options = {"backend": backend, "fullgraph": True}
    module = torch.compile(nets[0], **options) if target == "module" else nets[0]
    compiled = wrapper = DistributedDataParallel(replica_set.replicas[0], module, 1)
    peer = DistributedDataParallel(replica_set.replicas[1], nets[1], 1)
    if target == "in place":
        wrapper.compile(**options)
    elif target == "framework":
        compiled = wrapper.splitting_graphs()(torch.compile(module, **options))
    elif target != "module":
        compiled = torch.compile(wrapper if target == "wrapper" else lambda x: 1 * wrapper(x), **options)
    for fails in (False, True, False):
        replica_set.gather()
        for replica in replica_set.replicas:
            replica.start_quorum()
        losses = [compiled(inputs[0]), peer(inputs[1])]
        assert replica_set.run_on_all(step) == [not fails] * 2
        assert len(graphs) == (1 if target == "function" else LAYERS)
    (reference := Net())(inputs).backward()
    torch.testing.assert_close(*([each.grad for each in net.parameters()] for net in (nets[0], reference)))
