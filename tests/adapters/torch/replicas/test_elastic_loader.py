"""``ElasticLoader`` and ``ElasticSampler``, which divide a dataset among a changing number of replicas.

A replica is one data-parallel copy of the model. A training step either commits (its optimizer update is
applied), or is discarded and retried with the same samples. Taking a batch from the loader begins a step,
unless one is already in progress.
"""

from __future__ import annotations

import gc
import multiprocessing
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from procguard.client.step.replica import Replica
from procguard.errors import UsageError
from tests.replicas import ReplicaSet

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset  # noqa: E402

from procguard.adapters.torch import (  # noqa: E402
    DistributedDataParallel,
    ElasticLoader,
    ElasticSampler,
    Optimizer,
)


class FakeManager:
    """A fake Manager whose quorum the test controls."""

    def __init__(self, rank: int | None = 0, participants: int = 1) -> None:
        self.rank, self.participants = rank, participants
        self.committed = self.begun = self.step = 0
        self.in_step = False
        self.has_healed = True
        self.errors: list[Exception] = []

    def start_quorum(self) -> None:
        self.begun += 1
        self.in_step = True

    def should_commit(self, commits: bool = True) -> bool:
        self.in_step = False
        self.committed += self.participants * commits
        self.step += commits
        return commits

    def current_step(self) -> int:
        return self.step

    def is_in_step(self) -> bool:
        return self.in_step

    def steps_begun(self) -> int:
        return self.begun

    def batches_committed(self) -> int:
        return self.committed

    def batch_number(self) -> int | None:
        return None if self.rank is None else self.committed + self.rank

    def num_participants(self) -> int:
        return self.participants

    def is_participating(self) -> bool:
        return self.has_healed and self.rank is not None

    def report_error(self, error: Exception) -> None:
        self.errors.append(error)

    def require_alike(self, description: str) -> Callable[[], None]:
        return lambda: None


def numbers(count: int, batch_size: int, **how: Any) -> Any:
    return DataLoader(range(count), batch_size, **how)


def test_the_workers_of_a_discarded_loader_are_asked_to_exit(monkeypatch) -> None:
    """Otherwise the garbage collector blocks its thread until PyTorch terminates them, one by one."""
    monkeypatch.setattr(torch.utils.data._utils, "MP_STATUS_CHECK_INTERVAL", 60.0)
    before = set(multiprocessing.active_children())
    loader = ElasticLoader(FakeManager(), numbers(100, 2, num_workers=1))
    loader.take()
    (worker,) = set(multiprocessing.active_children()) - before
    terminated = []
    worker.terminate = lambda: (terminated.append(True), worker.kill())
    del loader
    gc.collect()
    assert not terminated and worker.exitcode == 0


@pytest.mark.parametrize("num_workers", [0, 2])
def test_each_step_gets_the_right_batches_despite_replica_count_changes_and_discarded_steps(
    num_workers: int,
) -> None:
    """The batches are the same with and without ``DataLoader`` workers that prefetch them."""
    random, manager = Random(3), FakeManager()
    loader = ElasticLoader(manager, numbers(1_000, 2, num_workers=num_workers), batches_per_step=2)
    for _ in range(150):
        if random.random() < 0.3:
            manager.participants = random.randint(1, 4)
            manager.rank = random.randrange(manager.participants)
        first = 4 * (manager.committed + (manager.rank or 0))
        batches = [loader.take().tolist() for _ in range(2)]
        assert batches == [[at % 1_000, (at + 1) % 1_000] for at in (first, first + 2)]
        manager.should_commit(random.random() < 0.8)
    assert len(loader._source._prefetched) < 20


class BadDisk:
    """A dataset of integers in which the first read of one sample fails, in any process."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __len__(self) -> int:
        return 100

    def __getitem__(self, number: int) -> int:
        if number == 6 and not self.marker.exists():
            self.marker.touch()
            raise OSError("disk error")
        return number


@pytest.mark.parametrize("num_workers", [0, 1])
def test_a_batch_that_failed_to_load_is_loaded_again_when_the_step_is_retried(
    tmp_path: Path, num_workers: int
) -> None:
    manager = FakeManager()
    loader = ElasticLoader(manager, DataLoader(BadDisk(tmp_path / "failed"), 2, num_workers=num_workers))
    seen = []
    while manager.committed < 8:
        try:
            seen.append(loader.take().tolist())
        except OSError:
            manager.should_commit(False)
        else:
            manager.should_commit()
    assert seen == [[number, number + 1] for number in range(0, 16, 2)]


def test_a_loop_over_epochs_sees_each_sample_once_per_epoch() -> None:
    manager = FakeManager()
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = Optimizer(manager, torch.optim.SGD([weight], lr=1.0))
    loader = ElasticLoader(manager, numbers(10, 4, shuffle=True), seed=5)
    seen: Counter[int] = Counter()
    steps = 0
    while loader.epoch < 2:
        for batch in loader:
            optimizer.zero_grad()
            weight.sum().backward()
            optimizer.step()
            seen.update(batch.tolist())
            steps += 1
    assert steps == manager.begun == 5, "zero_grad must not begin another step"
    assert seen == dict.fromkeys(range(10), 2)


def test_zero_grad_at_the_end_of_the_loop_body_does_not_cause_an_extra_step_per_batch() -> None:
    """``optimizer.zero_grad()`` begins a step, so fetching the next batch must not begin another one."""
    manager = FakeManager()
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = Optimizer(manager, torch.optim.SGD([weight], lr=1.0))
    for _ in ElasticLoader(manager, numbers(10, 5)):
        weight.sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if manager.committed == 2:
            break
    assert manager.begun == 3


def test_a_catching_up_replica_gets_a_placeholder_batch_and_a_failed_catch_up_reports_an_error() -> None:
    """A replica that is still loading a peer's state gets a dummy batch, whose gradients are not used.

    If the replica is due to train on real samples but has failed to load that state, the loader reports an
    error, which discards the step.
    """
    manager = FakeManager(rank=None, participants=2)
    loader = ElasticLoader(manager, numbers(10, 5))
    assert loader.take().tolist() == [0, 1, 2, 3, 4] and not manager.errors
    manager.should_commit()
    manager.rank, manager.has_healed = 1, False
    loader.take()
    assert "could not heal" in str(manager.errors[0])


def test_elastic_sampler_raises_a_usage_error_in_a_plain_data_loader_with_workers() -> None:
    manager = FakeManager()
    sampler = ElasticSampler(manager, range(10), 2, shuffle=False)
    assert next(iter(DataLoader(range(10), batch_sampler=sampler))).tolist() == [0, 1]
    with pytest.raises(UsageError, match="wrap it in ElasticLoader"):
        iter(DataLoader(range(10), batch_sampler=sampler, num_workers=1))


def test_the_loader_raises_a_usage_error_for_training_loops_that_would_skip_samples() -> None:
    """One loop commits after one of its two batches. Another calls ``start_quorum()`` to restart a step.

    In both, the error is raised when the next batch is taken.
    """
    manager = FakeManager()
    loader = ElasticLoader(manager, numbers(10, 1), batches_per_step=2)
    loader.take()
    manager.should_commit()
    with pytest.raises(UsageError, match="took 1 of its 2 batches"):
        loader.take()
    manager = FakeManager()
    loader = ElasticLoader(manager, numbers(10, 1))
    loader.take()
    manager.start_quorum()
    manager.should_commit()
    with pytest.raises(UsageError, match="start_quorum"):
        loader.take()


class Unrepeatable:
    """A sampler that returns a different order on each pass and has no ``set_epoch``."""

    def __init__(self):
        self.random = Random(0)

    def __len__(self):
        return 40

    def __iter__(self):
        return iter(self.random.sample(range(40), 40))


class Endless(IterableDataset):  # type: ignore[misc]
    def __iter__(self) -> Any:
        return iter(range(3))


@pytest.mark.parametrize(
    ("loader", "pattern"),
    [
        (lambda: [[1, 2], [3, 4]], "list.*DataLoader"),
        (lambda: DataLoader(Endless()), "Endless is an IterableDataset"),
        (lambda: numbers(4, 2, sampler=DistributedSampler(range(4), 2, 0)), "DistributedSampler.*2 ranks"),
        (lambda: numbers(4, 2, sampler=iter(range(4))), "__len__"),
        (lambda: numbers(4, 2, sampler=["a", "b"]), "integer"),
        (lambda: numbers(40, 2, sampler=Unrepeatable()), "Unrepeatable.*set_epoch"),
        (lambda: DataLoader(range(4), batch_size=None), "batch_size"),
        (lambda: numbers(0, 2), "dataset_size is 0"),
    ],
)
def test_elastic_loader_rejects_unsupported_data_loaders_datasets_and_samplers(
    loader: Callable[[], Any], pattern: str
) -> None:
    with pytest.raises(UsageError, match=pattern):
        ElasticLoader(FakeManager(), loader())


def test_two_replicas_split_an_epoch_evenly_and_train_on_each_sample_once_despite_a_failed_step(
    replica_set: ReplicaSet,
) -> None:
    """The replicas run in threads and communicate over Gloo. The second step is discarded and retried."""

    def train(rank: int, replica: Replica) -> list[int]:
        model = torch.nn.Linear(1, 1)
        parallel = DistributedDataParallel(replica, model)
        optimizer = Optimizer(replica, torch.optim.SGD(model.parameters(), lr=0.1))
        loader = ElasticLoader(replica, numbers(24, 3, shuffle=True))
        seen = []
        for batch in loader:
            optimizer.zero_grad()
            if replica.steps_begun() == 2:
                replica.report_error(RuntimeError("injected"))
            parallel(batch[:, None].float()).mean().backward()
            if optimizer.step():
                seen += batch.tolist()
            elif replica_set.together.wait() == 0:
                replica_set.gather(steps=3)
        return seen

    replica_set.gather(steps=2)
    first, second = replica_set.run_on_all(train)
    assert len(first) == len(second) == 12
    assert sorted(first + second) == [*range(24)]
