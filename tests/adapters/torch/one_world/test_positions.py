"""What a resume of an unusual loader costs, and that a job says in advance if it may not be exact."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader

from procguard import Checkpointer
from procguard.adapters.torch.internals.loaders import existing_iterators
from procguard.adapters.torch.state import transforms
from procguard.adapters.torch.state.data import caveats, turns
from procguard.adapters.torch.state.data.recording import origin_choice
from procguard.adapters.torch.state.graph import ObjectGraph
from tests.adapters.torch.one_world.generated.sources import (
    KeepsIterator,
    Mixing,
    Samples,
    Sliced,
    Stream,
    Wrapper,
    ZipsCycle,
    endless,
)
from tests.adapters.torch.one_world.in_launcher import Crash, server  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("server"), pytest.mark.filterwarnings("ignore")]


def train(directory, loader, epochs=2, crash_at=None, every=1):
    seen = []
    state = {"unused": {}}
    with suppress(Crash), Checkpointer(directory, state=state, loader=loader, snapshot_every=every) as saver:
        for _ in saver.epochs(epochs):
            for batch in itertools.islice(loader, 5 - saver.first_batch):
                if saver.step == crash_at:
                    raise Crash
                seen.append(repr(batch))
                saver.end_step()
    return seen


class Counted(torch.utils.data.Dataset):
    loads = 0

    def __len__(self):
        return 5

    def __getitem__(self, index):
        Counted.loads += 1
        return index


@pytest.mark.parametrize(
    "create",
    [
        lambda: KeepsIterator(Counted(), shuffle=True),
        lambda: Sliced(endless(DataLoader(Counted(), shuffle=True))),
    ],
)
def test_a_late_resume_loads_no_earlier_epoch_and_needs_only_recent_turns(
    tmp_path, create, monkeypatch, caplog
):
    monkeypatch.setattr(turns, "TURNS_MAX", 8)
    torch.manual_seed(0)
    plain = create()
    expected = [repr(batch) for _ in range(40) for batch in plain]
    torch.manual_seed(0)
    train(tmp_path, create(), 40, crash_at=190, every=47)
    Counted.loads = 0
    rest = train(tmp_path, create(), 40)
    assert 10 <= len(rest) <= 12
    assert rest == expected[-len(rest) :]
    assert Counted.loads <= len(rest) + 4
    assert ", but" not in caplog.text


class ZipsItself(Wrapper):
    def __iter__(self):
        return zip(self.loaders[0], self.loaders[0], strict=True)


class ReadsInThread(Wrapper):
    def __iter__(self):
        with ThreadPoolExecutor() as pool:
            return iter(pool.submit(list, self.loaders[0]).result())


AT_FIRST_SNAPSHOT = {
    "OVERLAP": lambda: ZipsItself(DataLoader(range(4))),
    "UNORDERED": lambda: DataLoader(range(4), num_workers=2, in_order=False),
    "WORKER_LIST": lambda: DataLoader(Mixing(4), num_workers=1),
    "CYCLE": lambda: Sliced(itertools.cycle(DataLoader(range(4)))),
    "EARLY_ITERATOR": lambda: KeepsIterator(range(4)).start(),
    "OTHER_THREAD": lambda: ReadsInThread(DataLoader(range(4))),
}
LATER = {
    "IRREGULAR": lambda: Sliced(batch for batch in endless(DataLoader(range(4))) if batch != 2),
    "STREAM_LEFT_EARLY": lambda: DataLoader(Stream(Samples(20)), num_workers=2, persistent_workers=True),
}


@pytest.mark.parametrize("reason", AT_FIRST_SNAPSHOT | LATER)
def test_a_job_warns_once_if_its_resume_may_not_be_exact(tmp_path, reason, caplog):
    train(tmp_path, (AT_FIRST_SNAPSHOT | LATER)[reason]())
    assert caplog.text.count(getattr(caveats, reason)) == 1
    assert ("The job is protected" in caplog.text) == (reason in LATER)


def test_an_iterator_that_cannot_be_moved_is_not_read_again_without_limit(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(origin_choice, "REREAD_MAX", 10)
    train(tmp_path, KeepsIterator(Counted()).start(), 8, crash_at=37)
    Counted.loads = 0
    train(tmp_path, KeepsIterator(Counted()).start(), 8)
    assert Counted.loads == 5
    assert caveats.TRUNCATED in caplog.text


def test_a_cycle_inside_a_wrapper_is_named_at_the_first_snapshot(tmp_path, caplog):
    train(tmp_path, ZipsCycle(DataLoader(Samples(9)), DataLoader(Samples(4))))
    assert caveats.CYCLE in caplog.text
    assert "The job is protected" not in caplog.text


def test_a_cycle_around_a_followed_loader_is_named_at_the_first_snapshot(tmp_path, caplog):
    long, short = DataLoader(range(6)), DataLoader(range(3))
    with Checkpointer(tmp_path, state={"unused": {}}, loader=[long, short], snapshot_every=1) as saver:
        for _ in saver.epochs(1):
            for _ in zip(long, itertools.cycle(short)):
                saver.end_step()
    assert caveats.CYCLE in caplog.text
    assert "The job is protected" not in caplog.text


@pytest.mark.parametrize("keeps_iterator", [True, False])
def test_another_loader_is_named_only_if_one_pass_is_read_across_steps(tmp_path, caplog, keeps_iterator):
    loader, other = DataLoader(range(4)), DataLoader(range(9))
    with Checkpointer(tmp_path, state={"unused": {}}, loader=loader, snapshot_every=1) as saver:
        kept = iter(other)
        next(kept)
        for _ in saver.epochs(1):
            for _ in loader:
                next(kept if keeps_iterator else iter(other))
                saver.end_step()
    assert (caveats.UNFOLLOWED in caplog.text) == keeps_iterator


def test_an_iterator_from_before_the_checkpointer_is_named_at_the_first_snapshot(tmp_path, caplog):
    loader, other = DataLoader(range(4)), DataLoader(range(9))
    kept = iter(other)
    assert kept in existing_iterators()
    with Checkpointer(tmp_path, state={"unused": {}}, loader=[loader, other], snapshot_every=1) as saver:
        for _ in saver.epochs(1):
            for _ in loader:
                next(kept)
                saver.end_step()
    assert caveats.UNFOLLOWED in caplog.text
    assert "The job is protected" not in caplog.text


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda dataset: vars(dataset).update(transform=lambda row: -row), "dataset.transform"),
        (lambda dataset: dataset.transform.transforms.append(torch.neg), "dataset.transform.transforms"),
        (lambda dataset: dataset.files.reverse(), "dataset.files"),
        (lambda dataset: vars(dataset).update(lock=threading.Lock(), cache=dataset.files.copy()), None),
    ],
)
def test_a_change_to_the_data_that_cannot_be_saved_is_named_but_a_cache_is_not(
    tmp_path, caplog, change, named
):
    loader = DataLoader(Samples(4))
    loader.dataset.files = [(f"{index}.jpg", index) for index in range(1000)]
    loader.dataset.transform.transforms.append(torch.abs)
    with Checkpointer(tmp_path, state={"unused": {}}, loader=loader, snapshot_every=1) as saver:
        for _ in saver.epochs(1):
            change(loader.dataset)
            for _ in loader:
                saver.end_step()
    assert (caveats.UNSAVED_DATA.format(named) if named else "The job is protected") in caplog.text


def test_a_checkpoint_cannot_name_foreign_code_as_a_transform():
    graph = ObjectGraph({"dataset": Samples(2)})
    assert transforms.script_function("shutil:rmtree") is None
    assert transforms.script_function(f"{__name__}:torch.load") is None
    assert not any(transforms.can_create(kind, graph) for kind in (partial, pytest.MarkDecorator, Samples))
