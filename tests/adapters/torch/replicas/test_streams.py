"""Loading a sharded ``IterableDataset`` (a stream) with ``ElasticLoader``, on simulated replicas.

``ElasticLoader`` divides the data among the live replicas. A step commits if the replicas apply its update.
Each sample must be part of exactly one committed step per epoch.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import subprocess
import sys
import threading
from functools import wraps
from itertools import pairwise
from random import Random

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from torch.utils.data import ChainDataset, DataLoader, IterableDataset  # noqa: E402

from procguard.adapters.torch import ElasticLoader  # noqa: E402
from procguard.adapters.torch.replicas.data.stream_plan import Position, Report, StepPlan  # noqa: E402
from procguard.client import progress  # noqa: E402  # noqa: E402
from procguard.errors import UsageError  # noqa: E402
from procguard.system import proc  # noqa: E402
from tests.adapters.torch.lockstep import Lockstep  # noqa: E402
from tests.harness.process import REPOSITORY  # noqa: E402
from tests.harness.waiting import (  # noqa: E402
    LONG_DEADLINE_S,
    until,
)


class Numbers(IterableDataset):
    """Yields (epoch, shard, position). Like many datasets, it resets its state when it ends."""

    reads = 0

    def __init__(self, lengths, index=0):
        self.lengths, self.index, self.num_shards = lengths, index, len(lengths)
        self.position = self.epoch = 0

    def shard(self, num_shards, index):
        return type(self)(self.lengths, index)

    def set_epoch(self, epoch):
        self.epoch = epoch

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]

    def __iter__(self):
        while self.position < self.lengths[self.index]:
            self.position += 1
            Numbers.reads += 1
            yield self.epoch, self.index, self.position - 1
        self.position = 0


class Flaky(Numbers):
    """One shard of 100 samples. The first read of sample 70 fails, and creates ``marker``."""

    def __init__(self, marker, crashes):
        super().__init__([100])
        self.marker = marker
        self.crashes = crashes

    def shard(self, num_shards, index):
        return Flaky(self.marker, self.crashes)

    def __iter__(self):
        for sample in super().__iter__():
            if sample[2] == 70 and not self.marker.exists():
                self.marker.touch()
                if self.crashes:
                    os._exit(1)
                raise OSError("disk")
            yield sample


def epoch_of(lengths, epoch):
    return [(epoch, shard, i) for shard, length in enumerate(lengths) for i in range(length)]


def assert_exactly_once(steps, lengths, epochs):
    samples = [sample for step in steps for sample in step]
    assert len(set(samples)) == len(samples)
    for epoch in range(epochs):
        assert sorted(each for each in samples if each[0] == epoch) == epoch_of(lengths, epoch)
    for step, following in pairwise(steps):
        assert max(step)[0] <= min(following)[0], "an epoch began before the previous one ended"


def test_shard_read_plans_use_each_sample_once_per_epoch_in_1000_random_runs():
    """A ``StepPlan`` decides which shards a step reads.

    Shard lengths, batch sizes and failed steps are random.
    """
    for seed in range(1000):
        random = Random(seed)
        lengths = [random.choice([0, 1, 5, 12]) for _ in range(random.randrange(8))] + [random.randint(1, 9)]
        position, steps = Position(), []
        while position.epoch < 2:
            size = random.randint(1, 12)
            plan, step = StepPlan(position, len(lengths), random.randint(1, min(size, 5)), size), {}
            while plan.reads:
                reports = {}
                for lane, numbers in plan.reads.items():
                    cursor = plan.position.cursors[lane]
                    found = range(cursor.offset, lengths[cursor.shard])[: len(numbers)]
                    step |= {
                        n: (plan.position.epoch, cursor.shard, i)
                        for n, i in zip(numbers, found, strict=False)
                    }
                    after = cursor._replace(offset=found.stop) if found.stop < lengths[cursor.shard] else None
                    reports[lane] = Report(len(found), after)
                plan.advance(reports)
            assert sorted(step) == list(range(size)) and len(plan.position.cursors) <= 5
            if random.random() < 0.8:
                position = plan.position
                steps.append(list(step.values()))
        assert_exactly_once(steps, lengths, 2)


def in_new_interpreter(test):
    """Simulated replicas fork their workers off the main thread, which can crash after other tests."""

    @wraps(test)
    def run(*args, **kwargs):
        if "IS_NEW_INTERPRETER" in os.environ:
            test(*args, **kwargs)
            return
        name = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
        command = [sys.executable, "-m", "pytest", "-q", "--tier=all", "-pno:cacheprovider", name]
        environ = os.environ | {"IS_NEW_INTERPRETER": "1"}
        subprocess.run(command, cwd=REPOSITORY, env=environ, check=True, timeout=300)

    return run


def job_of(dataset, batch_size=2, workers=0, start_method=None, **options):
    """Return a simulated job in which each replica reads ``dataset`` through an ``ElasticLoader``."""

    def loader(manager):
        source = DataLoader(
            dataset, batch_size, collate_fn=list, num_workers=workers, multiprocessing_context=start_method
        )
        return ElasticLoader(manager, source, group_rank=0, group_world_size=1, **options)

    return Lockstep(loader)


@pytest.mark.slow
@pytest.mark.parametrize("schedules", [40, pytest.param(1000, marks=pytest.mark.release)])
def test_each_sample_is_committed_once_per_epoch_under_random_failures(schedules):
    """Covers kills, restarts, idle replicas, failed collectives, and steps that only some replicas commit."""
    for seed in range(schedules):
        random = Random(seed)
        lengths = [random.choice([0, 3, 8, 33]) for _ in range(random.randrange(4))] + [random.randint(1, 9)]
        options = {
            "global_batch_size": random.choice([None, 6, 10]),
            "shuffle_buffer": random.choice([0, 1, 4]),
            "open_shards": random.choice([None, 1, 2, 7]),
            "seed": seed,
        }
        job, steps = job_of(Numbers(lengths), **options), []
        while job.epoch < 2:
            steps += filter(None, [job.random_step(random)])
        assert_exactly_once(steps, lengths, 2)
        if options["global_batch_size"]:
            alone = job_of(Numbers(lengths), **options)
            assert [alone.step([0]) for _ in steps] == steps, seed


def test_a_surviving_replica_continues_a_failed_peers_shard_without_rereading_it_from_the_start():
    job = job_of(Numbers([1000] * 2), 10, global_batch_size=20)
    for _ in range(50):
        job.step([0, 1])
    before = Numbers.reads
    assert job.step([0]) == [(0, shard, i) for shard in range(2) for i in range(500, 510)]
    assert Numbers.reads - before <= 64


@pytest.fixture
def is_paused(monkeypatch):
    monkeypatch.setattr(progress._reporter(os.getpid()), "_pauses", pauses := set())
    return lambda: bool(pauses)


def test_resuming_a_peers_shard_is_a_pause_and_ordinary_reading_is_not(is_paused):
    paused = []

    class Watched(Numbers):
        def __iter__(self):
            for sample in super().__iter__():
                paused.append(is_paused())
                yield sample

    job = job_of(Watched([1000] * 2), 40, global_batch_size=80)
    for replicas, resumes in [([0, 1], False), ([0, 1], False), ([0], True), ([0], False)]:
        paused.clear()
        job.step(replicas)
        assert set(paused) == {resumes}


def test_a_pause_for_slow_work_ends_if_the_work_hangs(monkeypatch, is_paused):
    monkeypatch.setattr(progress, "PAUSE_S_MAX", 0.01)
    with progress.slow_work("seeking"):
        assert until(lambda: not is_paused())


@pytest.mark.release
@in_new_interpreter
@pytest.mark.slow
def test_the_shuffled_order_does_not_depend_on_the_number_of_loader_workers_or_replicas():
    """The order does change from one epoch to the next."""
    options = {"global_batch_size": 6, "shuffle_buffer": 5}
    inline, parallel = (job_of(Numbers([9, 14, 11, 2]), workers=n, **options) for n in (0, 2))
    steps = [inline.step([0]) for _ in range(12)]
    assert [parallel.step([0, 1] if step % 4 < 2 else [0]) for step in range(12)] == steps
    assert_exactly_once(steps, [9, 14, 11, 2], 2)
    first, second = ([each[1:] for step in half for each in step] for half in (steps[:6], steps[6:]))
    assert first != second


def test_a_stream_resumes_from_the_saved_loader_state_and_rejects_missing_or_mismatched_state():
    """A state with another shard count is a mismatch. Loading an empty state restarts the stream."""
    job = job_of(Numbers([9, 9]))
    job.step([0])
    saved = json.loads(json.dumps(job.replica(0).loader.state_dict()))
    resumed, forgetful = job_of(Numbers([9, 9])), job_of(Numbers([9, 9]))
    resumed.replica(0).step = forgetful.replica(0).step = 1
    resumed.replica(0).loader.load_state_dict(saved)
    assert resumed.step([0]) == job.step([0]) == [(0, 0, 2), (0, 0, 3)]
    with pytest.raises(UsageError, match="load_state_dict"):
        forgetful.step([0])
    forgetful.replica(0).loader.load_state_dict({})
    assert forgetful.step([0]) == [(0, 0, 0), (0, 0, 1)]
    with pytest.raises(UsageError, match=r"2 shards.*3 shards"):
        job_of(Numbers([9] * 3)).replica(0).loader.load_state_dict(saved)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
@in_new_interpreter
def test_no_sample_is_lost_or_repeated_after_a_read_error_or_a_loader_worker_crash(tmp_path, workers):
    job, steps, errors = job_of(Flaky(tmp_path / "failed", crashes=bool(workers)), 10, workers), [], 0
    while not job.epoch:
        try:
            steps.append(job.step([0]))
        except (OSError, RuntimeError):
            errors += 1
    assert errors == 1
    assert_exactly_once(steps, [100], 1)


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork")
@pytest.mark.slow
@in_new_interpreter
def test_a_multiprocessing_child_exits_cleanly_while_its_loader_workers_are_still_running():
    def train():
        jobs.append(job_of(Numbers([100]), workers=1))
        jobs[0].step([0])

    jobs, trainer = [], multiprocessing.get_context("fork").Process(target=train)
    trainer.start()
    trainer.join(LONG_DEADLINE_S)
    code = trainer.exitcode
    trainer.kill()
    assert code == 0


def test_a_dataset_that_cannot_be_pickled_for_a_worker_raises_its_own_error():
    dataset = Numbers([100])
    dataset.lock = threading.Lock()
    with pytest.raises(TypeError, match="pickle"):
        job_of(dataset, workers=1, start_method="forkserver").step([0])


KILLED_TRAINER = """
import multiprocessing, os
from tests.adapters.torch.replicas.test_streams import Numbers, job_of

job = job_of(Numbers([100]), workers=1, start_method="forkserver")
job.step([0])
print("worker", multiprocessing.active_children()[0].pid, flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_worker_from_a_fork_server_exits_once_its_trainer_is_killed(job):
    trainer = job.spawn(sys.executable, "-c", KILLED_TRAINER, PYTHONPATH=REPOSITORY)
    assert trainer.wait() == -9, job.logs()
    worker = int(re.search(r"worker (\d+)", trainer.output)[1])
    job.until(lambda: (stat := proc.find_stat(worker)) is None or stat.ended, "the worker's exit")


class Countdown:
    """An iterator that saves and restores its own position."""

    def __init__(self, left):
        self.left = left

    def __next__(self):
        if not self.left:
            raise StopIteration
        self.left -= 1
        return self.left

    def __iter__(self):
        return self

    def state_dict(self):
        return {"left": self.left}

    def load_state_dict(self, state):
        self.left = state["left"]


class StateInIterator(IterableDataset):
    def __iter__(self):
        return Countdown(40)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")
def test_a_stateful_data_loader_yields_each_sample_of_chained_datasets_once():
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    source = stateful(ChainDataset([StateInIterator(), StateInIterator()]), 4, collate_fn=list)
    job = Lockstep(lambda manager: ElasticLoader(manager, source, global_batch_size=8))
    samples = [sample for step in range(10) for sample in job.step([0, 1] if step < 9 else [0])]
    assert sorted(samples) == sorted([*range(40)] * 2) and job.epoch == 1
    indexed = stateful(range(8), 4, shuffle=True, collate_fn=list)
    samples = Lockstep(lambda manager: ElasticLoader(manager, indexed)).step([0, 1])
    assert sorted(samples) == list(range(8)) != samples


class UpdatedLate(Numbers):
    """A dataset that advances its position only after each yield, so its saved state lags by one sample."""

    def __iter__(self):
        while self.position < self.lengths[self.index]:
            yield torch.tensor([self.position])
            self.position += 1


class Unsendable(Numbers):
    """A dataset whose state cannot be serialized."""

    def state_dict(self):
        return {"file": object()}


@pytest.mark.parametrize(
    ("dataset", "options", "expected_message"),
    [
        (UpdatedLate([30]), {}, "UpdatedLate.*before each yield"),
        (Unsendable([30]), {}, "Unsendable.*file"),
        (Numbers([0, 0]), {}, "no samples"),
        (Numbers([3]), {"open_shards": 0}, "open_shards is 0"),
        (Numbers([3]), {"shuffle_buffer": -1}, "shuffle_buffer is -1"),
        (range(3), {"shuffle_buffer": 8}, "shuffle=True"),
    ],
)
def test_an_unresumable_or_empty_stream_or_an_invalid_stream_option_raises_a_usage_error(
    dataset, options, expected_message
):
    with pytest.raises(UsageError, match=expected_message):
        job_of(dataset, **options).replica(0)


@pytest.mark.parametrize("global_batch_size", [None, 4])
@pytest.mark.parametrize("dataset", [Numbers([12]), epoch_of([12], 0)])
def test_a_batch_that_keeps_failing_raises_an_error_unless_skip_bad_batches_is_set(
    dataset, global_batch_size
):
    """The error lists the batch's samples. With ``skip_bad_batches``, training continues after them."""
    for skips in (False, True):
        job = job_of(dataset, global_batch_size=global_batch_size, skip_bad_batches=skips)
        job.step([0, 1])
        job.bad = {2: "samples 4, 5 fail"}
        if skips:
            assert job.step([0, 1]) == [(0, 0, 6), (0, 0, 7)] and job.weights == [0, 1]
            job.bad = {}
            assert job.step([0, 1]) == epoch_of([12], 0)[8:]
        else:
            with pytest.raises(UsageError, match=r"samples 4, 5.*skip_bad_batches"):
                job.step([0, 1])
