"""Training loops that use the Manager and its DDP and optimizer wrappers directly, in the test process.

A step commits if the replicas apply its update, and is discarded otherwise. A replica heals by loading the
training state of a peer.
"""

from __future__ import annotations

import threading
from contextlib import closing
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from torch.utils.checkpoint import checkpoint  # noqa: E402

from procguard.adapters.collective.group import RingProcessGroup  # noqa: E402
from procguard.adapters.torch import DistributedDataParallel, ElasticLoader, Optimizer, ProcessGroupGloo  # noqa: E402
from procguard.client.healing.transport import HTTPTransport  # noqa: E402
from procguard.errors import CollectiveMismatch, UsageError  # noqa: E402
from tests.adapters.torch.reference import Net, loss_of  # noqa: E402
from tests.replicas import LONG, RULES, ReplicaSet  # noqa: E402

pytestmark = pytest.mark.slow

BACKENDS = pytest.mark.parametrize(
    ("group", "make_ones"), [(ProcessGroupGloo, torch.ones), (RingProcessGroup, np.ones)]
)


def replicas(count=2, group=ProcessGroupGloo, **rules):
    """Return a context manager for ``count`` replicas that run in this process."""
    groups = [group(LONG) for _ in range(count)]
    return closing(ReplicaSet(groups, partial(HTTPTransport, LONG), RULES._replace(**rules)))


def wrap(replica, net):
    sgd = torch.optim.SGD(net.parameters(), lr=0.03, momentum=0.9)
    replica.register_state_dict_fn("net", net.load_state_dict, net.state_dict)
    replica.register_state_dict_fn("sgd", sgd.load_state_dict, sgd.state_dict)
    return DistributedDataParallel(replica, net), Optimizer(replica, sgd)


def alone(steps, rate=lambda step: 0.03):
    """Return the state dict after plain PyTorch training. ``steps`` lists the samples of each step."""
    net = Net()
    sgd = torch.optim.SGD(net.parameters(), momentum=0.9)
    for step, samples in enumerate(steps):
        sgd.zero_grad()
        loss_of(net, samples).backward()
        sgd.param_groups[0]["lr"] = rate(step)
        sgd.step()
    return net.state_dict()


@BACKENDS
@pytest.mark.parametrize(("count", "extra_size"), [(2, 4), (2, 100_000), (4, 4), (4, 100_000)])
def test_an_allreduce_between_replicas_at_different_steps_fails_and_discards_the_step(
    group, make_ones, count, extra_size
):
    """Half of the replicas are one step ahead. Tensors stay unchanged, and the error names both steps."""

    def loop(rank, replica):
        replica.start_quorum()
        replica.allreduce(make_ones(4)).wait()
        world.together.wait()
        if rank >= count // 2:
            assert replica.should_commit()
            replica.start_quorum()
        values = make_ones(4 if rank >= count // 2 else extra_size)
        replica.allreduce(values, "sum").wait()
        assert not replica.should_commit() and values.max() == 1
        return replica.errored()

    with replicas(count, group) as world:
        world.gather(steps=2)
        errors = [str(error) for error in world.run_on_all(loop) if isinstance(error, CollectiveMismatch)]
    assert "training step 0" in errors[0] and "training step 1" in errors[0]


@BACKENDS
def test_mismatched_allreduce_sizes_discard_two_steps_and_raise_a_usage_error_in_the_third(group, make_ones):
    def step(rank, replica):
        replica.start_quorum()
        replica.allreduce(make_ones(1 + rank)).wait()
        return replica.should_commit()

    with replicas(group=group) as world:
        for _ in range(2):
            world.gather()
            assert world.run_on_all(step) == [False, False]
        world.gather()
        with pytest.raises(UsageError, match="different collectives"):
            world.run_on_all(step)


@BACKENDS
def test_allreduce_succeeds_and_commits_if_one_replica_has_the_step_number_check_disabled(group, make_ones):
    def step(rank, replica):
        replica.start_quorum()
        replica.allreduce(values := make_ones(1), "sum").wait()
        return replica.should_commit(), values.tolist()

    with replicas(group=group) as world:
        world.groups[1].checks_steps = False
        world.gather()
        assert world.run_on_all(step) == [(True, [2.0])] * 2


@pytest.mark.parametrize("layers", [([0, 1], [1]), ([0, 0, 1], [0, 1])], ids=["dropped", "shared"])
def test_reentrant_activation_checkpointing_averages_gradients_correctly_with_one_allreduce(layers):
    """The two replicas run different layers: one replica skips a layer or runs it twice."""

    def loss(net, rank):
        x = torch.full((1, 7), rank + 1.0, requires_grad=True)
        for layer in layers[rank]:
            x = checkpoint(partial(checkpoint, net.blocks[layer], use_reentrant=True), x, use_reentrant=True)
        return x.sum()

    def step(rank, replica):
        wrapped[rank][1].zero_grad()
        loss(nets[rank], rank).backward()
        return len(replica._round.pending), replica.should_commit()

    nets, expected = [Net(), Net()], Net()
    ((loss(expected, 0) + loss(expected, 1)) / 2).backward()
    with replicas() as world:
        wrapped = [*map(wrap, world.replicas, nets)]
        for _ in range(2):  # if a layer runs twice, the first step is discarded
            world.gather()
            outcome = world.run_on_all(step)
    assert outcome == [(1, True)] * 2
    for net in nets:
        torch.testing.assert_close(*[[p.grad for p in each.blocks.parameters()] for each in (net, expected)])


@pytest.mark.parametrize("when", ["before forward", "after backward"])
def test_setting_the_learning_rate_from_the_step_number_gives_single_process_weights_after_a_heal(when):
    """A second replica joins at step 2. The final weights equal those of plain PyTorch training."""

    def rate(step):
        return 0.01 * (step + 1)  # at step 2, this equals the optimizer's initial learning rate

    def step(rank, replica):
        model, optimizer = wrapped[rank]
        optimizer.zero_grad()
        if when == "before forward":
            optimizer.param_groups[0]["lr"] = rate(replica.current_step())
        loss_of(model, [rank]).backward()
        if when == "after backward":
            optimizer.param_groups[0]["lr"] = rate(replica.current_step())
        if optimizer.step() and rank == 0:
            steps.append(list(range(replica.num_participants())))

    nets, steps = [Net(0), Net(1)], []
    with replicas() as world:
        wrapped = [*map(wrap, world.replicas, nets)]
        for _ in range(2):
            world.gather(0)
            step(0, world.replicas[0])
        for _ in range(3):
            world.gather()
            world.run_on_all(step)
    assert len(steps) == 5 and steps[-1] == [0, 1]
    for net in nets:
        torch.testing.assert_close(net.state_dict(), alone(steps, rate))


def test_healing_copies_the_state_from_before_the_step_except_for_replica_local_keys():
    """The peer's state is read before the peer starts to compute the step.

    The healing replica keeps its own values for the keys listed in the ``may_differ`` option.
    """
    computing = [threading.Event(), threading.Event()]

    def read(rank):
        assert not computing[rank].is_set()
        return world.states[rank]

    with replicas(init_sync=True, may_differ=("data.rng",)) as world:
        for rank, replica in enumerate(world.replicas):
            world.states[rank].update(data={"rng": [rank], "size": rank})
            replica.set_state_dict_fns(world.states[rank].update, partial(read, rank))
            replica.start_quorum()
            computing[rank].set()
            world.memberships[rank].wait_until_asked(1)
        world.gather()
        world.run_on_all(lambda rank, replica: replica.allreduce(torch.ones(1)).wait())
        for event in computing:
            event.clear()
        assert all(replica.should_commit() for replica in world.replicas)
    assert world.states[1] == {"data": {"rng": [1], "size": 0}}


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("with_loader", [False, True])
def test_a_loop_that_calls_zero_grad_after_step_gives_the_same_weights_as_plain_pytorch(
    compiled, with_loader
):
    net, batches = Net(), torch.utils.data.DataLoader(range(6), 2)
    with replicas(1) as world:
        model, optimizer = wrap(world.replicas[0], net)
        run = torch.compile(model, backend="aot_eager", fullgraph=True) if compiled else model
        world.gather(steps=4)
        for batch in ElasticLoader(world.replicas[0], batches) if with_loader else batches:
            loss_of(run, batch).backward()
            assert optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(net.state_dict(), alone(batches))


def test_a_step_is_discarded_if_a_replica_computed_its_gradients_before_healing():
    def step(rank, replica):
        model, optimizer = wrap(replica, nets[rank])
        loss_of(model, [rank]).backward()
        return optimizer.step()

    nets = [Net(0), Net(1)]
    with replicas(init_sync=True, use_async_quorum=False) as world:
        world.gather()
        assert world.run_on_all(step) == [False, False]


@pytest.mark.parametrize("has_committed", [False, True])
@pytest.mark.parametrize("through", ["wrapper", "module", "functional"])
def test_a_heal_waits_for_backward_if_the_forward_pass_precedes_zero_grad(through, has_committed):
    """A step that heals after backward is discarded. After one step, the wrapper heals before forward."""

    def loss(model, net, rank):
        inputs = torch.full((1, 7), rank + 1.0, requires_grad=True)
        if through == "functional":
            return (inputs @ net.head.weight.T).square().sum()
        return loss_of(model if through == "wrapper" else net, [rank])

    def step(rank, replica):
        model, optimizer = wrapped[rank]
        value = loss(model, nets[rank], rank)
        optimizer.zero_grad()
        assert replica.is_in_step() == (through == "wrapper" and number > 0)
        value.backward()
        return optimizer.step()

    nets, expected = [Net(0), Net(0 if has_committed else 1)], Net(0)
    with replicas(init_sync=not has_committed, use_async_quorum=False) as world:
        wrapped, outcomes = [*map(wrap, world.replicas, nets)], []
        for number in range(3):
            if number == 1 and has_committed:
                world.replicas[1].distrust_state()
            world.gather()
            outcomes.append(world.run_on_all(step))
    commits = [has_committed, not has_committed or through == "wrapper", True]
    assert outcomes == [[each] * 2 for each in commits]
    sgd = torch.optim.SGD(expected.parameters(), lr=0.03, momentum=0.9)
    for _ in range(sum(commits)):
        sgd.zero_grad()
        (sum(loss(expected, expected, rank) for rank in range(2)) / 2).backward()
        sgd.step()
    for net in nets:
        torch.testing.assert_close(net.state_dict(), expected.state_dict())


def test_summing_losses_between_steps_does_not_keep_zero_grad_from_starting_the_step():
    total = 0
    with replicas(1, use_async_quorum=False) as world:
        model, optimizer = wrap(world.replicas[0], Net())
        world.gather(steps=3)
        for _ in range(3):
            optimizer.zero_grad()
            assert world.replicas[0].is_in_step()
            (loss := loss_of(model, [0])).backward()
            assert optimizer.step()
            total += loss
