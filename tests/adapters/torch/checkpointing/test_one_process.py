"""Checkpointing in a single training process: what is restored, what is rejected, and resource failures.

A checkpoint is stored on disk. A snapshot is a copy of the training state in memory buffers. The snapshot
keeper holds a node's snapshots while the training processes restart. Checkpointing is enabled by
``prepare()``, which wraps the model, optimizer and loader, or by a ``Checkpointer``.
"""

from __future__ import annotations

import errno
import gc
import random
import re
import shutil
import signal
import threading
import zlib
from collections import Counter, OrderedDict
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.torch import Checkpointer, prepare
from procguard.adapters.torch.checkpointing import disk_writes
from procguard.adapters.torch.checkpointing.saving import background, copying
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.client import step as step_package
from procguard.client.membership.lone_membership import LoneMembership
from procguard.errors import CheckpointError, UnsupportedState, UsageError
from procguard.snapshots import keeper, layouts
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.checkpointing.runs import assert_equals_reference
from tests.harness.waiting import until

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")


class Crash(Exception):
    pass


class Box:
    """A stateful object whose state dict is an arbitrary value."""

    def __init__(self, value=None):
        self.value = value

    def state_dict(self):
        return self.value

    def load_state_dict(self, value):
        self.value = value


@pytest.fixture
def snapshot_keeper(monkeypatch):
    """Yield a snapshot keeper that training in this process connects to."""
    with closing(keeper.SnapshotKeeper()) as snapshot_keeper:
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, snapshot_keeper.environment[keeper.SOCKET_ENV_VAR])
        yield snapshot_keeper


def train(path, steps, *, dropout=0.0, width=7, after_step=lambda manager: None, **options):
    """Train up to step ``steps``. Return the model and the step from which training resumed."""
    model, data = trainer.setup(dropout, width)
    optimizer, scheduler = trainer.optimizers(model)
    batches = DataLoader(data, trainer.GLOBAL_BATCH)
    manager, model, optimizer, loader = prepare(
        model, optimizer, batches, scheduler, checkpoint_dir=path, **options
    )
    first = manager.current_step()
    try:
        while manager.current_step() < steps:
            inputs, targets = loader.take()
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            after_step(manager)
    finally:
        manager.shutdown()
    return model.module, first


def crash_at(step):
    def after_step(manager):
        if manager.current_step() == step:
            raise Crash

    return after_step


def contents(path):
    return {each: each.is_file() and each.read_bytes() for each in path.rglob("*")}


def assert_same(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)


def test_a_checkpoint_can_be_read_with_plain_torch_distributed_checkpoint(tmp_path):
    train(tmp_path, 5)
    place = CheckpointDirectory(tmp_path).dir_of(5)
    assert_equals_reference(place, 5)
    dcp_to_torch_save(place, tmp_path / "whole.pt")
    whole = torch.load(tmp_path / "whole.pt", weights_only=True)
    torch.testing.assert_close(whole["model"], dict(trainer.reference(5)[0].state_dict()))
    assert (whole["progress"]["step"], whole["state"]["scheduler"]["last_epoch"]) == (5, 5)


def test_a_resumed_run_with_dropout_equals_an_uninterrupted_one_bit_for_bit(tmp_path):
    expected, _ = train(None, 12, dropout=0.5)
    train(tmp_path, 7, dropout=0.5)
    model, first = train(tmp_path, 12, dropout=0.5)
    assert first == 7
    assert_same(model, expected)


def test_training_resumes_from_an_archived_checkpoint_in_format_version_1(tmp_path):
    shutil.unpack_archive(Path(__file__).with_name("format-1.zip"), tmp_path)
    _, first = train(tmp_path, 12)
    assert first == 5
    assert_equals_reference(CheckpointDirectory(tmp_path).dir_of(12), 12)


def test_rerunning_a_finished_job_leaves_the_weights_and_the_checkpoint_files_unchanged(tmp_path):
    expected, _ = train(tmp_path, 5)
    before = contents(tmp_path)
    for limit in (5, 3):
        assert_same(train(tmp_path, limit)[0], expected)
    assert contents(tmp_path) == before


def test_keep_checkpoints_deletes_older_checkpoints_but_not_unrelated_directories(tmp_path):
    (tmp_path / "step-000000001").mkdir()
    for steps in range(1, 5):
        train(tmp_path, steps, keep_checkpoints=2)
    visible = sorted(each.name for each in tmp_path.glob("step-*"))
    assert visible == ["step-000000001", "step-000000003.dcp", "step-000000004.dcp"]
    assert list((tmp_path / layouts.STAGING).iterdir()) == []


def flip(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 2
    path.write_bytes(content)


@pytest.mark.parametrize(
    "damage",
    [
        lambda place, start: flip(place / "__0_0.distcp", start),
        lambda place, start: flip(place / "procguard-0.json", 200),
        lambda place, start: flip(
            place / "manifest.json", (place / "manifest.json").read_text().index(":1,") + 1
        ),
        lambda place, start: (place / "__0_0.distcp").write_bytes(b""),
        lambda place, start: (place / "__0_0.distcp").unlink(),
        lambda place, start: (place / "manifest.json").unlink(),
    ],
    ids=["tensor bit", "index bit", "format bit", "truncated", "no data", "no manifest"],
)
def test_training_resumes_from_the_previous_checkpoint_if_the_newest_is_damaged(tmp_path, damage, caplog):
    train(tmp_path, 4)
    train(tmp_path, 8)
    checkpoints = CheckpointDirectory(tmp_path)
    chunk = next(each for each in checkpoints.read(8)[0][0].chunks if each.key.endswith("3.weight.exp_avg"))
    damage(checkpoints.dir_of(8), chunk.start)
    assert train(tmp_path, 8)[1] == 4
    assert f"{checkpoints.dir_of(8)}, which is damaged" in caplog.text
    assert_equals_reference(checkpoints.dir_of(8), 8)
    assert len(list(tmp_path.glob("*.damaged-*"))) == 1


def test_resuming_raises_instead_of_training_from_scratch_if_all_checkpoints_are_damaged(tmp_path):
    train(tmp_path, 4)
    (CheckpointDirectory(tmp_path).dir_of(4) / "__0_0.distcp").write_bytes(b"")
    before = contents(tmp_path)
    with pytest.raises(CheckpointError, match="damaged"):
        train(tmp_path, 8)
    assert contents(tmp_path) == before


def test_a_checkpoint_in_a_newer_format_raises_instead_of_falling_back_to_an_older_checkpoint(tmp_path):
    train(tmp_path, 2)
    train(tmp_path, 4)
    manifest = b'{"format": 99}'
    sealed = b'{"crc32":%d,"checkpoint":%s}' % (zlib.crc32(manifest), manifest)
    (CheckpointDirectory(tmp_path).dir_of(4) / "manifest.json").write_bytes(sealed)
    before = contents(tmp_path)
    with pytest.raises(UsageError, match="format 99"):
        train(tmp_path, 8)
    assert contents(tmp_path) == before


def test_a_checkpoint_with_different_parameter_shapes_is_rejected_and_left_unchanged(tmp_path):
    train(tmp_path, 2)
    before = contents(tmp_path)
    with pytest.raises(UsageError, match=r"0\.weight") as error:
        train(tmp_path, 4, width=8)
    assert str(tmp_path) in str(error.value)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.RMSprop])
def test_a_checkpoint_from_a_different_optimizer_class_is_rejected(tmp_path, kind):
    train(tmp_path, 2)
    model, _ = trainer.setup()
    with pytest.raises(UsageError, match="optimizer"):
        prepare(model, kind(model.parameters(), lr=0.1), None, checkpoint_dir=tmp_path)


@pytest.mark.parametrize(
    "options",
    [
        {"checkpoint_dir": ""},
        {"checkpoint_dir": 3},
        {"checkpoint_dir": "ftp://bucket/run"},
        {"checkpoint_dir": __file__},
        {"checkpoint_every": 0},
        {"checkpoint_every": 1.5},
        {"checkpoint_every": timedelta(0)},
        {"keep_checkpoints": 0},
        {"snapshot_every": True},
        {"snapshot_buffers": 4},
        {"stop_signals": "SIGUSR2"},
        {"snapshot_every": 1, "checkpoint_dir": None},
    ],
    ids=str,
)
def test_an_invalid_checkpoint_option_raises_a_usage_error_that_names_the_option(tmp_path, options):
    model, _ = trainer.setup()
    with pytest.raises(UsageError, match=next(iter(options))):
        prepare(model, trainer.optimizers(model)[0], None, **{"checkpoint_dir": tmp_path} | options)


@pytest.mark.parametrize("variable", ["NUM_REPLICA_GROUPS", "REPLICA_GROUP_ID", "REPLICA_ID"])
def test_a_job_with_several_replicas_requires_a_lighthouse_address(tmp_path, monkeypatch, variable):
    """The lighthouse is the server that coordinates replicas. Without its address, ``prepare()`` raises."""
    monkeypatch.setenv(variable, "2")
    with pytest.raises(UsageError, match="no lighthouse address"):
        train(tmp_path, 1)


def test_request_stop_saves_a_checkpoint_and_exits_with_code_143(tmp_path):
    with pytest.raises(SystemExit) as stopped:
        train(tmp_path, 100, after_step=lambda manager: manager.request_stop())
    assert stopped.value.code == 143
    assert_equals_reference(CheckpointDirectory(tmp_path).dir_of(2), 2)


def test_random_numbers_continue_unchanged_across_a_stop_and_a_resume_without_a_data_loader(tmp_path):
    """The checkpoint must hold the RNG state from before the next step draws its inputs."""

    def train_and_record_random_inputs(stop_at):
        torch.manual_seed(0)
        model = nn.Linear(2, 1)
        optimizer, drawn = torch.optim.SGD(model.parameters(), 0.1), {}
        manager, model, optimizer, _ = prepare(model, optimizer, None, checkpoint_dir=tmp_path)
        with suppress(SystemExit):
            while (step := manager.current_step()) < 6:
                optimizer.zero_grad()
                drawn[step] = torch.rand(2)
                model(drawn[step]).sum().backward()
                optimizer.step()
                if step == stop_at:
                    manager.request_stop()
            manager.shutdown()
        return drawn

    first = train_and_record_random_inputs(stop_at=1)
    drawn = first | train_and_record_random_inputs(stop_at=None)
    torch.manual_seed(0)
    nn.Linear(2, 1)
    assert len(first) < 6
    torch.testing.assert_close(drawn, {step: torch.rand(2) for step in range(6)})


def test_a_checkpoint_dir_that_points_at_one_checkpoint_instead_of_its_parent_is_rejected(tmp_path):
    train(tmp_path, 2)
    with pytest.raises(UsageError, match="is a single checkpoint"):
        train(CheckpointDirectory(tmp_path).dir_of(2), 4)


def test_the_checkpointer_warns_on_exit_if_an_optimizer_step_was_not_followed_by_end_step(tmp_path, caplog):
    model, _ = trainer.setup()
    optimizer = trainer.optimizers(model)[0]
    with Checkpointer(tmp_path, model, optimizer):
        optimizer.step()
    assert "call end_step()" in caplog.text


def test_every_supported_value_type_is_restored_from_a_checkpoint(tmp_path):
    values = {
        "numbers": [None, True, 2**70, -(2**60), 0.1, float("inf"), -0.0],
        "text": ("é\ud800", b"\x00\xff", ""),
        "mappings": OrderedDict(b=Counter({1: 2}), a={}, c={1: "int", "1": "str"}),
        "numpy": [np.arange(6).reshape(2, 3).T, np.array(["ab"]), np.float32(1.5), np.array(3), np.zeros(0)],
        "tensors": (
            torch.ones(2, 3).t().bfloat16(),
            torch.tensor(True),
            torch.zeros(0, 4),
            torch.tensor([1j]),
        ),
        "a.b": torch.tensor(1),
        "a": {"b": torch.tensor(2)},
    }
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with Checkpointer(tmp_path, model, optimizer, {"box": Box(values)}) as checkpointer:
        checkpointer.end_step()
        draws = random.random(), np.random.rand(), torch.rand(1)
        random.seed(1), np.random.seed(1), torch.manual_seed(1)
    with Checkpointer(tmp_path, model, optimizer, {"box": (box := Box())}):
        assert (random.random(), np.random.rand(), torch.rand(1)) == draws
    assert repr(box.value) == repr(values)
    dcp_to_torch_save(CheckpointDirectory(tmp_path).dir_of(1), tmp_path / "whole.pt")


def test_an_unserializable_state_value_raises_an_error_that_names_its_key(tmp_path):
    with pytest.raises(UnsupportedState, match=r"state\.user\.when"):
        train(tmp_path, 3, state_dict=lambda: {"when": timedelta(1)}, load_state_dict=print)


def test_tied_weights_are_stored_once_and_keys_have_no_torch_compile_prefix(tmp_path):
    model = nn.Sequential(nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False))
    model[1].weight = model[0].weight
    with Checkpointer(
        tmp_path, torch.compile(model, backend="eager"), torch.optim.SGD(model.parameters())
    ) as checkpointer:
        checkpointer.end_step()
    chunks = {each.key: each.start for each in CheckpointDirectory(tmp_path).read(1)[0][0].chunks}
    assert chunks["model.0.weight"] == chunks["model.1.weight"]


class Numbers(IterableDataset):
    position = 0

    def __iter__(self):
        while self.position < 40:
            self.position += 1
            yield torch.tensor([float(self.position)])

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def batches_seen(path, steps, data, batch_size=4):
    """Train up to step ``steps``. Return the samples of this run and the final loss scale."""
    model, seen = nn.Linear(1, 1), []
    optimizer, scaler = (
        torch.optim.SGD(model.parameters(), 1e-6),
        torch.amp.GradScaler("cpu", 4, growth_interval=2),
    )
    manager, model, optimizer, loader = prepare(
        model, optimizer, DataLoader(data, batch_size), checkpoint_dir=path
    )
    manager.register_state_dict_fn("scaler", scaler.load_state_dict, scaler.state_dict)
    while manager.current_step() < steps:
        seen += (batch := loader.take()).flatten().tolist()
        optimizer.zero_grad()
        scaler.scale(model(batch).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    manager.shutdown()
    return seen, scaler.get_scale()


def test_a_resume_restores_the_iterable_dataset_position_and_a_grad_scaler_registered_after_prepare(tmp_path):
    expected, scale = batches_seen(None, 13, Numbers())
    first, _ = batches_seen(tmp_path, 3, Numbers())
    assert batches_seen(tmp_path, 13, Numbers()) == (expected[len(first) :], scale)


def test_resuming_with_a_different_batch_size_continues_at_the_next_unseen_sample(tmp_path):
    data = torch.arange(40.0).unsqueeze(1)
    batches_seen(tmp_path, 3, data)
    assert batches_seen(tmp_path, 5, data, batch_size=2)[0] == [12, 13, 14, 15]


def test_a_finished_epoch_stays_finished_after_resuming_with_a_different_batch_size(tmp_path):
    def steps_trained(batch_size):
        model, data = trainer.setup()
        manager, model, optimizer, loader = prepare(
            model, trainer.optimizers(model)[0], DataLoader(data, batch_size), checkpoint_dir=tmp_path
        )
        steps = 0
        while loader.epoch < 1:
            for inputs, targets in loader:
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs), targets).backward()
                steps += optimizer.step()
        manager.shutdown()
        return steps

    assert [steps_trained(12), steps_trained(16)] == [5, 0]


def unfreezing(path, steps, api, should_unfreeze):
    """Train the last layer. Unfreeze the first layer at the first step that satisfies the predicate."""
    model, data = trainer.setup()
    body = list(model[0].requires_grad_(False).parameters())
    optimizer, first, is_added = torch.optim.AdamW(model[3].parameters(), lr=0.01), 0, False
    if api == "prepare":
        manager, model, optimizer, _ = prepare(model, optimizer, None, checkpoint_dir=path)
        first, end_step, close = manager.current_step(), lambda: None, manager.shutdown
    elif api == "Checkpointer":
        checkpointer = Checkpointer(path, model, optimizer)
        first, end_step, close = checkpointer.step, checkpointer.end_step, checkpointer.close
    else:
        end_step = close = lambda: None
    for step in range(first, steps):
        if should_unfreeze(step) and not is_added:
            is_added = True
            optimizer.add_param_group({"params": (each.requires_grad_() for each in body), "lr": 0.002})
        optimizer.zero_grad()
        inputs, targets = trainer.batch_of(data, step)
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        end_step()
    close()
    return getattr(model, "module", model)


@pytest.mark.parametrize("api", ["prepare", "Checkpointer"])
@pytest.mark.parametrize(
    "should_unfreeze", [lambda step: step == 3, lambda step: step >= 3], ids=["at", "from"]
)
def test_parameter_groups_that_were_added_during_training_are_restored(tmp_path, api, should_unfreeze):
    for steps in (5, 7, 9):
        model = unfreezing(tmp_path, steps, api, should_unfreeze)
    assert_same(model, unfreezing(None, 9, "plain", should_unfreeze))


def test_resuming_is_rejected_if_the_script_no_longer_creates_a_parameter_group(tmp_path):
    model, _ = trainer.setup()
    groups = [{"params": model[3].parameters()}, {"params": model[0].parameters()}]
    with Checkpointer(tmp_path, model, torch.optim.AdamW(groups)) as checkpointer:
        checkpointer.end_step()
    with pytest.raises(UsageError, match="parameter groups"):
        Checkpointer(tmp_path, model, torch.optim.AdamW(model[3].parameters()))


def test_a_snapshot_is_not_affected_by_in_place_changes_during_the_next_forward_pass(
    tmp_path, snapshot_keeper, monkeypatch
):
    """The background copy is delayed until after the next forward pass.

    That pass modifies BatchNorm statistics and the weight of an ``Embedding`` with ``max_norm``. The restored
    model must have the values from the end of the previous step.
    """

    def build():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(4, 4, max_norm=0.5), nn.BatchNorm1d(4))
        return model, torch.optim.SGD(model.parameters(), 0.01)

    monkeypatch.setattr(background, "is_worth_overlapping", lambda _: True)
    # ``end_step`` itself waits for the first snapshot, before it calls the job protected.
    has_computed, seal = threading.Semaphore(1), copying.Copier._seal
    monkeypatch.setattr(copying.Copier, "_seal", lambda *each: has_computed.acquire() and seal(*each))
    model, optimizer = build()
    with pytest.raises(Crash), Checkpointer(tmp_path, model, optimizer, snapshot_every=1) as checkpointer:
        for step in range(7):
            expected = {key: value.clone() for key, value in model.state_dict().items()}
            optimizer.zero_grad()
            model(torch.arange(4)).pow(3).sum().backward()
            if step > 1:
                has_computed.release()
            if step == 6:
                raise Crash
            optimizer.step()
            model[0].weight.detach().mul_(2)  # makes the next forward pass renormalize the embedding
            checkpointer.end_step()
    model, optimizer = build()
    with Checkpointer(tmp_path, model, optimizer) as checkpointer:
        assert checkpointer.step == 6
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


def test_a_snapshot_whose_loading_crashes_twice_is_skipped_in_favor_of_the_previous_snapshot(
    tmp_path, snapshot_keeper, caplog
):
    is_poisoned = Box(False)

    def poison_step_6(manager):
        is_poisoned.value = manager.current_step() == 6
        crash_at(7)(manager)

    def load(value):
        if value:
            raise Crash

    options = {"snapshot_every": 1, "state_dict": is_poisoned.state_dict, "load_state_dict": load}
    for after_step in (poison_step_6, print, print):
        with pytest.raises(Crash):
            train(tmp_path, 12, after_step=after_step, **options)
    assert train(tmp_path, 12, **options)[1] == 5
    assert "Skipping the snapshot of step 6" in caplog.text
    assert_equals_reference(CheckpointDirectory(tmp_path).dir_of(12), 12)


def test_training_resumes_from_a_snapshot_after_the_keepers_socket_directory_is_deleted(
    tmp_path, snapshot_keeper, monkeypatch
):
    with pytest.raises(Crash):
        train(tmp_path, 8, after_step=crash_at(5), snapshot_every=1)
    shutil.rmtree(Path(snapshot_keeper.environment[keeper.SOCKET_ENV_VAR]).parent)
    monkeypatch.setenv(keeper.SOCKET_ENV_VAR, snapshot_keeper.environment[keeper.SOCKET_ENV_VAR])
    assert train(tmp_path, 8)[1] == 4


def test_closing_the_snapshot_keeper_writes_the_newest_snapshot_to_disk_as_a_checkpoint(
    tmp_path, snapshot_keeper
):
    with pytest.raises(Crash):
        train(tmp_path, 12, snapshot_every=1, after_step=crash_at(7))
    assert CheckpointDirectory(tmp_path).steps() == []
    snapshot_keeper.close()
    assert_equals_reference(CheckpointDirectory(tmp_path).dir_of(6), 6)


@pytest.mark.parametrize("buffers_that_fit", [0, 1])
def test_with_too_little_memory_fewer_snapshot_buffers_are_used_and_checkpoints_are_still_written(
    tmp_path, snapshot_keeper, monkeypatch, caplog, buffers_that_fit
):
    spare = iter([1 << 30] * buffers_that_fit)
    monkeypatch.setattr(copying, "spare_bytes", lambda processes: next(spare, 0))
    statuses = []

    def after_step(manager):
        if manager.current_step() == 7:
            until(lambda: CheckpointDirectory(tmp_path).steps())
        statuses.append(manager.checkpoint_status())

    train(tmp_path, 9, checkpoint_every=6, after_step=after_step)
    assert statuses[-1].buffers == buffers_that_fit
    assert "does not fit in memory" in caplog.text
    for step in (6, 9):
        assert_equals_reference(CheckpointDirectory(tmp_path).dir_of(step), step)


def test_on_a_full_disk_training_continues_and_only_the_final_checkpoint_raises(tmp_path, monkeypatch):
    """Failed periodic checkpoints appear in ``checkpoint_status()``. Existing checkpoints stay intact."""
    train(tmp_path, 2)
    before, errors = contents(tmp_path), []

    def raise_disk_full(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    def after_step(manager):
        errors.append(manager.checkpoint_status().error)
        until(lambda: not any(each.name == "procguard-writer" for each in threading.enumerate()))

    monkeypatch.setattr(layouts.SyncedFile, "sync", raise_disk_full)
    with pytest.raises(CheckpointError, match="No space left"):
        train(tmp_path, 9, checkpoint_every=3, after_step=after_step)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL, "the Manager has shut down"
    assert len(errors) == 7
    assert "No space left" in errors[-1]
    assert {path: data for path, data in contents(tmp_path).items() if data} == {
        path: data for path, data in before.items() if data
    }


@pytest.mark.parametrize("buffers", [0, 2])
def test_a_hung_checkpoint_write_is_reported_in_the_status_and_does_not_block_training(
    tmp_path, snapshot_keeper, monkeypatch, buffers
):
    responds, write = threading.Event(), layouts.SyncedFile.write
    monkeypatch.setattr(layouts.SyncedFile, "write", lambda *each: responds.wait() and write(*each))
    monkeypatch.setattr(disk_writes, "STALL_S", 0.05)
    statuses = []

    def after_step(manager):
        statuses.append(manager.checkpoint_status())
        if statuses[-1].error and manager.current_step() > 5:
            responds.set()
            manager.request_stop()

    with pytest.raises(SystemExit):
        train(
            tmp_path,
            10**6,
            checkpoint_every=2,
            snapshot_every=1,
            snapshot_buffers=buffers,
            after_step=after_step,
        )
    assert any("no progress" in (each.error or "") for each in statuses)
    checkpoints = CheckpointDirectory(tmp_path)
    assert checkpoints.steps()[0] == len(statuses)
    for step in checkpoints.steps():
        assert_equals_reference(checkpoints.dir_of(step), step)


def test_skip_bad_batches_skips_a_nan_batch_in_a_job_with_one_replica():
    model, data = nn.Linear(1, 1), torch.tensor([[1.0], [float("nan")], [2.0]])
    manager, model, optimizer, loader = prepare(
        model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(data), skip_bad_batches=True
    )
    for batch in loader:
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
    manager.shutdown()
    assert loader.epoch == 1
    assert model.weight.isfinite().all()


def test_the_single_replica_membership_stub_has_every_attribute_that_the_step_code_uses():
    """``LoneMembership`` replaces the client of the coordination server in a job with one replica.

    The test searches the source of ``procguard.client.step`` for the attributes that it accesses on that
    client.
    """
    sources = "".join(path.read_text() for path in Path(step_package.__file__).parent.glob("*.py"))
    used = set(re.findall(r"\b_membership\.(\w+)", sources))
    lone = LoneMembership("job", "0", RankGroup(0, 1))
    assert {name for name in used if not hasattr(lone, name)} == set()


@pytest.mark.parametrize("was_enabled", [True, False])
def test_a_snapshot_suspends_the_garbage_collector_and_restores_the_scripts_setting(
    tmp_path, request, was_enabled
):
    model, seen = torch.nn.Linear(2, 2), []
    request.addfinalizer(gc.enable)
    gc.enable() if was_enabled else gc.disable()
    with Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters(), 0.1)) as checkpointer:
        model.register_state_dict_pre_hook(lambda *_: seen.append(gc.isenabled()))
        checkpointer.end_step()
        assert (seen, gc.isenabled()) == ([False], was_enabled)
