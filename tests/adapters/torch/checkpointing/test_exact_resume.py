"""A resume in one process restores every value exactly, or reports what differs."""

from __future__ import annotations

import builtins
import dataclasses
import shutil
import signal
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import closing, suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from procguard.adapters.torch import Checkpointer, prepare
from procguard.adapters.torch.checkpointing import disk_writes
from procguard.adapters.torch.checkpointing.saving import background
from procguard.adapters.torch.checkpointing.saving.copying import Copier
from procguard.adapters.torch.model.ties import Ties, retie
from procguard.adapters.torch.state.values import TYPE_KEY, from_plain, to_plain
from procguard.client.healing.stream import encode
from procguard.errors import CheckpointError, UsageError
from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import has_finished
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.checkpointing.runs import assert_equals_reference
from tests.adapters.torch.checkpointing.test_one_process import Box, Crash, assert_same, crash_at, train

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)"),
]
APIS = pytest.mark.parametrize("api", ["prepare", "Checkpointer"])


def run(api, path, steps, model, optimizers, scheduler=None, in_step=lambda step: None, dtype=torch.float32):
    """Train up to step ``steps`` through ``api``, which may also be "plain". Return the first step."""
    first, end_step, close, forward = 0, lambda: None, lambda: None, model
    if api == "prepare":
        manager, forward, optimizers, _ = prepare(model, optimizers, None, checkpoint_dir=path)
        first, close = manager.current_step(), manager.shutdown
    elif api == "Checkpointer":
        saver = Checkpointer(path, model, optimizers, {"scheduler": scheduler} if scheduler else {})
        first, end_step, close = saver.step, saver.end_step, saver.close
    try:
        for step in range(first, steps):
            for optimizer in optimizers:
                optimizer.zero_grad()
            forward(torch.full((2, 4), step + 1, dtype=dtype)).pow(2).mean().backward()
            in_step(step)
            for each in [*optimizers, *filter(None, [scheduler])]:
                each.step()
            end_step()
    finally:
        close()
    return first


def two_layers():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))


class MasterWeights(torch.optim.Optimizer):
    """Keeps float32 weights and an integer counter for a model of lower precision."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1e-3})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state.setdefault("master", parameter.float()).sub_(parameter.grad.float(), alpha=1e-3)
            state.setdefault("counts", [torch.tensor(1001)])[0].add_(1)
            parameter.copy_(state["master"])


@APIS
def test_optimizer_state_keeps_a_dtype_that_differs_from_its_parameters(tmp_path, api):
    def state_after(api, *limits):
        for steps in limits:
            optimizer = MasterWeights((model := two_layers().bfloat16()).parameters())
            run(api, tmp_path, steps, model, [optimizer], dtype=torch.bfloat16)
        return optimizer.state_dict()["state"]

    torch.testing.assert_close(state_after(api, 3, 6), state_after("plain", 6), rtol=0, atol=0)


def train_with_conversion(path, steps, convert, export=lambda model: None):
    model = two_layers()
    model.register_buffer("seen", torch.tensor(0))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    saver = path and Checkpointer(path, model, optimizer, snapshot_every=100)
    for step in range(saver.step if saver else 0, steps):
        if step == 2:
            convert(model)
        optimizer.zero_grad()
        model(torch.ones(2, 4, dtype=model[0].weight.dtype)).pow(2).mean().backward()
        optimizer.step()
        if saver:
            saver.end_step()
    export(model)
    if saver:
        saver.close()
    return model.state_dict()


@pytest.mark.parametrize(
    "convert",
    [nn.Module.double, nn.Module.bfloat16, lambda model: setattr(model, "seen", model.seen + 0.5)],
    ids=["double", "bfloat16", "buffer"],
)
def test_a_dtype_that_training_has_changed_survives_several_resumes(tmp_path, convert):
    for steps in (4, 4, 6, 8):
        resumed = train_with_conversion(tmp_path, steps, convert)
    torch.testing.assert_close(resumed, train_with_conversion(None, 8, convert), rtol=0, atol=0)


def train_with_ties(path, steps, change):
    torch.manual_seed(0)
    model = nn.ModuleDict({name: nn.Linear(2, 2) for name in "abc"})
    model.b.weight = model.a.weight
    shared = torch.ones(2)
    for name, mask in zip("abc", (shared, shared, torch.ones(2)), strict=True):
        model[name].register_buffer("mask", mask)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    saver = path and Checkpointer(path, model, optimizer)
    for step in range(saver.step if saver else 0, steps):
        if step == 2:
            change(model, optimizer)
        optimizer.zero_grad()
        for layer in model.values():
            layer(layer.mask.clone()).pow(2).sum().backward()
        optimizer.step()
        model.a.mask.mul_(0.9)
        if saver:
            saver.end_step()
    if saver:
        saver.close()
    return model.state_dict()


def untie_weight(model, optimizer):
    model.b.weight = nn.Parameter(model.a.weight.detach().clone())
    optimizer.add_param_group({"params": [model.b.weight], "lr": 0.1})


TIE_CHANGES = {
    "first buffer untied": lambda model, _: setattr(model.a, "mask", model.a.mask * 2),
    "second buffer untied with equal values": lambda model, _: setattr(model.b, "mask", model.a.mask.clone()),
    "both buffers replaced": lambda model, _: [
        setattr(each, "mask", each.mask * 2) for each in model.values()
    ],
    "buffer replaced by its view": lambda model, _: setattr(model.b, "mask", model.a.mask.detach()),
    "buffer tied": lambda model, _: setattr(model.c, "mask", model.a.mask),
    "buffer tied to another": lambda model, _: setattr(model.b, "mask", model.c.mask),
    "weight untied": untie_weight,
}


@pytest.mark.parametrize("change", TIE_CHANGES)
def test_a_tie_that_training_has_changed_survives_several_resumes(tmp_path, change):
    for steps in (4, 4, 6, 8):
        resumed = train_with_ties(tmp_path, steps, TIE_CHANGES[change])
    torch.testing.assert_close(resumed, train_with_ties(None, 8, TIE_CHANGES[change]), rtol=0, atol=0)


def test_layers_that_training_has_reordered_keep_their_weights_and_optimizer_state(tmp_path):
    def train(path, steps):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3)))
        groups = [{"params": layer.parameters(), "lr": 0.1 / index} for index, layer in enumerate(model, 1)]
        optimizer = torch.optim.Adam(groups)
        saver = path and Checkpointer(path, model, optimizer)
        for step in range(saver.step if saver else 0, steps):
            if step in (2, 5):
                model[0], model[1], model[2] = model[1], model[2], model[0]
            optimizer.zero_grad()
            model(torch.ones(2)).pow(2).sum().backward()
            optimizer.step()
            if saver:
                saver.end_step()
        if saver:
            saver.close()
        return model.state_dict()

    for steps in (4, 4, 6, 8):
        resumed = train(tmp_path, steps)
    torch.testing.assert_close(resumed, train(None, 8), rtol=0, atol=0)


def test_a_submodule_that_points_to_another_head_in_each_step_resumes_exactly(tmp_path):
    def train(path, steps):
        torch.manual_seed(0)
        model = nn.Module()
        model.heads = heads = nn.ModuleList(nn.Linear(2, 2) for _ in range(2))
        model.active = heads[0]
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        saver = path and Checkpointer(path, model, optimizer)
        for step in range(saver.step if saver else 0, steps):
            model.active = heads[step % 2]
            optimizer.zero_grad()
            model.active(torch.ones(2)).pow(2).sum().backward()
            optimizer.step()
            if saver:
                saver.end_step()
        if saver:
            saver.close()
        return model.state_dict()

    for steps in (4, 6):
        resumed = train(tmp_path, steps)
    torch.testing.assert_close(resumed, train(None, 6), rtol=0, atol=0)


def test_a_tie_that_comes_from_a_moved_module_replaces_none_of_its_parameters():
    def build():
        first = nn.Linear(2, 2)
        model = nn.ModuleDict({"first": first, "second": nn.Linear(2, 2), "active": first})
        return model, lambda: dict(model.named_parameters(remove_duplicate=False))

    (model, tensors), (restarted, restarted_tensors) = build(), build()
    ties, before = Ties(tensors()), restarted_tensors()
    model.active = model.second
    entries = ties.changed(tensors())
    assert entries
    retie(restarted, entries, str)
    assert all(tensor is before[name] for name, tensor in restarted_tensors().items())


def test_a_conversion_after_the_last_step_does_not_reach_a_longer_training(tmp_path):
    train_with_conversion(tmp_path, 4, nn.Module.float, export=nn.Module.half)
    assert train_with_conversion(tmp_path, 6, nn.Module.float)["0.weight"].dtype == torch.float32


def test_the_checkpointer_resumes_several_optimizers_exactly(tmp_path):
    def model_after(api, *limits):
        for steps in limits:
            model = two_layers()
            fused = torch.optim.AdamW(model[0].parameters(), fused=True)
            run(api, tmp_path, steps, model, [fused, torch.optim.SGD(model[1].parameters(), 0.01, 0.9)])
        return model

    assert_same(model_after("Checkpointer", 3, 6), model := model_after("plain", 6))
    with pytest.raises(UsageError, match="share a parameter"):
        Checkpointer(tmp_path, model, [torch.optim.SGD(model.parameters()) for _ in range(2)])


@pytest.mark.parametrize("index", [0, 1])
def test_a_parameter_group_that_was_added_to_one_of_several_optimizers_is_restored(tmp_path, index):
    def model_after(api, *limits):
        for steps in limits:
            model = two_layers()
            both = [torch.optim.Adam([each.weight]) for each in model]

            def add_group(step, model=model, both=both):
                model[0].bias.grad = model[0].bias.grad if step > 1 else None
                if step == 1:
                    both[index].add_param_group({"params": [model[0].bias]})

            run(api, tmp_path, steps, model, both, in_step=add_group)
        return model

    assert_same(model_after("Checkpointer", 3, 6), model_after("plain", 6))


def test_a_fused_optimizer_that_the_checkpointer_does_not_know_waits_for_the_snapshot(tmp_path, monkeypatch):
    """The background copy starts only when training waits for it, so an update that does not wait is torn."""
    is_awaited, seal, wait = threading.Event(), Copier._seal, Copier.wait

    def release_and_wait(self):
        is_awaited.set()
        wait(self)
        is_awaited.clear()

    monkeypatch.setattr(Copier, "_seal", lambda *each: is_awaited.wait() and seal(*each))
    monkeypatch.setattr(Copier, "wait", release_and_wait)
    monkeypatch.setattr(background, "is_worth_overlapping", lambda _: True)
    model = two_layers()
    fused, last = torch.optim.AdamW(model[0].parameters(), fused=True), torch.optim.SGD(model[1].parameters())
    with closing(keeper.SnapshotKeeper()) as holder:
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, holder.environment[keeper.SOCKET_ENV_VAR])
        with pytest.raises(Crash), Checkpointer(tmp_path, model, last, snapshot_every=1) as checkpointer:
            for step in range(7):
                expected = model[0].weight.detach().clone()
                model(torch.ones(4)).backward()
                fused.step()
                if step == 6:
                    raise Crash
                last.step()
                checkpointer.end_step()
        with Checkpointer(tmp_path, model, last) as checkpointer:
            assert checkpointer.step == 6
    assert torch.equal(model[0].weight, expected)


def test_lazy_modules_resume_exactly_even_if_one_was_never_called(tmp_path):
    def model_after(api, *limits):
        for steps in limits:
            torch.manual_seed(0)
            model = nn.Sequential(nn.LazyLinear(3), nn.LazyBatchNorm1d(), nn.LazyLinear(1))
            model[0].unused = nn.LazyLinear(2)
            run(api, tmp_path, steps, model, [torch.optim.Adam(model.parameters())])
        del model[0].unused
        return model

    assert_same(model_after("Checkpointer", 3, 6), model_after("plain", 6))


def test_the_data_continues_at_the_next_sample_after_each_change_of_the_global_batch_size(tmp_path):
    seen = []
    for steps, size in ((3, 8), (5, 24), (6, 24), (9, 4), (11, None), (13, 12)):
        model, data = nn.Linear(1, 1), DataLoader(torch.arange(100.0), 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        manager, model, optimizer, loader = prepare(
            model, optimizer, data, global_batch_size=size, checkpoint_dir=tmp_path
        )
        for _ in manager.steps(steps):
            optimizer.zero_grad()
            for batch in loader.micro_batches():
                model(batch[:, None]).mean().backward()
                seen += batch.tolist()
            optimizer.step()
        manager.shutdown()
        assert loader.epoch == len(seen) // 100
    assert seen == [each % 100 for each in range(140)]


def cosine(api, path, steps, lr=0.01, weight_decay=0.0, length=10, seed=0, dtype=torch.float32, **options):
    model = two_layers().to(dtype)
    torch.manual_seed(seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=weight_decay)
    scheduler = lr_scheduler.CosineAnnealingLR(optimizer, length)
    run(api, path, steps, model, [optimizer], scheduler, dtype=dtype, **options)


@APIS
def test_overridden_edits_are_named_with_both_values_at_every_resume(tmp_path, caplog, api):
    cosine(api, tmp_path, 2)
    for steps in (4, 6):
        caplog.clear()
        cosine(api, tmp_path, steps, lr=0.002, weight_decay=0.1, length=500, seed=7)
        (text,) = [each for each in caplog.messages if "script has changed" in each]
        for name, old, new in (
            ("lr", 0.01, 0.002),
            ("weight_decay", 0, 0.1),
            ("T_max", 10, 500),
            ("seed", 0, 7),
        ):
            assert any(name in each and f"was {old} and is now {new}" in each for each in text.split(";"))
        assert "param_groups" in text
    caplog.clear()
    cosine(api, tmp_path, 8)
    assert "script has changed" not in caplog.text


@APIS
@pytest.mark.parametrize(
    "schedule",
    [
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, 20),
        lambda optimizer: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 2, 2),
        lambda optimizer: lr_scheduler.SequentialLR(
            optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [1, 3])], [2]
        ),
    ],
    ids=["one cycle", "warm restarts", "sequential"],
)
@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # from SequentialLR in PyTorch 2.6
def test_an_unchanged_script_reports_no_edit_although_its_scheduler_changed_the_rate(
    tmp_path, caplog, api, schedule
):
    for steps in (3, 6, 9):
        optimizer = torch.optim.AdamW((model := two_layers()).parameters())
        torch.seed()  # as in a script that sets no seed
        assert run(api, tmp_path, steps, model, [optimizer], schedule(optimizer)) == steps - 3
    assert "script has changed" not in caplog.text


def test_an_edit_that_the_script_applies_after_the_resume_is_reported_once(tmp_path, caplog):
    for steps, lr in ((1, 0.1), (2, 0.5), (3, 0.5)):
        optimizer = torch.optim.SGD((model := two_layers()).parameters(), lr)
        with Checkpointer(tmp_path, model, optimizer) as checkpointer:
            optimizer.param_groups[0]["lr"] = lr
            checkpointer.end_step()
        assert checkpointer.step == steps
    (text,) = [each for each in caplog.messages if "script has changed" in each]
    assert "continues with its new values" in text


def test_the_guides_assignments_apply_a_new_rate_and_schedule_length(tmp_path, caplog):
    cosine("Checkpointer", tmp_path, 3)
    for _ in range(2):
        optimizer = torch.optim.AdamW((model := two_layers()).parameters(), 0.002, weight_decay=0.1)
        scheduler = lr_scheduler.CosineAnnealingLR(optimizer, 500)
        with Checkpointer(tmp_path, model, optimizer, {"scheduler": scheduler}):
            for group in optimizer.param_groups:
                group["lr"] *= 0.002 / group["initial_lr"]
                group["initial_lr"], group["weight_decay"] = 0.002, 0.1
            scheduler.base_lrs, scheduler.T_max = [0.002], 500
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.001 * (1 + np.cos(0.3 * np.pi)))
    assert "overrides" not in caplog.text


def test_a_changed_dataset_length_data_seed_and_dtype_are_reported(tmp_path, caplog):
    for steps, length, seed, dtype in ((2, 40, 1, torch.float32), (4, 48, 2, torch.float64)):
        model = two_layers().to(dtype)
        data = DataLoader(torch.ones(length, 4, dtype=dtype), 4, shuffle=True)
        manager, model, optimizer, loader = prepare(
            model, torch.optim.Adam(model.parameters()), data, seed=seed, checkpoint_dir=tmp_path
        )
        for _ in manager.steps(steps):
            model(loader.take()).mean().backward()
            optimizer.step()
        manager.shutdown()
    for old, new in ((40, 48), (1, 2), (torch.float32, torch.float64)):
        assert f"was {old} and is now {new}" in caplog.text


@pytest.mark.parametrize("global_batch_size", [None, 4])
@pytest.mark.parametrize(
    ("steps", "length", "next_sample"), [(25, 80, 40), (25, 16, 8), (20, 80, 0), (20, 41, 2)]
)
def test_a_changed_dataset_length_keeps_the_epoch_and_its_completed_fraction(
    tmp_path, global_batch_size, steps, length, next_sample
):
    for limit, size in ((steps, 40), (steps + 1, length)):
        model, data = nn.Linear(1, 1), DataLoader(torch.arange(float(size))[:, None], 4)
        options = {
            "checkpoint_dir": tmp_path,
            "global_batch_size": global_batch_size,
            "check_outliers": False,
        }
        manager, model, optimizer, loader = prepare(
            model, torch.optim.Adam(model.parameters()), data, **options
        )
        for _ in manager.steps(limit):
            epoch, batch = loader.epoch, loader.take()
            model(batch).mean().backward()
            optimizer.step()
        manager.shutdown()
    assert (epoch, batch[0].item()) == (2, next_sample)


@pytest.mark.parametrize("ending", ["replaces", "restores", "finishes first"])
def test_the_final_checkpoint_has_the_trained_weights_or_a_warning(tmp_path, caplog, ending):
    net, resumed = two_layers(), two_layers()
    manager, model, optimizer, _ = prepare(
        net, torch.optim.Adam(net.parameters()), None, checkpoint_dir=tmp_path
    )
    for _ in manager.steps(2):
        model(torch.ones(2, 4)).mean().backward()
        optimizer.step()
    trained = {name: each.clone() for name, each in net.state_dict().items()}
    if ending == "finishes first":
        manager.finish_checkpoints()
    net.load_state_dict(two_layers().state_dict())
    if ending == "restores":
        net.load_state_dict(trained)
    manager.shutdown()
    run("prepare", tmp_path, 2, resumed, [torch.optim.Adam(resumed.parameters())])
    assert torch.equal(resumed[0].weight, trained["0.weight"]) == (ending != "replaces")
    assert caplog.text.count("manager.finish_checkpoints()") == (ending == "replaces")


def test_a_checkpoint_without_recorded_settings_resumes_without_a_report(tmp_path, caplog):
    shutil.unpack_archive(Path(__file__).with_name("format-1.zip"), tmp_path)
    assert train(tmp_path, 6)[1] == 5
    assert "script has changed" not in caplog.text


def test_only_a_job_that_ended_normally_is_reported_as_finished(tmp_path, caplog):
    checkpoints = CheckpointDirectory(tmp_path)
    with pytest.raises(SystemExit):
        train(tmp_path, 9, after_step=lambda manager: manager.request_stop())
    train(tmp_path, 0)
    assert not has_finished(checkpoints, checkpoints.steps()[0])
    train(tmp_path, 4)
    assert "finished" not in caplog.text.replace(str(tmp_path), "")
    train(tmp_path, 4)
    assert "has already finished, at step 4" in caplog.text


def test_a_job_is_marked_as_finished_if_a_periodic_checkpoint_already_holds_its_last_step(tmp_path):
    model = two_layers()
    with Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters()), checkpoint_every=1) as saver:
        saver.end_step()
    assert has_finished(CheckpointDirectory(tmp_path), 1)


def test_a_restart_that_finds_nothing_to_resume_from_logs_it(tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    train(tmp_path, 1)
    assert "Restarting from step 0" in caplog.text


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_checkpoint_that_was_never_published_is_resumed_if_complete_and_otherwise_reported(
    tmp_path, caplog, monkeypatch, is_complete
):
    train(tmp_path, 2)
    with monkeypatch.context() as patch:
        patch.setattr(CheckpointDirectory, "publish", lambda *_: False)
        patch.setattr(disk_writes, "FINAL_STALL_S", 0.0)
        with suppress(Crash, CheckpointError):
            train(tmp_path, 9, checkpoint_every=4, snapshot_buffers=0, after_step=crash_at(6))
    if not is_complete:
        next(tmp_path.glob(".procguard-staging/4-*/procguard-0.json")).unlink()
    assert train(tmp_path, 5)[1] == (4 if is_complete else 2)
    assert ("Going back from step 4 to step 2" in caplog.text) != is_complete


@pytest.fixture
def ctrl_c():
    """Yield a function that presses Ctrl-C. A test runner in the background may ignore SIGINT."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield lambda: signal.raise_signal(signal.SIGINT)
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler


@APIS
@pytest.mark.parametrize("steps", [4, 9], ids=["in the last step", "earlier"])
def test_ctrl_c_saves_the_step_and_then_raises_keyboard_interrupt(tmp_path, ctrl_c, api, steps):
    def model_after(api, steps, in_step=lambda step: None):
        optimizer = torch.optim.Adam((model := two_layers()).parameters())
        first = run(api, tmp_path, steps, model, [optimizer], lr_scheduler.StepLR(optimizer, 1), in_step)
        return model, first

    with pytest.raises(KeyboardInterrupt):
        model_after(api, steps, lambda step: step == 3 and ctrl_c())
    model, first = model_after(api, 9)
    assert first == 4
    assert_same(model, model_after("plain", 9)[0])


def test_a_script_that_catches_keyboard_interrupt_trains_on_and_saves_again(tmp_path, ctrl_c):
    model, data = trainer.setup()
    optimizer, scheduler = trainer.optimizers(model)
    manager, model, optimizer, loader = prepare(
        model, optimizer, DataLoader(data, trainer.GLOBAL_BATCH), scheduler, checkpoint_dir=tmp_path
    )
    checkpoints, saved = CheckpointDirectory(tmp_path), []
    while manager.current_step() < 9:
        try:
            for step in manager.steps(9):
                inputs, targets = loader.take()
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs), targets).backward()
                if step in (2, 5):
                    ctrl_c()
                optimizer.step()
        except KeyboardInterrupt:
            saved.append(checkpoints.steps()[0])
    manager.shutdown()
    assert saved == [3, 6]
    for step in (3, 6, 9):
        assert_equals_reference(checkpoints.dir_of(step), step)


@APIS
def test_a_second_ctrl_c_raises_immediately(tmp_path, ctrl_c, api):
    reached = []

    def press_twice(step):
        for press in (1, 2) if step == 2 else ():
            ctrl_c()
            reached.append(press)

    with pytest.raises(KeyboardInterrupt):
        cosine(api, tmp_path, 9, in_step=press_twice)
    assert reached == [1]
    assert CheckpointDirectory(tmp_path).steps() == []


def test_an_interrupted_job_is_not_marked_as_finished(tmp_path, ctrl_c):
    with Checkpointer(tmp_path, model := two_layers(), torch.optim.SGD(model.parameters())) as saver:
        saver.end_step()
        ctrl_c()
        with pytest.raises(KeyboardInterrupt):
            saver.end_step()
    directory = CheckpointDirectory(tmp_path)
    assert directory.steps() == [2] and not has_finished(directory, 2)


def test_ctrl_c_saves_even_if_it_ends_the_workers_of_the_scripts_own_loader(tmp_path, ctrl_c, caplog):
    def script():
        with Checkpointer(tmp_path, model := two_layers(), torch.optim.SGD(model.parameters())) as saver:
            for _ in range(5):
                saver.end_step()
            ctrl_c()
            raise RuntimeError("DataLoader worker exited unexpectedly")

    with pytest.raises(KeyboardInterrupt):
        script()
    assert CheckpointDirectory(tmp_path).steps() == [5] and "may skip its batches" in caplog.text


def test_a_scripts_own_sigint_handler_stays_installed(tmp_path, ctrl_c):
    calls = []
    signal.signal(signal.SIGINT, lambda *_: calls.append(1))
    train(tmp_path, 3, after_step=lambda manager: ctrl_c())
    signal.signal(signal.SIGINT, signal.default_int_handler)
    assert len(calls) == 3


class Best(NamedTuple):
    step: int
    path: Path


@dataclasses.dataclass(frozen=True)
class Progress:
    losses: deque
    best: Best | None = None
    weights: torch.Tensor | None = None


def rich_state():
    return {
        "progress": Progress(deque([0.5, (1, {2})], maxlen=3), Best(3, Path("a/b")), torch.ones(2).half()),
        "sets": [{1, 2}, frozenset({("a", 1)})],
        "counts": defaultdict(list, a=[torch.Size([2, 3])]),
        "mappings": OrderedDict(b=Counter("aab"), a=PurePosixPath("c")),
        "dtypes": (torch.bfloat16, np.dtype("int16")),
        "nested": defaultdict(lambda: defaultdict(lambda: 7), a=defaultdict(lambda: 7, b=1)),
    }


@APIS
def test_user_state_keeps_its_sets_deques_dataclasses_paths_and_dtypes(tmp_path, api):
    fresh = {"progress": Progress(deque()), "nested": defaultdict(lambda: defaultdict(lambda: 7))}
    for steps, box in ((1, Box(rich_state())), (2, Box(fresh))):
        optimizer = torch.optim.SGD((model := two_layers()).parameters())
        if api == "Checkpointer":
            with Checkpointer(tmp_path, model, optimizer, {"box": box}) as checkpointer:
                checkpointer.end_step()
        else:
            train(tmp_path, steps, state_dict=box.state_dict, load_state_dict=box.load_state_dict)
    expected, nested = rich_state(), box.value.pop("nested")
    assert nested == expected.pop("nested")
    assert (nested["a"]["new"], nested["new"]["new"]) == (7, 7)
    assert repr(box.value) == repr(expected)
    assert (type(box.value["progress"]), type(box.value["progress"].best)) == (Progress, Best)
    dcp_to_torch_save(CheckpointDirectory(tmp_path).dir_of(2), tmp_path / "whole.pt")
    torch.load(tmp_path / "whole.pt", weights_only=True)
    encode(to_plain(expected))  # a peer can heal from it too


@pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15")
def test_a_frozendict_in_the_state_is_restored_and_keeps_its_mutable_items(tmp_path):
    frozendict = builtins.frozendict
    for run in range(2):
        losses = []
        average = torch.zeros(2)
        loop = {"frozen": frozendict(losses=losses, average=average, best=None, lock=threading.Lock())}
        optimizer = torch.optim.SGD((model := two_layers()).parameters())
        with Checkpointer(tmp_path, model, optimizer, {"loop": loop}) as checkpointer:
            losses.append(run)
            average += 1
            loop["frozen"] |= {"best": loop["frozen"]["best"] or Best(run, Path("a"))}
            checkpointer.end_step()
    assert type(loop["frozen"]) is frozendict
    assert loop["frozen"]["best"] == Best(0, Path("a"))
    assert not loop["frozen"]["lock"].locked(), "what cannot be saved keeps its live value"
    assert loop["frozen"]["losses"] is losses
    assert (losses, average.tolist()) == ([0, 1], [2.0, 2.0])


def test_a_saved_frozendict_loads_on_every_python_version():
    saved = {TYPE_KEY: "frozendict", "items": [["a", 1], [(2, 3), [4]]]}
    restored = from_plain(saved, dict)
    assert dict(restored) == {"a": 1, (2, 3): [4]}
    assert to_plain(restored) == saved


def test_a_saved_class_that_the_live_state_lacks_is_replaced_by_a_stand_in_and_never_imported(caplog):
    saved = to_plain([Progress(deque()), Best(1, Path())])
    progress, best = restored = from_plain(saved, list)
    assert (progress.losses, best.step, isinstance(progress, Progress)) == (deque(), 1, False)
    assert "stand-in" in caplog.text
    assert to_plain(restored) == saved
    with pytest.raises(UsageError, match=r"os\.getcwd"):
        from_plain({TYPE_KEY: "os.getcwd"}, dict)


def test_a_set_can_hold_stand_ins():
    saved = to_plain({Progress(1), Progress(2)})
    assert to_plain(from_plain(saved, set)) == saved


def test_a_dataclass_keeps_the_data_in_attributes_that_are_not_fields():
    @dataclasses.dataclass
    class Meter:
        name: str

        def __post_init__(self):
            self.seen, self.report = {"count": 0}, lambda: None

    meter, live = Meter("loss"), Meter("loss")
    meter.seen["count"] = 9
    encode(saved := to_plain(meter))
    assert vars(from_plain(saved, lambda: live)) == {
        "name": "loss",
        "seen": {"count": 9},
        "report": live.report,
    }
    assert to_plain(from_plain(saved, dict)) == saved


def test_a_field_that_was_added_since_the_save_takes_its_default(caplog):
    class Best(NamedTuple):
        step: int
        loss: float = 9.0

    saved = [{TYPE_KEY: "namedtuple Best", "step": step} for step in (1, 2)]
    assert from_plain(saved, lambda: [Best(0)]) == [Best(1, 9.0), Best(2, 9.0)]
    assert "['loss']" in caplog.text


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("stop", [3, 4, 8])
def test_the_guides_loop_over_a_stateful_loader_skips_no_epoch(tmp_path, stop):
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def batches(path, *limits):
        seen = []
        for steps in limits:
            optimizer = torch.optim.SGD((model := two_layers()).parameters())
            sampler = torch.utils.data.DistributedSampler(range(8), 1, 0)
            loader = stateful.StatefulDataLoader(range(8), 2, sampler=sampler)
            with Checkpointer(path, model, optimizer, {"loader": loader}) as checkpointer:
                while checkpointer.step < steps:
                    sampler.set_epoch(checkpointer.step // len(loader))
                    for batch in loader:
                        seen.append(batch.tolist())
                        checkpointer.end_step()
                        if checkpointer.step == steps:
                            break
        return seen

    assert batches(tmp_path / "resumed", stop, 12) == batches(tmp_path / "whole", 12)
