"""Each gradient is sent to other replicas only once, and sending overlaps the backward pass.

A bucket is a group of gradients that is reduced in one operation.
"""

from __future__ import annotations

from contextlib import closing

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch.bucket import buckets_of, pad  # noqa: E402
from procguard.adapters.torch.launch_order import LaunchOrder  # noqa: E402
from tests.adapters.torch import reference  # noqa: E402
from tests.adapters.torch.bucket_programs import Shuffled  # noqa: E402
from tests.adapters.torch.jobs import Job  # noqa: E402
from tests.forkserver import ForkServer  # noqa: E402


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer("tests.adapters.torch.bucket_programs", environ={})) as forkserver:
        yield forkserver


@pytest.fixture
def job(cluster, forkserver, tmp_path):
    job = Job(forkserver, cluster[1], tmp_path)
    yield job
    job.kill()


def test_a_step_is_retried_if_one_of_three_ranks_fails_during_gradient_reduction(job):
    expected = reference.train([list(range(6 * step, 6 * step + 6)) for step in range(4)])[0]
    for result in job.run("interrupted", 2, 3, steps=4):
        torch.testing.assert_close(torch.tensor(result["weights"]), expected, rtol=0, atol=1e-5)
        assert not result["faults_left"]


@pytest.mark.parametrize(
    ("mode", "order"),
    [("fsdp", [*range(8)]), ("fsdp", [7, 6, 5, 4, 0, 1, 2, 3]), ("plain", [*range(8)][::-1])],
)
def test_each_gradient_is_sent_once_and_as_soon_as_it_is_ready(job, mode, order):
    results = job.run("traffic", 2, 2, mode=mode, order=order)
    model = Shuffled(order)
    size = sum(each.numel() for each in model.parameters())
    # If the blocks run out of order, skip the first step, which only measures their order.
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


def test_a_parameter_used_only_in_a_failed_step_gets_no_weight_decay(job):
    assert job.run("kept_gradients", ranks=2) == [[0.125, 0.125, 1.0, 1.0]] * 2


def test_a_bucket_launch_order_applies_only_in_the_quorum_that_committed_it():
    """A measured order of bucket reductions is used only after the step that measured it commits.

    The order is not used in another quorum, or with another number of buckets.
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


def test_padding_gives_the_buckets_of_equal_layers_different_sizes():
    buckets = buckets_of([torch.zeros(100) for _ in range(5)], 400, 400)
    pad(buckets, ranks=3)
    assert len({each.size // 3 for each in buckets}) == 5 and not any(each.size % 3 for each in buckets)
