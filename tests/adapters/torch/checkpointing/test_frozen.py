"""Frozen parameters are not copied or written again while they are unchanged, and are never saved stale."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from procguard.snapshots import shared_files
from tests.harness.waiting import until

pytest.importorskip("torch")

import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing import frozen
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.snapshots import keeper
from procguard.snapshots.slots import snapshots_in
from procguard.system.page_writes import PageWrites
from tests.adapters.torch.checkpointing.runs import exported

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)"),
]

WIDTH = 600


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.teacher, self.tied = (nn.Linear(WIDTH, WIDTH).requires_grad_(False) for _ in range(3))
        self.tied.weight = self.base.weight
        self.head = nn.Linear(WIDTH, 1)


class FineTuning:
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
        newest = snapshots_in(self.checkpointer._session._snapshots._memory.slots)[0]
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
        jobs.append(FineTuning(tmp_path, snapshot_every=1))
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


def require_tracking():
    try:
        PageWrites().close()
    except OSError as error:
        pytest.skip(str(error))


def test_an_unchanged_parameter_is_not_copied_again_even_after_one_change(start):
    require_tracking()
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


def save(path, change=lambda model: None):
    """Resume, train one step, and return the checkpoint, after checking it with stock ``dcp.load``."""
    job = FineTuning(path, keep_checkpoints=2)
    change(job.model)
    job.step()
    job.checkpointer.close()
    checkpoint, state = max(path.glob("step-*.dcp")), {"model": Adapted().state_dict()}
    dcp.load(state, checkpoint_id=checkpoint)
    torch.testing.assert_close(state["model"], job.model.state_dict(), rtol=0, atol=0)
    return checkpoint


def own_layers(checkpoint):
    """Return how many layers' worth of bytes a checkpoint does not share."""
    files = [each.stat() for each in checkpoint.iterdir()]
    return round(sum(each.st_size for each in files if each.st_nlink == 1) / (4 * WIDTH * WIDTH))


def test_checkpoints_share_frozen_parameters_and_a_copy_of_one_resumes(tmp_path):
    assert [own_layers(save(tmp_path / "job")) for _ in range(4)] == [2, 0, 0, 0]
    saved = FineTuning(tmp_path / "job")
    saved.checkpointer.close()
    shutil.copytree(tmp_path / "job/step-000000004.dcp", copy := tmp_path / "copy/step-000000004.dcp")
    shutil.rmtree(tmp_path / "job")
    resumed = FineTuning(copy.parent)
    resumed.checkpointer.close()
    torch.testing.assert_close(resumed.model.state_dict(), saved.model.state_dict(), rtol=0, atol=0)
    # A reader of format 1 would look for all chunks in one file.
    assert json.loads((copy / "manifest.json").read_text())["checkpoint"]["format"] == 2


def test_a_frozen_parameter_that_keeps_changing_does_not_stop_the_sharing_of_the_others(tmp_path):
    def average(model):
        model.teacher.weight.data[-1, -1] += 1

    assert [own_layers(save(tmp_path, average)) for _ in range(4)] == [2, 2, 1, 1]


@pytest.mark.parametrize("damage", ["header", "data", "truncated", "deleted", "index"])
def test_a_damaged_file_is_not_linked(tmp_path, damage):
    def spoil(_):
        file = max(first.iterdir(), key=lambda each: each.stat().st_size)
        content = bytearray(file.read_bytes())
        content[0 if damage == "header" else len(content) // 4] ^= 1
        if damage == "deleted":
            file.unlink()
        elif damage == "index":
            (first / "procguard-0.json").write_text("{")
        elif damage == "truncated":
            os.truncate(file, len(content) - 1)
        else:
            file.write_bytes(content)

    first = save(tmp_path)
    assert own_layers(save(tmp_path, spoil)) == 2
    assert own_layers(save(tmp_path)) == 0


@pytest.mark.parametrize("event", ["nothing", "changed weight", "modified file"])
def test_a_later_checkpoint_of_a_process_reads_back_only_what_may_have_changed(tmp_path, monkeypatch, event):
    require_tracking()
    compared, find = set(), shared_files.SharedFiles._compare_with_file
    monkeypatch.setattr(
        shared_files.SharedFiles, "_compare_with_file", lambda *each: compared.add(each[1].key) or find(*each)
    )
    job = FineTuning(tmp_path, checkpoint_every=1)
    job.model.teacher.weight.data[9, 9] = torch.inf
    job.step()
    (first,) = until(lambda: list(tmp_path.glob("step-*.dcp")))
    if event == "changed weight":
        job.model.base.weight.data[WIDTH // 2, 7] += 1
    elif event == "modified file":
        file = max(first.iterdir(), key=lambda each: each.stat().st_size)
        file.write_bytes(bytes(file.stat().st_size))
        os.utime(file, (0, file.stat().st_mtime + 1))  # the clock of a file system is coarse
    job.step()
    job.checkpointer.close()
    expected = {"nothing": [], "changed weight": ["base"], "modified file": ["base", "teacher"]}[event]
    assert sorted(key.split(".")[1] for key in compared if key.endswith("weight")) == expected
    second = tmp_path / "step-000000002.dcp"
    assert own_layers(second) == (2 if expected else 0)
    assert json.loads((second / "procguard-0.json").read_text())["non_finite"] == ["model.teacher.weight"]
    dcp.load(state := {"model": Adapted().state_dict()}, checkpoint_id=second)
    torch.testing.assert_close(state["model"], job.model.state_dict(), rtol=0, atol=0)


def test_the_last_checkpoint_with_finite_frozen_parameters_is_kept(tmp_path):
    finite = save(tmp_path)
    for _ in range(3):
        job = FineTuning(tmp_path, keep_checkpoints=1)
        job.model.teacher.weight.data[-1, -1] = torch.nan
        job.step()
        job.checkpointer.close()
    assert sorted(tmp_path.glob("step-*")) == [finite, tmp_path / "step-000000004.dcp"]


def test_without_hard_links_each_checkpoint_is_written_in_full(tmp_path, monkeypatch):
    def link(*_):
        raise OSError(errno.EOPNOTSUPP, "no links")

    monkeypatch.setattr(os, "link", link)
    assert [own_layers(save(tmp_path)) for _ in range(2)] == [2, 2]


@pytest.mark.release
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_two_ranks_that_are_killed_end_like_an_uninterrupted_torchrun_job(tmp_path, layout):
    script = Path(__file__).with_name("frozen_trainer.py")
    for launcher, name in (("torch.distributed.run", "plain"), ("procguard.agent", "killed")):
        options = ["--standalone", "--nproc-per-node=2", "--max-restarts=1"]
        command = [sys.executable, "-m", launcher, *options, script, layout, name]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=600)
    assert (tmp_path / "marker").exists()
    expected = torch.load(tmp_path / "plain.pt", weights_only=True)
    torch.testing.assert_close(exported(tmp_path / "killed"), expected, rtol=0, atol=0)
    assert any(each.stat().st_nlink > 1 for each in (tmp_path / "killed/step-000000020.dcp").iterdir())
