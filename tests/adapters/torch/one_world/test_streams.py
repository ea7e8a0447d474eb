"""A resumed stream yields what a plain ``DataLoader`` yields, and with an exact state it rereads little."""

# ruff: noqa: PLW0603  # scripts keep state in globals

from __future__ import annotations

import multiprocessing
import random
from contextlib import suppress
from functools import partial

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.state.data import progress, streams
from tests.adapters.torch.one_world.scenarios.common import seed
from tests.adapters.torch.one_world.worlds import World, serving

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
SAMPLES, BATCH_SIZE = 1204, 8
LOADED = multiprocessing.Value("i")


@pytest.fixture(autouse=True)
def bookmarks_at_any_cost(monkeypatch):
    monkeypatch.setattr(streams, "FREE_COST_S", 1000.0)


def load(number):
    with LOADED.get_lock():
        LOADED.value += 1
    return {"x": torch.tensor([number, random.random(), torch.rand(())])}


def own_numbers():
    """The first worker runs out of samples early."""
    worker = get_worker_info()
    return range(SAMPLES) if worker is None else (range(400), range(400, SAMPLES))[worker.id]


class Stateless(IterableDataset):
    def __iter__(self):
        return map(load, own_numbers())


class Counting(IterableDataset):
    def __init__(self):
        self.position = 0

    def __iter__(self):
        for number in own_numbers()[self.position :]:
            self.position += 1
            yield load(number)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class KeepsLoadedPosition(Counting):
    def __iter__(self):
        self.position = getattr(self, "start", 0)
        yield from super().__iter__()

    def load_state_dict(self, state):
        self.start = state["position"]


class ForgetsItsBuffer(Counting):
    def __iter__(self):
        buffer, generator = [], random.Random(0)
        for sample in super().__iter__():
            buffer.append({"x": sample["x"][:1]})
            if len(buffer) > 20:
                yield buffer.pop(generator.randrange(20))
        yield from buffer


class LoadsOneBatchCorrectly(Counting):
    """Only the later samples show the error, because all of its variables have the right values."""

    def __iter__(self):
        correct_until = getattr(self, "correct_until", SAMPLES)
        for sample in super().__iter__():
            yield {"x": -sample["x"]} if self.position > correct_until else sample

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.correct_until = self.position + BATCH_SIZE


class FailsToLoad(Counting):
    def load_state_dict(self, state):
        self.position = 7
        raise NotImplementedError


class StopsEarly(Counting):
    """Like the next two, it omits state whose loss shows only hundreds of samples later."""

    def __iter__(self):
        for count, sample in enumerate(super().__iter__()):
            if count < 1180:
                yield sample


class HoldsBackRareSamples(Counting):
    def __iter__(self):
        rare = []
        for sample in super().__iter__():
            if sample["x"][0] in (10, 410):
                rare.append({"x": sample["x"].floor()})
            else:
                yield sample
        yield from rare


def without_duplicates():
    seen = set()

    def is_new(sample):
        size = len(seen)
        seen.add(int(sample["x"][0]) % 1180)
        return len(seen) > size

    class Filtered(Counting):
        def __iter__(self):
            yield from filter(is_new, super().__iter__())
            seen.clear()

    return Filtered()


def with_a_quota():
    global used
    used = 0

    class Limited(Counting):
        def __iter__(self):
            global used
            for sample in super().__iter__():
                used += 1
                if used < 1180:
                    yield sample
            used = 0

    return Limited()


def with_a_quota_in_the_class():
    class Limited(Counting):
        used = 0

        def __iter__(self):
            for sample in super().__iter__():
                type(self).used += 1
                if self.used < 1180:
                    yield sample
            type(self).used = 0

    return Limited()


def with_a_shared_list():
    global rare
    rare = []

    class Delayed(Counting):
        def __iter__(self):
            for sample in super().__iter__():
                if sample["x"][0] in (10, 410):
                    rare.append({"x": sample["x"].floor()})
                yield sample
            while rare:
                yield rare.pop()

    return Delayed()


def with_logs():
    global count, positions, totals
    count, positions, totals = 0, [], {"samples": 0}

    class Logged(Counting):
        def __iter__(self):
            global count
            for sample in super().__iter__():
                count += 1
                totals["samples"] += 1
                positions.append(self.position)
                yield sample

    return Logged()


class Cursor(Counting):
    def __next__(self):
        self.position += 1
        return load(next(iter(own_numbers()[self.position - 1 :])))


class StateInIterator(IterableDataset):
    def __iter__(self):
        return Cursor()


def hugging_face(*, shuffles):
    rows = pytest.importorskip("datasets").Dataset.from_dict({"x": range(SAMPLES)}).to_iterable_dataset(20)
    return (rows.shuffle(0, buffer_size=50) if shuffles else rows).map(lambda row: load(row["x"]))


def train(create_loader, directory=None, stop_at=None):
    """Return the batches that were trained on."""
    seed()
    model, loader, seen = torch.nn.Linear(1, 1), create_loader(), []
    optimizer = torch.optim.SGD(model.parameters())
    saver = directory and Checkpointer(directory, model, optimizer, loader=loader)
    LOADED.value = 0
    with suppress(SystemExit):
        for _ in saver.epochs(2) if saver else range(2):
            for batch in loader:
                seen.append((batch["x"].tolist(), torch.rand(()).item()))
                optimizer.step()
                if saver and saver.step == stop_at:
                    saver.request_stop()
    return seen


def check(create_loader, directory, *, is_exact):
    seen = train(create_loader, directory, 110)
    for stop_at in (111, 141, 142):
        seen += (new := train(create_loader, directory, stop_at))
        assert (LOADED.value - BATCH_SIZE * len(new) < 450) == is_exact
    assert seen + train(create_loader, directory) == train(create_loader)


WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}
"""Only forked workers share ``LOADED``."""
LOADERS = {
    "main": {},
    "workers": WORKERS,
    "persistent": {**WORKERS, "persistent_workers": True},
}


@pytest.mark.subset(
    "Counting-workers",
    "StateInIterator-persistent",
    "Stateless-main",
    "ForgetsItsBuffer-main",
    "FailsToLoad-main",
    "without_duplicates-main",
)
@pytest.mark.parametrize("loader", LOADERS)
@pytest.mark.parametrize(
    "stream",
    [
        Counting,
        KeepsLoadedPosition,
        StateInIterator,
        Stateless,
        ForgetsItsBuffer,
        LoadsOneBatchCorrectly,
        FailsToLoad,
        StopsEarly,
        HoldsBackRareSamples,
        without_duplicates,
        with_a_quota,
        with_a_quota_in_the_class,
        with_a_shared_list,
        with_logs,
    ],
)
def test_a_stream_continues_exactly_whether_or_not_its_state_is_complete(tmp_path, stream, loader):
    is_exact = stream in (Counting, KeepsLoadedPosition, StateInIterator, with_logs)
    check(lambda: DataLoader(stream(), BATCH_SIZE, **LOADERS[loader]), tmp_path, is_exact=is_exact)


@pytest.mark.subset
@pytest.mark.integration
@pytest.mark.parametrize("loader", LOADERS)
@pytest.mark.parametrize("dispatches", [False, True])
@pytest.mark.parametrize("shuffles", [False, True])
def test_a_hugging_face_stream_continues_exactly(tmp_path, shuffles, dispatches, loader):
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    accelerator.dataloader_config.dispatch_batches = True

    def create_loader():
        plain = DataLoader(hugging_face(shuffles=shuffles), BATCH_SIZE, **LOADERS[loader])
        return accelerator.prepare(plain) if dispatches else plain

    check(create_loader, tmp_path, is_exact=not shuffles)


@pytest.mark.release
@pytest.mark.integration
@pytest.mark.parametrize("features", ["exact", "exact workers", "inexact"])
def test_three_ranks_continue_a_stream_that_rank_0_reads_for_all(job, features):
    with serving("accelerate", __name__) as server:
        world = World(job, server, "dispatch", features)
        assert world.result("stopped", 3, "SIGTERM:30,SIGTERM:50", CHECKPOINTS="run") == world.result(
            "plain", 3
        )
    assert "another order" not in world.output


def test_a_long_replay_shows_its_progress(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(streams, "REPLY_S", 0.0)
    monkeypatch.setattr(progress, "FIRST_LINE_S", 0.0)
    for stop_at in (20, 21):
        train(partial(DataLoader, Stateless(), BATCH_SIZE), tmp_path, stop_at)
    assert "Reading the epoch again up to the saved position: 1 of 19 batches, about" in caplog.text
