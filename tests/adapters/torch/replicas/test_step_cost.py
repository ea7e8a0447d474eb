"""The work of a steady step grows with the buckets, not the tensors, and its shortcuts change no result."""

from __future__ import annotations

import math
import random

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch import DistributedDataParallel, prepare  # noqa: E402
from procguard.adapters.torch.replicas.gradients.norms import Summarizer  # noqa: E402
from procguard.adapters.torch.state.rng import FrequentReader  # noqa: E402
from tests.adapters.torch.cost_programs import GLOBAL_BATCH, Routed  # noqa: E402
from tests.adapters.torch.jobs import ForkedReplicas  # noqa: E402
from tests.adapters.torch.replicas.test_ddp import RecordingManager  # noqa: E402

CALLS_MAX = {1: 650, 2: 1030}
CALLS_PER_BUCKET_MAX = 160


@pytest.fixture
def counts(cluster, tmp_path):
    def counts(replicas, **options):
        with ForkedReplicas(*cluster, tmp_path) as job:
            return job.run("cost_programs.counts", replicas, count=replicas, **options)[0]

    return counts


@pytest.mark.parametrize("has_unused", [False, True])
def test_one_process_has_no_bucket_no_collective_and_no_call_per_tensor(counts, has_unused):
    few, many = (counts(1, layers=each, has_unused=has_unused) for each in (2, 75))
    assert few == many == {"calls": few["calls"], "buckets": 0, "hooked": 2}
    assert few["calls"] <= CALLS_MAX[1]


@pytest.mark.subset("False")
@pytest.mark.slow
@pytest.mark.parametrize("has_unused", [False, True])
def test_the_calls_and_collectives_of_two_replicas_grow_only_with_the_buckets(counts, has_unused):
    few, many = (counts(2, layers=each, has_unused=has_unused) for each in (2, 75))
    split = counts(2, layers=75, bucket_bytes=2200, has_unused=has_unused)
    assert (many["buckets"], split["buckets"]) == (1, 4)
    for each in (few, many, split):
        reduces = each["buckets"] + 1  # one more for the batch norms' statistics
        assert (each["all-reduces"], each["barriers"], each["ring operations"]) == (reduces, 1, reduces + 1)
        assert "quorum requests" not in each
        assert each["calls"] <= CALLS_MAX[2] + (each["buckets"] - 1) * CALLS_PER_BUCKET_MAX
    assert many["calls"] == few["calls"]


@pytest.mark.subset("3-1-True")
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize(("replicas", "ranks"), [(1, 1), (3, 1), (2, 2)])
def test_weights_match_one_process_if_the_order_and_use_of_layers_change(job, replicas, ranks, set_to_none):
    net = Routed()
    sgd = net.optimizer()
    for step in range(18):
        sgd.zero_grad(set_to_none)
        (sum(net(step * GLOBAL_BATCH + lane) for lane in range(GLOBAL_BATCH)) / GLOBAL_BATCH).backward()
        sgd.step()
    expected = torch.cat([each.detach().flatten() for each in net.parameters()])
    options = {"count": replicas, "steps": 18, "set_to_none": set_to_none}
    for result in job.run("cost_programs.routed", replicas, ranks, **options):
        torch.testing.assert_close(torch.tensor(result), expected, rtol=0, atol=1e-6)


def test_each_bucket_is_sent_at_the_gradient_that_completes_it_in_any_order():
    """Ranks must interleave their collectives identically, regardless of the passes that each has seen."""
    manager, rng, sent = RecordingManager(), random.Random(0), []
    model = torch.nn.ParameterList([torch.ones(1) for _ in range(12)])
    parallel = DistributedDataParallel(manager, model, bucket_cap_mb=16 / 2**20)
    for index, parameter in enumerate(model):
        parameter.register_post_accumulate_grad_hook(
            lambda _, i=index: sent.append((i, len(manager.reduced)))
        )
    for _ in range(60):
        parallel.zero_grad()
        sent.clear()
        manager.reduced.clear()
        value, missing = torch.ones(1), set(range(12))
        for index in rng.sample(range(12), rng.choice([3, 11, 12, 12])):
            value = value * model[index]
        value.backward()
        for index, count in sent:
            missing.remove(index)
            assert count == (11 - max(missing, default=-1)) // 4
        assert [each.grad.item() for each in model] == [float(i not in missing) for i in range(12)]


@pytest.mark.parametrize("passes", [[[1]], [[0, 1, 2], [1]], [[0, 2], [1]]])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_one_process_rejects_nan_from_a_pass_that_misses_the_first_and_last_parameter(passes, set_to_none):
    model = torch.nn.ParameterList([torch.ones(1) for _ in range(3)])
    manager, _, optimizer, _ = prepare(model, torch.optim.SGD(model.parameters(), 1.0), None)
    commits = []
    for step, factor in (([[0, 1, 2]], 1.0), (passes, float("nan")), ([[1]], 1.0)):
        optimizer.zero_grad(set_to_none)
        for used in step:
            sum(model[index] * (factor if used is step[-1] else 1.0) for index in used).backward()
        commits.append(optimizer.step())
    manager.shutdown()
    assert commits == [True, False, True] and [each.item() for each in model] == [0, -1, 0]


@pytest.mark.parametrize(
    ("options", "expected"), [({"on_nonfinite": "exclude"}, (False, 1)), ({}, (True, 0))]
)
def test_one_process_checks_a_newly_unfrozen_layer_before_clipping_hides_an_infinity(options, expected):
    """By default, the clipping counts as a repair, and the result is that of plain PyTorch."""
    model = torch.nn.ParameterList([torch.ones(1) for _ in range(3)])
    model[1].requires_grad_(False)
    manager, _, optimizer, _ = prepare(model, torch.optim.SGD(model.parameters(), 1.0), None, **options)
    optimizer.zero_grad()
    (model[1].requires_grad_() * float("inf")).backward()
    torch.nn.utils.clip_grad_value_(model.parameters(), 1.0)
    committed = optimizer.step()
    manager.shutdown()
    assert (committed, model[1].item()) == expected


def test_in_one_process_a_parameter_used_only_in_a_failed_step_gets_no_weight_decay():
    model = torch.nn.ParameterList([torch.ones(1) for _ in range(4)])
    manager, _, optimizer, _ = prepare(model, torch.optim.SGD(model.parameters(), 1, weight_decay=0.5), None)
    for used in ([0], [0, 1, 2], [0, 1], [0]):
        optimizer.zero_grad(set_to_none=False)
        sum(0 * model[index] for index in used).backward()
        if 2 in used:
            manager.report_error(RuntimeError("injected"))
        optimizer.step()
    manager.shutdown()
    assert [each.item() for each in model] == [0.125, 0.25, 1.0, 1.0]


def test_grouped_norms_equal_those_of_each_tensor_even_after_shapes_and_dtypes_change():
    rng, summarizer = random.Random(0), Summarizer()
    shapes, dtypes = (
        [(), (0,), (3,), (2, 3), (100, 100)],
        [torch.half, torch.bfloat16, torch.float, torch.cfloat],
    )
    for _ in range(30):
        gradients = [torch.randn(rng.choice(shapes), dtype=rng.choice(dtypes)) for _ in range(12)]
        found = {}
        for indices, norms in summarizer.summarize(range(12), gradients, as_norms=True):
            found.update(zip(indices, norms.tolist(), strict=True))
        expected = {index: each.abs().double().norm().item() for index, each in enumerate(gradients)}
        assert found == pytest.approx(expected, rel=1e-2)


@pytest.mark.parametrize("dtype", [torch.half, torch.bfloat16, torch.float, torch.double, torch.cfloat])
@pytest.mark.parametrize("size", [4, 10_000])
def test_a_norm_is_finite_exactly_if_its_gradient_is(dtype, size):
    huge = torch.finfo(dtype).max ** 0.75
    gradients = [torch.full((size,), value, dtype=dtype) for value in (2, huge, math.inf, math.nan)]
    gradients.append(torch.empty(0, dtype=dtype))
    found = {}
    for indices, norms in Summarizer().summarize(range(5), gradients, as_norms=True):
        found.update(zip(indices, norms.tolist(), strict=True))
    assert [math.isfinite(found[index]) for index in range(5)] == [True, True, False, False, True]
    assert (found[0], found[4]) == (pytest.approx(2 * size**0.5), 0)
    assert 0.99 * huge <= found[1] <= 1.01 * huge * size**0.5


def test_the_reused_numpy_state_reproduces_every_kind_of_draw():
    reader, rng = FrequentReader(), random.Random(0)
    for _ in range(200):
        draw = rng.choice([np.random.randn, np.random.rand, random.random, float])
        state, value = reader.read(), draw()
        FrequentReader().restore(state)
        assert draw() == value
