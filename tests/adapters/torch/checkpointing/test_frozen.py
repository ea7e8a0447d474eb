"""Frozen parameters are not copied or written again while they are unchanged, and are never saved stale."""

from __future__ import annotations

import ctypes
import errno
import os
from contextlib import closing

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing import frozen
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.snapshots import keeper
from procguard.snapshots.slots import snapshots_in
from procguard.system.page_writes import PageWrites

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")

WIDTH = 600


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.teacher, self.tied = (nn.Linear(WIDTH, WIDTH).requires_grad_(False) for _ in range(3))
        self.tied.weight = self.base.weight
        self.head = nn.Linear(WIDTH, 1)


class Job:
    def __init__(self, path, **options):
        self.model = Adapted()
        self.optimizer = torch.optim.AdamW(self.model.head.parameters())
        self.checkpointer = Checkpointer(path, self.model, self.optimizer, **options)

    def step(self):
        self.model.head(self.model.base(torch.ones(WIDTH))).sum().backward()
        self.optimizer.step()
        self.checkpointer.end_step()
        self.checkpointer.wait()

    def snapshot(self):
        """Return the slot with the snapshot of the current step, and its chunks of the model by key."""
        newest = snapshots_in(self.checkpointer._snapshots._slots)[0]
        assert newest.step == self.checkpointer.step
        chunks = [each for each in newest.parts[0].chunks if each.key.startswith("model.")]
        return newest.by_rank[0], {each.key.removeprefix("model."): each for each in chunks}

    def assert_steps_are_exact(self, steps):
        for _ in range(steps):
            self.step()
            held, chunks = self.snapshot()
            for key, value in self.model.state_dict().items():
                is_equal = b"".join(held.read(chunks[key])) == bytes(bytes_of(value.contiguous()))
                assert is_equal, (key, self.checkpointer.step)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a job with a snapshot in every step."""
    jobs = []

    def start():
        jobs.append(Job(tmp_path, snapshot_every=1))
        return jobs[-1]

    with closing(keeper.SnapshotKeeper()) as snapshot_keeper:
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, snapshot_keeper.environment[keeper.SOCKET_ENV_VAR])
        yield start
        for job in jobs:
            job.checkpointer.close()


def swap(model):
    model.base.weight.data, model.teacher.weight.data = model.teacher.weight.data, model.base.weight.data


CHANGES = {
    "in place": lambda model: model.base.weight.mul_(2),
    "load_state_dict": lambda model: model.load_state_dict(Adapted().state_dict()),
    "new parameter": lambda model: setattr(model, "teacher", Adapted().teacher),
    "new data": lambda model: setattr(model.base.weight, "data", torch.randn(WIDTH, WIDTH)),
    "swapped data": swap,
    "transposed data": lambda model: setattr(model.base.weight, "data", model.base.weight.data.T),
    "data": lambda model: model.base.weight.data.mul_(2),
    "one element": lambda model: model.base.weight.data[WIDTH // 2, 7].add_(1),
    "first element": lambda model: model.base.weight.data[0, 0].add_(1),
    "last element": lambda model: model.base.weight.data[-1, -1].add_(1),
    "numpy": lambda model: model.base.weight.numpy()[WIDTH // 2].fill(3),
    "raw pointer": lambda model: ctypes.memset(model.teacher.weight[WIDTH // 2].data_ptr(), 1, 4),
    "dtype": lambda model: model.teacher.half(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_every_buffer_gets_a_frozen_parameter_that_changed(start, change):
    job = start()
    job.assert_steps_are_exact(4)
    CHANGES[change](job.model)
    job.assert_steps_are_exact(4)


@pytest.mark.parametrize("is_tracked", [True, False])
def test_a_moving_average_through_an_old_numpy_view_is_exact_with_and_without_tracking(
    start, monkeypatch, is_tracked
):
    def forbidden():
        raise OSError(errno.EPERM, "seccomp")

    if not is_tracked:
        monkeypatch.setattr(frozen, "PageWrites", forbidden)
    job = start()
    view = job.model.teacher.weight.numpy()
    for step in range(30):
        if step < 8 or step % 7 == 0:
            view *= 0.9
        job.assert_steps_are_exact(1)


def test_an_unchanged_parameter_is_not_copied_again_even_after_one_change(start):
    try:
        PageWrites().close()
    except OSError as error:
        pytest.skip(str(error))
    job = start()
    job.assert_steps_are_exact(3)
    job.model.load_state_dict(Adapted().state_dict())
    job.assert_steps_are_exact(3)
    for expects_mark in (False, True):  # each round visits all three buffers
        for _ in range(3):
            job.step()
            held, chunks = job.snapshot()
            middle = chunks["base.weight"].start + 2 * WIDTH * WIDTH
            if expects_mark:
                assert os.pread(held.slot.descriptor, 4, middle) == b"mark"
            os.pwrite(held.slot.descriptor, b"mark", middle)
