"""ProcGuard's fault-tolerant ``DistributedDataParallel`` wrapper: gradient averaging and gradient buckets.

A replica is one data-parallel copy of the model. Tests use either a fixture with two in-process replicas or a
fake Manager (the object that runs allreduce). A step either commits (its optimizer update is applied) or is
discarded. A replica that is behind heals: it loads the training state of an up-to-date peer. It heals during
a step by default, and before the step with a synchronous quorum (``use_async_quorum=False``).
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from functools import partial
from typing import Any

import pytest

from procguard.client.healing.transport import HTTPTransport
from procguard.client.step.replica import Replica
from procguard.errors import QuorumTimeout, UsageError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from procguard.adapters.torch import DistributedDataParallel, Optimizer, ProcessGroupGloo  # noqa: E402
from procguard.adapters.torch.replicas.trainers.checkpoint_directory import resume  # noqa: E402
from tests.replicas import LONG, RULES, ReplicaSet  # noqa: E402


def make_model() -> Any:
    torch.manual_seed(7)
    return torch.nn.Sequential(*[torch.nn.Linear(4, 4) for _ in range(3)])


def images(rank: int) -> Any:
    return torch.full((2, 4), float(rank + 1))


def expected_gradients() -> list[Any]:
    """Return the gradients of both replicas' images as one batch, which the average must equal."""
    model = make_model()
    model(torch.cat([images(0), images(1)])).square().mean().backward()
    return [parameter.grad for parameter in model.parameters()]


def assert_gradients(model: Any, wanted: list[Any]) -> None:
    for parameter, gradient in zip(model.parameters(), wanted, strict=True):
        torch.testing.assert_close(parameter.grad, gradient)


# --- averages ---


@pytest.mark.parametrize("bucket_cap_mb", [25, 1e-5])
def test_gradients_are_averaged_across_replicas_with_one_bucket_or_many(
    replica_set: ReplicaSet, bucket_cap_mb: float
) -> None:
    models = [make_model() for _ in replica_set.replicas]

    def step(rank: int, replica: Replica) -> None:
        parallel = DistributedDataParallel(replica, models[rank], bucket_cap_mb)
        replica.start_quorum()
        parallel(images(rank)).square().mean().backward()
        assert replica.should_commit()

    replica_set.gather()
    replica_set.run_on_all(step)
    for model in models:
        assert_gradients(model, expected_gradients())


def train(replica_set: ReplicaSet, loop: Callable[[Any, Optimizer, Any], None], steps: int = 3) -> list[Any]:
    """Train two replicas, each step written as ``loop(parallel, optimizer, images)``; return their models."""
    models = [make_model() for _ in replica_set.replicas]
    parallels = [
        DistributedDataParallel(replica, model)
        for replica, model in zip(replica_set.replicas, models, strict=True)
    ]
    optimizers = [
        Optimizer(replica, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
        for replica, model in zip(replica_set.replicas, models, strict=True)
    ]
    for _ in range(steps):
        replica_set.gather()
        replica_set.run_on_all(lambda rank, replica: loop(parallels[rank], optimizers[rank], images(rank)))
    assert [replica.current_step() for replica in replica_set.replicas] == [steps] * 2
    return models


def train_alone(loop: Callable[[Any, Any, Any], None], steps: int = 3) -> Any:
    """Train the reference: a single model that sees the images of both replicas."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(steps):
        loop(model, optimizer, torch.cat([images(0), images(1)]))
    return model


def plain_loop(model: Any, optimizer: Any, batch: Any) -> None:
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()


def keeping_gradients(model: Any, optimizer: Any, batch: Any) -> None:
    optimizer.zero_grad(set_to_none=False)
    model(batch).square().mean().backward()
    optimizer.step()


def clipping(model: Any, optimizer: Any, batch: Any) -> None:
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    optimizer.step()


def in_two_passes(model: Any, optimizer: Any, batch: Any) -> None:
    """Run two backward passes, so the second accumulates onto gradients that are already averaged."""
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    model(2 * batch).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("loop", [plain_loop, keeping_gradients, clipping, in_two_passes])
def test_common_training_loops_on_two_replicas_give_the_same_weights_as_one_process(
    replica_set: ReplicaSet, loop: Callable[[Any, Any, Any], None]
) -> None:
    wanted = train_alone(loop)
    for model in train(replica_set, loop):
        torch.testing.assert_close(model.state_dict(), wanted.state_dict())


def test_a_replica_can_skip_its_last_micro_batch_by_calling_reduce_gradients(replica_set: ReplicaSet) -> None:
    """The gradients that it accumulated under ``no_sync()`` are still averaged with those of its peer."""

    def loop(model: Any, optimizer: Any, batch: Any) -> None:
        optimizer.zero_grad()
        with model.no_sync():
            model(batch).square().mean().backward()
        if batch[0, 0] == images(0)[0, 0]:
            model(batch).square().mean().backward()
        else:
            model.reduce_gradients()
        optimizer.step()

    one, other = train(replica_set, loop)
    torch.testing.assert_close(one.state_dict(), other.state_dict())
    alone = make_model()
    sgd = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    for _ in range(3):
        sgd.zero_grad()
        (alone(images(0)).square().mean() + alone(images(1)).square().mean() / 2).backward()
        sgd.step()
    torch.testing.assert_close(one.state_dict(), alone.state_dict())


def test_optimizer_step_raises_if_the_only_backward_pass_ran_under_no_sync(replica_set: ReplicaSet) -> None:
    """The replica that did so gets a ``UsageError``, and its peer discards the step instead of hanging."""

    def step(rank: int, replica: Replica) -> Any:
        model = make_model()
        parallel, optimizer = DistributedDataParallel(replica, model), torch.optim.SGD(model.parameters())
        optimizer = Optimizer(replica, optimizer)
        optimizer.zero_grad()
        with parallel.no_sync() if rank else nullcontext():
            parallel(images(rank)).sum().backward()
        try:
            return optimizer.step()
        except UsageError as error:
            return str(error)

    replica_set.gather()
    committed, error = replica_set.run_on_all(step)
    assert committed is False
    assert "call reduce_gradients()" in error


def test_batch_norm_statistics_are_averaged_across_replicas(replica_set: ReplicaSet) -> None:
    models = [
        torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.BatchNorm1d(4)) for _ in replica_set.replicas
    ]
    parallels = [DistributedDataParallel(*both) for both in zip(replica_set.replicas, models, strict=True)]
    for model in models:
        model[1].eval()  # a BatchNorm layer in eval mode must keep its running statistics
        model[1].running_mean.fill_(0.1)

    def step(rank: int, replica: Replica) -> None:
        optimizer = Optimizer(replica, torch.optim.SGD(models[rank].parameters(), lr=0.0))
        optimizer.zero_grad()
        parallels[rank](images(rank)).sum().backward()
        assert optimizer.step()

    replica_set.gather()
    replica_set.run_on_all(step)
    for model in models:
        torch.testing.assert_close(model[0].running_mean, torch.full((4,), 0.15))  # mean of 0.1 and 0.2
        assert torch.equal(model[1].running_mean, torch.full((4,), 0.1))


def test_batch_norm_statistics_are_averaged_for_two_wrapped_models_that_share_an_optimizer(
    replica_set: ReplicaSet,
) -> None:
    models = [[torch.nn.BatchNorm1d(4) for _ in range(2)] for _ in replica_set.replicas]

    def step(rank: int, replica: Replica) -> None:
        parallels = [DistributedDataParallel(replica, model) for model in models[rank]]
        parameters = [parameter for model in models[rank] for parameter in model.parameters()]
        optimizer = Optimizer(replica, torch.optim.SGD(parameters, lr=0.0))
        optimizer.zero_grad()
        sum(parallel(images(rank)).sum() for parallel in parallels).backward()
        assert optimizer.step()

    replica_set.gather()
    replica_set.run_on_all(step)
    for model in sum(models, []):  # noqa: RUF017  # only two lists
        torch.testing.assert_close(model.running_mean, torch.full((4,), 0.15))


@pytest.fixture
def sync_quorum_replica_set() -> Iterator[ReplicaSet]:
    """Yield replicas that heal before the step (``use_async_quorum=False``)."""
    replica_set = ReplicaSet(
        [ProcessGroupGloo(LONG) for _ in range(2)], rules=RULES._replace(use_async_quorum=False)
    )
    yield replica_set
    replica_set.close()


def test_a_replica_that_joins_late_trains_layers_that_its_peer_unfroze_before_it_joined() -> None:
    sync_quorum_options, transport = RULES._replace(use_async_quorum=False), partial(HTTPTransport, LONG)
    with closing(
        ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)], transport, sync_quorum_options)
    ) as replica_set:
        models, step = training_the_last_layers(replica_set)
        replica_set.gather(0)
        assert step(0, replica_set.replicas[0])
        models[0].requires_grad_(True)
        replica_set.gather(0)
        assert step(0, replica_set.replicas[0])
        before = models[0][0].weight.clone()
        for _ in range(2):
            replica_set.gather()
            assert replica_set.run_on_all(step) == [True, True]
    assert not torch.equal(models[0][0].weight, before)
    for one, other in zip(*(model.parameters() for model in models), strict=True):
        assert torch.equal(one, other)


def test_a_replica_that_heals_during_a_step_does_not_update_layers_that_its_peer_has_frozen() -> None:
    """The healing replica has computed gradients for those layers, so weight decay could change them."""
    with closing(
        ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)], partial(HTTPTransport, LONG))
    ) as replica_set:
        models, step = training_the_last_layers(replica_set, frozen=False)
        models[0][0].requires_grad_(False)
        for present in ((0,), (), ()):
            replica_set.gather(*present)
            if present:
                assert step(0, replica_set.replicas[0])
            else:
                assert replica_set.run_on_all(step) == [True, True]
    for one, other in zip(*(model.parameters() for model in models), strict=True):
        assert torch.equal(one, other)


def test_a_replica_that_heals_during_a_step_unfreezes_and_updates_layers_that_its_peer_trains() -> None:
    """The layers start out frozen only on the healing replica. Both replicas end with the same weights."""
    with closing(
        ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)], partial(HTTPTransport, LONG))
    ) as replica_set:
        models, step = training_the_last_layers(replica_set, frozen=False)
        replica_set.gather(0)
        assert step(0, replica_set.replicas[0])
        models[1][0].requires_grad_(False)
        for _ in range(2):
            replica_set.gather()
            assert replica_set.run_on_all(step) == [True, True]
    assert models[1][0].weight.requires_grad
    for one, other in zip(*(model.parameters() for model in models), strict=True):
        assert torch.equal(one, other)


def test_a_replica_can_join_after_its_peer_unfroze_and_refroze_a_layer() -> None:
    """Their gradient buckets still match, so the step commits and both end with the same weights."""
    sync_quorum_options, transport = RULES._replace(use_async_quorum=False), partial(HTTPTransport, LONG)
    with closing(
        ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)], transport, sync_quorum_options)
    ) as replica_set:
        models, step = training_the_last_layers(replica_set)
        for is_trained in (True, False):
            models[0][0].requires_grad_(is_trained)
            replica_set.gather(0)
            assert step(0, replica_set.replicas[0])
        replica_set.gather()
        assert replica_set.run_on_all(step) == [True, True]
    for one, other in zip(*(model.parameters() for model in models), strict=True):
        assert torch.equal(one, other)


def test_resuming_from_saved_state_restores_which_layers_are_trainable() -> None:
    """A replica that resumes at its peer's step does not heal, so its saved state must unfreeze the layer."""
    sync_quorum_options, transport = RULES._replace(use_async_quorum=False), partial(HTTPTransport, LONG)
    with closing(
        ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)], transport, sync_quorum_options)
    ) as replica_set:
        models, step = training_the_last_layers(replica_set)
        for model in models:
            model.requires_grad_(True)
        replica_set.gather()
        assert replica_set.run_on_all(step) == [True, True]
        models[1][0].requires_grad_(False)  # on restart, a callback would freeze the layer again
        resume(replica_set.replicas[1], replica_set.replicas[1].state_dict())
        replica_set.gather()
        assert replica_set.run_on_all(step) == [True, True]
    assert models[1][0].weight.requires_grad


def test_both_replicas_discard_the_step_if_healing_fails_and_their_frozen_layers_differ(
    sync_quorum_replica_set: ReplicaSet,
) -> None:
    models, step = training_the_last_layers(sync_quorum_replica_set)
    sync_quorum_replica_set.gather(0)
    assert step(0, sync_quorum_replica_set.replicas[0])
    models[0].requires_grad_(True)
    sync_quorum_replica_set.gather()
    assert sync_quorum_replica_set.run_on_all(step) == [False, False]


def training_the_last_layers(
    replica_set: ReplicaSet, *, frozen: bool = True
) -> tuple[list[Any], Callable[[int, Replica], bool]]:
    """Return one model per replica and a step function. ``frozen`` freezes the first layer initially."""
    models = [make_model() for _ in replica_set.replicas]
    wrapped = []
    for replica, model in zip(replica_set.replicas, models, strict=True):
        model[0].requires_grad_(not frozen)
        replica.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)
        wrapped.append((DistributedDataParallel(replica, model), Optimizer(replica, sgd)))

    def step(rank: int, replica: Replica) -> bool:
        parallel, optimizer = wrapped[rank]
        optimizer.zero_grad()
        parallel(images(rank)).square().mean().backward()
        return optimizer.step()

    return models, step


@pytest.mark.parametrize("unscale_and_clip", [False, True])
def test_grad_scaler_skips_the_update_on_overflow_but_the_step_counter_still_advances(
    sync_quorum_replica_set: ReplicaSet, unscale_and_clip: bool
) -> None:
    """The final weights and loss scale match single-process training."""
    scalers = [torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2) for _ in range(3)]
    overflows = [False, True, False, False]

    def loop_with(scaler: Any) -> Callable[[Any, Any, Any], None]:
        turns = iter(overflows)

        def loop(model: Any, optimizer: Any, batch: Any) -> None:
            optimizer.zero_grad()
            loss = model(batch).square().mean()
            scaler.scale(loss * (float("inf") if next(turns) else 1)).backward()
            if unscale_and_clip:
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()

        return loop

    loops = {}
    wanted = train_alone(loop_with(scalers[2]), len(overflows))

    def loop(model: Any, optimizer: Any, batch: Any) -> None:
        if id(optimizer) not in loops:
            loops[id(optimizer)] = loop_with(scalers[int(batch[0, 0].item()) - 1])
        loops[id(optimizer)](model, optimizer, batch)

    for model in train(sync_quorum_replica_set, loop, len(overflows)):
        torch.testing.assert_close(model.state_dict(), wanted.state_dict())
    assert {scaler.get_scale() for scaler in scalers} == {4.0}, "halved once, doubled once"


def test_grad_scaler_step_raises_a_usage_error_unless_use_async_quorum_is_false(
    replica_set: ReplicaSet,
) -> None:
    scaler, weight = torch.amp.GradScaler("cpu"), torch.nn.Parameter(torch.ones(1))
    optimizer = Optimizer(replica_set.replicas[0], torch.optim.SGD([weight]))
    scaler.scale(weight.sum()).backward()
    with pytest.raises(UsageError, match="use_async_quorum=False"):
        scaler.step(optimizer)


@pytest.mark.parametrize("compile_before_wrapping", [True, False])
def test_gradients_are_averaged_with_torch_compile_inside_or_outside_the_ddp_wrapper(
    replica_set: ReplicaSet, compile_before_wrapping: bool
) -> None:
    """The eager backend is sufficient, because only Dynamo's handling of the gradient hooks matters."""
    models = [make_model() for _ in replica_set.replicas]

    def compiled(rank: int, replica: Replica) -> Any:
        if compile_before_wrapping:
            return DistributedDataParallel(replica, torch.compile(models[rank], backend="eager"))
        return torch.compile(DistributedDataParallel(replica, models[rank]), backend="eager")

    parallels = [compiled(rank, replica) for rank, replica in enumerate(replica_set.replicas)]
    for _ in range(2):
        replica_set.gather()
        for replica in replica_set.replicas:
            replica.start_quorum()
        losses = [parallel(images(rank)).square().mean() for rank, parallel in enumerate(parallels)]

        def step(rank: int, replica: Replica, losses: list[Any] = losses) -> None:
            models[rank].zero_grad()
            losses[rank].backward()
            assert replica.should_commit()

        replica_set.run_on_all(step)
        for model in models:
            assert_gradients(model, expected_gradients())


def test_a_replica_with_different_parameter_shapes_raises_and_its_peer_discards_only_one_step(
    replica_set: ReplicaSet,
) -> None:
    """The mismatch must raise ``UsageError`` first, because Gloo aborts the process if sizes differ."""
    models = [torch.nn.Linear(4, 4 + rank) for rank in (0, 1)]
    parallels = [DistributedDataParallel(*both) for both in zip(replica_set.replicas, models, strict=True)]

    def step(rank: int, replica: Replica) -> Any:
        replica.start_quorum()
        try:
            parallels[rank](images(0)).sum().backward()
        except UsageError as error:
            return str(error)
        return replica.should_commit()

    replica_set.gather()
    committed, error = replica_set.run_on_all(step)
    assert not committed
    assert (
        "replica b trains 2 parameters of 25 elements" in error
        and "start all replicas with the same" in error
    )
    replica_set.gather(0)
    assert step(0, replica_set.replicas[0]) is True


# --- buckets ---


class RecordingManager:
    """A fake Manager that records the buffers passed to ``allreduce``, in order."""

    use_async_quorum = True

    def __init__(self) -> None:
        self.reduced: list[Any] = []
        self.lost: list[Callable[[], None]] = []
        self.errors: list[Exception] = []
        self.error: Exception | None = None

    def require_alike(self, description: str) -> Callable[[], None]:
        self.alike = [description]
        return self.alike.clear

    def register_state_dict_fn(self, *part: Any) -> None:
        pass

    def num_participants(self) -> int:
        if self.error is not None:
            raise self.error
        return 1

    def is_participating(self) -> bool:
        return True

    def allreduce(self, buffers: Any, op: Any = "avg", *, on_lost: Any = None) -> Any:
        if self.error is not None:
            raise self.error
        assert op == "sum"
        self.reduced.append(buffers)
        self.lost.append(on_lost)
        return self

    def synchronize(self) -> None:
        pass

    def give_up(self, error: Exception) -> None:
        self.errors.append(error)

    def report_error(self, error: Exception) -> None:
        self.errors.append(error)

    def steps_begun(self) -> int:
        return 1


def memory_of(parameter: Any) -> int:
    return int(parameter.grad.untyped_storage().data_ptr())


def test_bucket_reduction_overlaps_the_backward_pass() -> None:
    manager, model, seen = RecordingManager(), make_model(), []
    parallel = DistributedDataParallel(manager, model, bucket_cap_mb=1e-5)
    model[0].weight.register_hook(lambda gradient: seen.append(len(manager.reduced)))
    parallel(images(0)).sum().backward()
    assert 0 < seen[0] < len(manager.reduced) == 6


def test_gradients_are_views_into_one_bucket_buffer_that_is_reused_across_steps() -> None:
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    for _ in range(3):
        model.zero_grad()
        parallel(images(0)).sum().backward()
    assert {flat.data_ptr() for flat in manager.reduced} == {memory_of(p) for p in model.parameters()}


def test_gradients_move_to_a_new_buffer_when_an_allreduce_is_abandoned() -> None:
    """An allreduce that was abandoned while still running may write to its old buffer later.

    Such a write must not corrupt the gradients.
    """
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    parallel(images(0)).sum().backward()
    manager.lost[0]()
    manager.reduced[0].fill_(float("nan"))  # simulates a late write by the abandoned allreduce
    assert all(parameter.grad.abs().sum() == 0 for parameter in model.parameters())
    parallel(images(0)).sum().backward()
    manager.lost[0]()  # a repeated report that the first allreduce was abandoned must have no effect
    assert all(memory_of(parameter) == manager.reduced[1].data_ptr() for parameter in model.parameters())
    assert model[2].bias.grad.tolist() == [2.0] * 4


def test_an_unused_parameter_is_reduced_as_zeros_and_does_not_change_the_order_of_buckets() -> None:
    manager, model = (
        RecordingManager(),
        torch.nn.ModuleList([torch.nn.Linear(2, 2, bias=False) for _ in range(3)]),
    )
    parallel = DistributedDataParallel(manager, model, bucket_cap_mb=1e-5)
    parallel.forward = lambda x: model[0](model[1](x))
    for _ in range(2):  # the second iteration checks that stale values in the bucket are zeroed
        model.zero_grad()
        manager.reduced.clear()
        parallel(torch.ones(1, 2)).sum().backward()
        for flat, layer in zip(manager.reduced, reversed(model), strict=True):
            assert flat.data_ptr() == memory_of(layer.weight)
        assert manager.reduced[0].abs().sum() == 0 < manager.reduced[1].abs().sum()
        manager.reduced[0].fill_(5.0)


def test_weight_decay_does_not_change_a_layer_that_is_frozen_during_training() -> None:
    model = make_model()
    parallel = DistributedDataParallel(RecordingManager(), model)
    adamw = torch.optim.AdamW(model.parameters(), weight_decay=0.5)

    def step() -> list[Any]:
        adamw.zero_grad()
        parallel(images(0)).sum().backward()
        adamw.step()
        return [parameter.detach().clone() for parameter in model.parameters()]

    before = step()
    model[0].requires_grad_(False)
    stayed = [torch.equal(*both) for both in zip(before, step(), strict=True)]
    assert stayed == [True, True, False, False, False, False]


def test_backward_reports_a_quorum_timeout_to_the_manager_but_raises_a_usage_error() -> None:
    """A timeout while waiting for other replicas is passed to ``report_error``, and ``backward`` returns.

    A ``UsageError`` from the Manager propagates out of ``backward`` instead.
    """
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    manager.error = QuorumTimeout("no quorum formed")
    parallel(images(0)).sum().backward()
    assert manager.errors == [manager.error]
    manager.error = UsageError("allreduce needs a quorum")
    with pytest.raises(UsageError, match="needs a quorum"):
        parallel(images(0)).sum().backward()
    manager.error = None
    parallel(images(0)).sum().backward()  # the next backward pass works normally
    assert len(manager.reduced) == 1


def test_retrying_a_backward_pass_that_raised_reports_an_error_and_uses_new_bucket_buffers() -> None:
    """The allreduces that the interrupted pass started may still be using the old buffers."""
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model, bucket_cap_mb=1e-5)

    def fail(gradient: Any) -> None:
        raise MemoryError("user error")

    handle = model[0].weight.register_hook(fail)
    with pytest.raises(MemoryError):
        parallel(images(0)).sum().backward()
    handle.remove()
    in_flight = {flat.data_ptr() for flat in manager.reduced}
    held, manager.reduced = manager.reduced, []
    parallel(images(0)).sum().backward()
    assert "not finished" in str(manager.errors), "a retry would be paired with the peers' later buckets"
    assert held and in_flight.isdisjoint(flat.data_ptr() for flat in manager.reduced)


def test_no_sync_accumulates_gradients_locally() -> None:
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    with parallel.no_sync():
        parallel(images(0)).sum().backward()
    assert manager.reduced == []
    once = model[2].weight.grad.clone()
    parallel(images(0)).sum().backward()
    assert len(manager.reduced) == 1
    torch.testing.assert_close(model[2].weight.grad, 2 * once)


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.half().float(),
        lambda model: model.double(),
        lambda model: [setattr(p.grad, "data", p.grad.clone()) for p in model.parameters()],
        lambda model: [setattr(p, "grad", p.grad.clone()) for p in model.parameters()],
    ],
)
def test_gradients_become_bucket_views_again_after_a_dtype_cast_or_grad_reassignment(
    change: Callable[[Any], Any],
) -> None:
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    parallel(images(0)).sum().backward()
    change(model)
    model.zero_grad(set_to_none=False)
    parallel(images(0).to(model[0].weight.dtype)).sum().backward()
    assert {memory_of(parameter) for parameter in model.parameters()} == {manager.reduced[1].data_ptr()}
    assert model[2].bias.grad.tolist() == [2.0] * 4


def test_grad_tensors_that_the_user_still_references_are_not_overwritten_by_the_next_backward() -> None:
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)
    parallel(images(0)).sum().backward()
    kept = [parameter.grad for parameter in model.parameters()]
    before = [gradient.clone() for gradient in kept]
    model.zero_grad()
    parallel(5 * images(0)).sum().backward()
    torch.testing.assert_close(kept, before)
    del kept
    model.zero_grad()
    parallel(images(0)).sum().backward()
    assert manager.reduced[1].data_ptr() == manager.reduced[2].data_ptr(), "the released bucket is reused"


def test_activation_checkpointing_gives_correct_gradients() -> None:
    manager, model = RecordingManager(), make_model()
    parallel = DistributedDataParallel(manager, model)

    def loss_of_two_forward_passes(call: Callable[[Any], Any]) -> Any:
        return call(images(0)).sum() + 2 * call(images(1)).sum()

    loss_of_two_forward_passes(
        lambda x: torch.utils.checkpoint.checkpoint(parallel, x, use_reentrant=False)
    ).backward()
    got = [parameter.grad.clone() for parameter in model.parameters()]
    plain = make_model()
    loss_of_two_forward_passes(plain).backward()
    torch.testing.assert_close(got, [parameter.grad for parameter in plain.parameters()])
    assert manager.errors == []


def test_each_dtype_gets_its_own_bucket_and_channels_last_gradients_keep_their_strides() -> None:
    manager = RecordingManager()
    convolution = torch.nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    model = torch.nn.ModuleList([convolution, torch.nn.Linear(2, 2).double()])
    parallel = DistributedDataParallel(manager, model)
    parallel.forward = lambda: model[0](torch.ones(1, 3, 5, 5)).sum() + model[1](torch.ones(2).double()).sum()
    parallel().backward()
    assert [flat.dtype for flat in manager.reduced] == [torch.float64, torch.float32]
    assert convolution.weight.grad.stride() == convolution.weight.stride()


def test_unfreezing_a_layer_after_wrapping_raises_a_usage_error_unless_use_async_quorum_is_false() -> None:
    model = make_model()
    model[0].requires_grad_(False)
    parallel = DistributedDataParallel(RecordingManager(), model)
    model.requires_grad_(True)
    with pytest.raises(UsageError, match="use_async_quorum=False"):
        parallel(images(0)).sum().backward()


def test_layers_that_are_frozen_in_one_ddp_wrapper_can_be_trained_through_a_second_wrapper() -> None:
    """The layers' gradients are reduced only by the second wrapper."""
    encoder, manager = make_model(), RecordingManager()
    encoder.requires_grad_(False)
    whole = DistributedDataParallel(manager, torch.nn.Sequential(encoder, torch.nn.Linear(4, 4)))
    encoder.requires_grad_(True)
    alone = DistributedDataParallel(manager, encoder)
    for parallel, parameters in ((alone, 6), (whole, 2), (alone, 6)):
        parallel(images(0)).sum().backward()
        assert sum(len(bucket.parameters) for bucket in parallel._buckets) == parameters


def test_the_ddp_wrapper_does_not_keep_a_frozen_layer_alive_after_it_is_removed_from_the_model() -> None:
    model = make_model()
    model[0].requires_grad_(False)
    parallel, removed = DistributedDataParallel(RecordingManager(), model), weakref.ref(model[0].weight)
    model[0] = torch.nn.Identity()
    gc.collect()
    assert removed() is None
    assert parallel.requires_grad_flags() == bytes([0, 0, 1, 1, 1, 1])
    parallel(images(0)).sum().backward()


def test_sparse_gradients_are_rejected() -> None:
    embedding = torch.nn.Embedding(4, 2, sparse=True)
    sparse = DistributedDataParallel(RecordingManager(), embedding)
    with pytest.raises(UsageError, match="sparse=False"):
        sparse(torch.tensor([1])).sum().backward()


def test_a_layer_used_inside_and_after_a_reentrant_activation_checkpoint_gets_both_gradients() -> None:
    layer, x = torch.nn.Linear(2, 2), torch.ones(1, 2, requires_grad=True)
    parallel = DistributedDataParallel(RecordingManager(), layer)
    parallel.forward = lambda x: layer(torch.utils.checkpoint.checkpoint(layer, x, use_reentrant=True))
    parallel(x).sum().backward()
    wanted = torch.nn.Linear(2, 2)
    wanted.load_state_dict(layer.state_dict())
    wanted(wanted(x)).sum().backward()
    torch.testing.assert_close(layer.weight.grad, wanted.weight.grad)


def test_a_layer_shared_by_two_reentrant_activation_checkpoints_discards_only_the_first_step(replica_set):
    """The layer gets two gradients in one backward pass, so the first step is discarded.

    The replica records no error for that step. The second step commits, because the wrapper switches to
    averaging gradients after the backward pass.
    """
    layer, replica = torch.nn.Linear(2, 2), replica_set.replicas[0]
    wrapper, outcomes = DistributedDataParallel(replica, layer), []
    for _ in range(2):
        replica_set.gather(0)
        replica.start_quorum()
        values = torch.ones(1, 2, requires_grad=True)
        for _ in range(2):
            values = torch.utils.checkpoint.checkpoint(wrapper, values, use_reentrant=True)
        values.sum().backward()
        outcomes.append((replica.should_commit(), replica._recorder.local_error))
    assert outcomes == [(False, ""), (True, "")]


def test_deleting_the_ddp_wrapper_frees_it_immediately_without_the_cyclic_garbage_collector() -> None:
    model = make_model()
    parallel = DistributedDataParallel(RecordingManager(), model)
    parallel(images(0)).sum().backward()
    reference, alike = weakref.ref(parallel), parallel._manager.alike
    gc.disable()  # only reference counting may free the wrapper, because a collection can come too late
    try:
        del parallel
        assert reference() is None
        assert alike == [], "the description is withdrawn, so that another model can be wrapped"
    finally:
        gc.enable()
    model(images(0)).sum().backward()  # the model still works without the wrapper


def test_the_model_does_not_keep_the_manager_alive_after_the_ddp_wrapper_is_deleted() -> None:
    manager, model = RecordingManager(), make_model()
    parallel, reference = DistributedDataParallel(manager, model), weakref.ref(manager)
    parallel(images(0)).sum().backward()
    del manager, parallel
    gc.collect()
    assert reference() is None


def test_wrapping_rejects_a_parameterless_module_a_zero_bucket_size_and_an_already_wrapped_module() -> None:
    with pytest.raises(UsageError, match="ReLU has no parameter"):
        DistributedDataParallel(RecordingManager(), torch.nn.ReLU())
    with pytest.raises(UsageError, match="bucket_cap_mb is 0"):
        DistributedDataParallel(RecordingManager(), make_model(), 0)
    encoder = make_model()
    first = DistributedDataParallel(RecordingManager(), encoder)
    with pytest.raises(UsageError, match="averaged twice"):
        DistributedDataParallel(RecordingManager(), torch.nn.Sequential(encoder, make_model()))
    del first
    DistributedDataParallel(RecordingManager(), encoder)
