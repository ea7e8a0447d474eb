"""Which samples each replica gets in a step, with a fixed global batch size or a custom sampler.

``ElasticLoader`` wraps a ``DataLoader`` and divides its batches among the live replicas. With a fixed global
batch size, each step uses the same number of samples, however many replicas are alive.
"""

from __future__ import annotations

import random

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from torch.utils.data import DataLoader, WeightedRandomSampler  # noqa: E402

from procguard.adapters.torch import ElasticLoader  # noqa: E402
from procguard.adapters.torch.replicas.data.global_batch import GlobalBatch  # noqa: E402
from procguard.errors import UsageError  # noqa: E402
from tests.adapters.torch.replicas.test_elastic_loader import FakeManager  # noqa: E402


def run(make_loader, memberships, **options):
    """Return the batches of each step, as the given numbers of replicas take them together."""
    managers = [FakeManager(rank) for rank in range(max(memberships))]
    loaders = [ElasticLoader(manager, make_loader(), **options) for manager in managers]
    steps = []
    for count in memberships:
        taken, weight = [], 0
        for manager, loader in zip(managers, loaders, strict=True):
            manager.participants, manager.rank = count, managers.index(manager)
            if manager.rank >= count:
                manager.rank = None
            batches = loader.micro_batches()
            own = [[*batch.tolist(), torch.rand(1).item()] for batch in batches]
            taken += own if batches.weight else []
            weight += batches.weight
            manager.should_commit()
        assert weight == pytest.approx(1)
        steps.append(taken)
    return steps


def indices(steps):
    """Return the samples of all steps, without the random number that ``run`` appends to each batch."""
    return [index for step in steps for batch in step for index in batch[:-1]]


def test_a_global_batch_is_split_evenly_among_replicas_without_gaps_or_overlap():
    """Also checks that ``next_share``, used for prefetching, returns each replica's next micro-batch."""
    for shares in range(1, 12):
        for count in range(1, 14):
            batch = GlobalBatch(shares)
            parts = [batch.shares_for(3, index, count) for index in range(count)]
            assert [share for part in parts for share in part] == list(range(3 * shares, 4 * shares))
            assert max(map(len, parts)) - min(map(len, parts)) <= 1
            for index, part in enumerate(parts):
                following = [*part, *batch.shares_for(4, index, count)][1 : len(part) + 1]
                assert [batch.next_share(share, count) for share in part] == following


class Augmented:
    """A dataset that adds noise from the Python, NumPy and torch generators to each index."""

    def __len__(self):
        return 50

    def __getitem__(self, index):
        return index + (random.random() + np.random.rand() + torch.rand(1).item()) / 3


def test_seeded_samples_and_random_numbers_do_not_depend_on_the_number_of_replicas_or_workers():
    options = {"global_batch_size": 6, "seed_micro_batches": True, "seed": 5}
    alone = run(lambda: DataLoader(Augmented(), 2, shuffle=True), [1] * 9, **options)
    changing = [2, 4, 1, 3, 3, 2, 1, 4, 2]
    assert run(lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=1), changing, **options) == alone
    assert sorted(map(int, indices(alone)[:50])) == list(range(50))
    assert len({batch[-1] for step in alone for batch in step}) == 27


@pytest.mark.parametrize(
    ("options", "expected_message"),
    [
        ({"global_batch_size": 10, "group_world_size": 2}, "global_batch_size=10.*8 or 16"),
        ({"global_batch_size": 0}, "global_batch_size is 0"),
        ({"global_batch_size": 8.0}, "global_batch_size is 8.0"),
        ({"global_batch_size": 8, "batches_per_step": 2}, "batches_per_step"),
    ],
)
def test_an_invalid_global_batch_size_raises_a_usage_error_that_names_the_option(options, expected_message):
    with pytest.raises(UsageError, match=expected_message):
        ElasticLoader(FakeManager(), DataLoader(range(40), 4), **options)


def test_peek_returns_the_steps_micro_batches_without_consuming_or_reloading_them():
    """After the step has committed, ``peek()`` raises ``UsageError``."""
    manager, loaded = FakeManager(), []
    source = DataLoader(range(40), 2, collate_fn=lambda batch: loaded.append(batch) or batch)
    batches = ElasticLoader(manager, source, global_batch_size=4).micro_batches()
    assert batches.peek() == batches.peek() == list(batches) == loaded == [[0, 1], [2, 3]]
    manager.should_commit()
    with pytest.raises(UsageError, match="micro_batches"):
        batches.peek()


@pytest.mark.parametrize("generator", [None, torch.Generator()])
def test_a_weighted_sampler_draws_the_same_sample_sequence_for_any_number_of_replicas(generator):
    def loader():
        return DataLoader(range(4), 2, sampler=WeightedRandomSampler([0, 1, 1, 8], 60, generator=generator))

    drawn = indices(run(loader, [1] * 60))
    assert indices(run(loader, [3, 1, 2] * 10)) == drawn
    assert drawn[:60] != drawn[60:] and 0 not in drawn and drawn.count(3) > 80


class Buckets:
    """A batch sampler with batches of different sizes, rotated in each epoch."""

    def __len__(self):
        return 3

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        batches = [[0, 1, 2], [3], [4, 5]]
        return iter(batches[self.epoch :] + batches[: self.epoch])


def test_a_batch_sampler_keeps_its_batches_and_cannot_be_combined_with_a_global_batch_size():
    steps = run(lambda: DataLoader(range(6), batch_sampler=Buckets()), [2, 1, 2])
    assert [batch[:-1] for step in steps for batch in step] == [[0, 1, 2], [3], [4, 5], [3], [4, 5]]
    with pytest.raises(UsageError, match="Buckets"):
        ElasticLoader(FakeManager(), DataLoader(range(6), batch_sampler=Buckets()), global_batch_size=6)


def test_the_shuffled_sample_order_stays_compatible_with_earlier_releases():
    """The batches after five committed steps and the loader's description match hard-coded values."""
    manager, descriptions = FakeManager(), []
    manager.committed = 5
    manager.require_alike = lambda text: descriptions.append(text) or (lambda: None)
    loader = ElasticLoader(manager, DataLoader(range(20), 3, shuffle=True), seed=7, batches_per_step=2)
    assert [batch.tolist() for batch in loader.micro_batches()] == [[4, 19, 5], [0, 12, 2]]
    assert descriptions == [
        "data: BatchOrder(dataset_size=20, batch_size=3, batches_per_step=2, group_rank=0, "
        "group_world_size=1, shuffle=True, seed=7)"
    ]
