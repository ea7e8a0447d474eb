"""The order in which data-parallel replicas read and prefetch samples as replicas join and leave."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any, NamedTuple

import pytest

pytest.importorskip("numpy", reason="numpy is not installed: pip install '.[torch]'")
pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder, BatchPosition, ReadAhead
from procguard.client.step.heal_plan import recovery_plan
from tests.client.fakes import participant, quorum

SCHEDULES = 300
ROUNDS = 15


class State(NamedTuple):
    """The state of one replica that healing transfers: its progress and the samples it has trained on."""

    step: int = 0
    committed_in: int = 0
    batches: int = 0
    learned: tuple[Any, ...] = ()
    """A linked list of the samples of each committed step, newest first: ``(samples, learned)``."""


class Simulation:
    """Simulated replicas that join and leave. The real ``recovery_plan`` selects which train or heal."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.order = BatchOrder(
            dataset_size=random.randint(1, 60),
            batch_size=random.randint(1, 5),
            batches_per_step=random.randint(1, 3),
            group_world_size=random.randint(1, 2),
            shuffle=random.random() < 0.2,
            seed=random.randint(0, 99),
        )
        self.heals_first = random.random() < 0.5
        """Whether replicas heal before the step, as with ``use_async_quorum=False``."""
        self.init_sync = random.random() < 0.8
        self.states: dict[str, State] = {"a": State()}

    def round(self, number: int) -> None:
        random, states = self.random, self.states
        for name in "abcde":
            if random.random() < 0.15:
                states[name] = State()  # the replica restarts or joins
            elif random.random() < 0.05 and len(states) > 1:
                states.pop(name, None)  # the replica leaves
        here = sorted(name for name in states if random.random() < 0.9) or [min(states)]
        asked = [
            participant(name, step=states[name].step, committed_in=states[name].committed_in) for name in here
        ]
        contributors = recovery_plan(quorum(number, *asked), here[0], 0, self.init_sync).contributors
        sources = {here[rank] for rank in contributors}
        newest = states[min(sources)]
        cannot_heal = {name for name in here if name not in sources and random.random() < 0.2}
        before = {name: states[name] if name in sources else newest for name in here}
        contributors = tuple(range(len(here))) if self.heals_first else contributors
        if self.heals_first and cannot_heal:
            return  # the step is discarded because a replica's samples would be missing
        samples = [self.share(before[here[rank]].batches + at) for at, rank in enumerate(contributors)]
        if random.random() < 0.2:  # a replica crashed mid-step, so only some of the others commit
            cannot_heal |= {name for name in here if random.random() < 0.7}
        for name in set(here) - cannot_heal:
            old = before[name]
            batches = old.batches + len(contributors)
            states[name] = State(old.step + 1, number, batches, (samples, old.learned))

    def share(self, number: int) -> list[int]:
        """Return the samples that the ranks of one replica select independently for a batch number."""
        return [
            sample
            for rank in range(self.order.group_world_size)
            for part in range(self.order.batches_per_step)
            for sample in self.order._replace(group_rank=rank).samples(BatchPosition(number, part))
        ]

    def check(self) -> None:
        """Check that each replica trained on every sample once per epoch. The last epoch may be partial."""
        size = self.order.dataset_size
        for state in self.states.values():
            steps, learned = [], state.learned
            while learned:
                steps.append(learned[0])
                learned = learned[1]
            row = [sample for step in reversed(steps) for share in step for sample in share]
            for first in range(0, len(row), size):
                counted = Counter(row[first : first + size])
                assert set(counted.values()) == {1}
                assert len(counted) == size or first + size > len(row)
            assert self.order.epochs_before(state.batches) == len(row) // size


def test_each_sample_is_trained_on_once_per_epoch_while_replicas_randomly_join_leave_and_crash() -> None:
    longest = 0
    for seed in range(SCHEDULES):
        job = Simulation(Random(seed))
        try:
            for number in range(1, ROUNDS):
                job.round(number)
                longest = max(longest, *(state.step for state in job.states.values()))
            job.check()
        except AssertionError as error:
            raise AssertionError(f"Job(Random({seed}))") from error
    assert longest > ROUNDS / 2, "the schedules must commit steps"


def test_the_shuffle_order_differs_between_epochs_and_is_determined_by_the_seed() -> None:
    order = BatchOrder(dataset_size=50, batch_size=50, seed=7)
    first, second = order.samples(BatchPosition(0)), order.samples(BatchPosition(1))
    assert first != second and sorted(first) == sorted(second) == [*range(50)]
    assert first[:5] == [3, 36, 9, 25, 32], "replicas of different versions would train on other samples"
    assert order._replace(seed=8).samples(BatchPosition(0)) != first


def test_prefetching_switches_to_the_right_batches_when_the_number_of_replicas_changes() -> None:
    """The prefetcher reads every second batch with two replicas, and every batch after one of them leaves."""
    order = BatchOrder(dataset_size=100, batch_size=1, shuffle=False)
    ahead = ReadAhead(order.samples, order.after)
    reads = iter(ahead)

    def read(count: int) -> list[int]:
        return [next(reads)[0] for _ in range(count)]

    ahead.seek(BatchPosition(1), 2, {})
    assert read(3) == [1, 3, 5]
    ahead.seek(BatchPosition(3), 2, {})  # batches 3 and 5 are already requested, so batch 7 is next
    assert read(1) == [7]
    # One replica remains, and it needs batch 4 next
    ahead.seek(BatchPosition(4), 1, {BatchPosition(6): "kept"})
    assert read(4) == [4, 5, 6, 7]
    assert [ahead.pop_arrived().share for _ in range(4)] == [1, 3, 5, 7]
