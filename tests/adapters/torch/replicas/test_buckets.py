"""Gradient buckets, which are groups of gradients that are averaged in one allreduce across replicas.

A replica is one data-parallel copy of the model, and may have several ranks. A training step either commits
(its optimizer update is applied) or fails and is retried.
"""

from __future__ import annotations

from contextlib import closing

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch.replicas.gradients.bucket import buckets_of, pad  # noqa: E402
from procguard.adapters.torch.replicas.gradients.launch_order import LaunchOrder  # noqa: E402
from tests.adapters.torch import reference  # noqa: E402
from tests.adapters.torch.bucket_programs import Shuffled  # noqa: E402
from tests.adapters.torch.jobs import ForkedReplicas  # noqa: E402
from tests.harness.forkserver import ForkServer  # noqa: E402


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer("tests.adapters.torch.bucket_programs")) as forkserver:
        yield forkserver


@pytest.fixture
def job(forkserver, patient_lighthouse, tmp_path):
    with ForkedReplicas(forkserver, patient_lighthouse, tmp_path) as job:
        yield job


@pytest.mark.slow
def test_a_step_is_retried_if_one_rank_raises_an_error_in_the_middle_of_the_backward_pass(job):
    """Two replicas of three ranks still reach the same weights as single-process training."""
    expected = reference.train([list(range(6 * step, 6 * step + 6)) for step in range(4)])[0]
    for result in job.run("interrupted", 2, 3, steps=4):
        torch.testing.assert_close(torch.tensor(result["weights"]), expected, rtol=0, atol=1e-5)
        assert not result["faults_left"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("mode", "order"),
    [("fsdp", [*range(8)]), ("fsdp", [7, 6, 5, 4, 0, 1, 2, 3]), ("plain", [*range(8)][::-1])],
)
@pytest.mark.slow
def test_each_gradient_is_sent_once_and_sending_overlaps_the_backward_pass(job, mode, order):
    """At least 45% of the gradient data is sent before the backward pass reaches the first block.

    The final weights match single-process training. ``mode`` selects FSDP or an unsharded model, and
    ``order`` is the order in which the model's blocks run.
    """
    results = job.run("traffic", 2, 2, mode=mode, order=order)
    model = Shuffled(order)
    size = sum(each.numel() for each in model.parameters())
    # If the blocks do not run in definition order, ProcGuard uses the first step to measure their order, so
    # that step is not checked.
    for step in range(0 if order == sorted(order) else 1, 3):
        early, total = (sum(rank["sent"][step][column] for rank in results[:2]) for column in range(2))
        assert size <= total <= 1.05 * size and early >= 0.45 * size
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        sgd.zero_grad()
        model(torch.tensor([0, 0.5, 1, 1.5])[:, None].expand(4, 2)).square().mean().backward()
        sgd.step()
    expected = torch.cat([each.detach().flatten() for each in model.parameters()])
    for result in results:
        torch.testing.assert_close(torch.tensor(result["weights"]), expected, rtol=0, atol=1e-5)


@pytest.mark.slow
def test_a_parameter_used_only_in_a_failed_step_gets_no_weight_decay(job):
    """With ``zero_grad(set_to_none=False)``, a failed step must not leave a zero gradient behind."""
    assert job.run("kept_gradients", ranks=2) == [[0.125, 0.125, 1.0, 1.0]] * 2


def test_a_measured_bucket_order_is_used_only_after_its_step_commits_and_only_in_that_quorum():
    """``LaunchOrder`` sorts buckets by the time at which their gradients were ready in an earlier step.

    It returns no order until that step commits, or if the quorum (the set of participating replicas) or the
    number of buckets has changed.
    """
    order = LaunchOrder()
    assert order.begin(5, 3) is None
    order.propose(5, [0.9, 0.1, 0.1])
    assert order.begin(5, 3) is None, "that step did not commit"
    order.commit()
    assert order.begin(5, 3) is None
    order.propose(5, [0.9, 0.1, 0.1])
    order.commit()
    assert [order.begin(*each) for each in ((6, 3), (5, 4), (5, 3))] == [None, None, [1, 2, 0]]


def test_padding_gives_equal_sized_buckets_distinct_sizes_that_are_divisible_by_the_rank_count():
    """Distinct sizes let the process group detect replicas that send their buckets in different orders."""
    buckets = buckets_of([torch.zeros(100) for _ in range(5)], 400, 400)
    pad(buckets, ranks=3)
    assert len({each.size // 3 for each in buckets}) == 5 and not any(each.size % 3 for each in buckets)
