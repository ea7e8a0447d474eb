"""A resume reports state that the script has forgotten, and raises no alarm for a correct script."""

from __future__ import annotations

import copy
import os
from contextlib import suppress
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.one_world.step_recorder import StepRecorder
from procguard.snapshots.fingerprint_format import encode, fingerprint_file
from procguard.snapshots.slots import FINGERPRINT_BYTES_MAX
from tests.adapters.torch.one_world.in_launcher import Crash, server  # noqa: F401
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("server")]
SAVED, EPOCH = 24, 10
MATCHES = f"Resumed from step {SAVED}. The repeated step matches the first attempt"
DIFFERS = f"Resumed from step {SAVED}, but step {SAVED + 1} differs from the first attempt: rank 0 "


def holder(value):
    box = SimpleNamespace(value=value)
    box.state_dict, box.load_state_dict = lambda: {"value": box.value}, vars(box).update
    return box


def train(directory, forgotten=None, on_gradients=lambda model, step: None, crash_at=None, **options):
    torch.manual_seed(0)
    rows = torch.randn(EPOCH, 12, 6)
    model = nn.Sequential(nn.Linear(6, 24), nn.GELU(), nn.Dropout(0.2), nn.Linear(24, 6))
    teacher, average = copy.deepcopy(model).eval(), copy.deepcopy(model)
    optimizer, second_optimizer = (torch.optim.Adam(model[each].parameters(), 0.02) for each in (0, 3))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
    epoch_scheduler = torch.optim.lr_scheduler.StepLR(second_optimizer, 3)
    scaler, generator = torch.amp.GradScaler("cpu", 2.0**22), torch.Generator().manual_seed(3)
    augmentation = SimpleNamespace(draw=np.random.default_rng(0).normal)
    state = {"teacher": teacher, "average": average, "second_optimizer": second_optimizer, "scaler": scaler}
    state |= {"scheduler": scheduler, "epoch_scheduler": epoch_scheduler, "generator": generator}
    position, counter, prefetched = holder(0), holder(0), holder(torch.zeros(12, 6))
    state |= {"position": position, "counter": counter, "prefetched": prefetched}
    state.pop(forgotten, None)
    options = options or {"snapshot_every": SAVED}
    with suppress(Crash), Checkpointer(directory, model, optimizer, state, **options) as checkpointer:
        for step in range(checkpointer.step, SAVED + 3):
            inputs = rows[position.value % EPOCH] + prefetched.value + torch.rand(6, generator=generator)
            if forgotten == "worker's generator":
                inputs = inputs + augmentation.draw()
            prefetched.value = torch.rand(12, 6)
            with torch.autocast("cpu", torch.float16):
                outputs = model(inputs).float()
            distillation = (outputs - teacher(inputs).detach()).abs().mean() * counter.value / SAVED
            model.zero_grad()
            scaler.scale((outputs - inputs).square().mean() + distillation).backward()
            on_gradients(model, step)
            scaler.step(optimizer)
            scaler.step(second_optimizer)
            scaler.update()
            scheduler.step()
            for other in teacher, average:
                for mean, own in zip(other.parameters(), model.parameters(), strict=True):
                    mean.data.lerp_(own.data, 0.1)
            position.value, counter.value = position.value + 1, counter.value + 1
            if (step + 1) % EPOCH == 0:
                epoch_scheduler.step()
            if step == crash_at:
                raise Crash
            checkpointer.end_step()


def resume_line(caplog):
    (line,) = [each for each in caplog.messages if each.startswith("Resumed from")]
    return line


@pytest.mark.filterwarnings("ignore:Detected call of")
class TestOneRank:
    @pytest.mark.parametrize(
        ("forgotten", "effect"),
        [
            ("scheduler", "used another learning rate"),
            ("teacher", "computed other gradients"),
            ("prefetched", "computed other gradients"),
            ("generator", "computed other gradients"),
            ("position", "computed other gradients"),
            ("counter", "computed other gradients"),
            ("worker's generator", "computed other gradients"),
            ("scaler", "made another update"),
            ("second_optimizer", "made another update"),
        ],
    )
    def test_forgotten_state_is_reported_to_the_launcher(self, tmp_path, caplog, request, forgotten, effect):
        train(tmp_path, forgotten, crash_at=SAVED + 1)
        train(tmp_path, forgotten)
        assert resume_line(caplog).startswith(DIFFERS + effect)
        until(lambda: resume_line(caplog) in request.getfixturevalue("server").warnings.values())

    @pytest.mark.parametrize("forgotten", ["average", "epoch_scheduler"])
    def test_state_that_one_step_does_not_show_is_named_beforehand(self, tmp_path, caplog, forgotten):
        train(tmp_path, forgotten)
        assert len([each for each in caplog.messages if forgotten in each]) == 1

    @pytest.mark.core
    def test_an_exact_resume_matches(self, tmp_path, caplog):
        train(tmp_path, crash_at=SAVED + 1)
        train(tmp_path)
        assert resume_line(caplog) == f"{MATCHES}."

    @pytest.mark.parametrize("scale", [1e-6, 1e-2])
    def test_nondeterministic_gradients_are_no_alarm_and_no_match(self, tmp_path, caplog, scale):
        draw = np.random.default_rng(0).normal

        def add_noise(model, step):
            for each in model.parameters():
                each.grad *= torch.tensor(draw(1, scale, each.shape))

        train(tmp_path, on_gradients=add_noise, crash_at=SAVED + 1)
        train(tmp_path, on_gradients=add_noise)
        assert resume_line(caplog).startswith(f"{MATCHES} in its weights, learning rates and RNG state. Its")

    def test_random_numbers_without_an_effect_are_no_alarm(self, tmp_path, caplog):
        train(tmp_path, on_gradients=lambda *_: np.random.seed(list(os.urandom(8))), crash_at=SAVED + 1)
        train(tmp_path)
        assert resume_line(caplog) == f"{MATCHES} in its weights, learning rates, gradients and update."

    @pytest.mark.parametrize(("factor", "crash_at"), [(float("nan"), SAVED + 1), (100.0, SAVED)])
    def test_a_step_that_the_fault_spoiled_is_no_alarm(self, tmp_path, caplog, factor, crash_at):
        def spoil(model, step):
            model[0].weight.grad *= factor if step == SAVED else 1

        train(tmp_path, on_gradients=spoil, crash_at=crash_at)
        train(tmp_path)
        assert "differs" not in resume_line(caplog) and "gradients" not in resume_line(caplog)

    def test_a_second_resume_is_still_compared_with_the_first_attempt(self, tmp_path, caplog):
        train(tmp_path, "counter", crash_at=SAVED + 1)
        train(tmp_path, "counter", crash_at=SAVED)
        train(tmp_path, "counter")
        assert resume_line(caplog).startswith(DIFFERS)

    @pytest.mark.parametrize("writer", ["worker", "launcher"])
    def test_the_record_survives_with_a_checkpoint(self, tmp_path, caplog, monkeypatch, request, writer):
        if writer == "worker":
            train(tmp_path, "counter", crash_at=SAVED + 1, checkpoint_every=SAVED, snapshot_buffers=0)
        else:
            train(tmp_path, "counter", crash_at=SAVED + 1)
            request.getfixturevalue("server").close()
        monkeypatch.delenv("PROCGUARD_SNAPSHOTS")
        train(tmp_path, "counter")
        assert resume_line(caplog).startswith(DIFFERS)


def record(batch, model=None):
    parameters = (model or nn.Linear(2, 2)).parameters()
    optimizer = torch.optim.SGD([{"params": [each]} for each in parameters])
    recorder = StepRecorder("a" * 40, [optimizer], lambda fingerprint: None)
    for _ in range(5):
        recorder.batch_fetched(batch)
        recorder.before_update(optimizer)
        recorder.after_update(optimizer)
    recorder.step_ended()
    assert not recorder.has_failed
    return recorder.fingerprint


@pytest.mark.parametrize(
    "batch_of",
    [
        lambda n: {"ids": torch.arange(4000).view(4, -1) * n, "path": os.urandom(4).hex()},
        lambda n: [torch.full((4, 3, 50, 50), n / 2).to(memory_format=torch.channels_last), torch.zeros(0)],
        lambda n: [{"prompt": f"question {n}"}],
        lambda n: (np.full(1000, n), torch.eye(3).to_sparse()),
        lambda n: torch.tensor(n, dtype=torch.bfloat16),
    ],
)
def test_a_batch_counts_by_its_contents(batch_of):
    assert record(batch_of(1)).batches == record(batch_of(1)).batches != record(batch_of(2)).batches


def test_a_large_job_has_a_small_fingerprint_and_reads_no_scalar():
    class NoScalars(TorchDispatchMode):
        def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
            assert operation is not torch.ops.aten._local_scalar_dense.default
            return operation(*args, **(kwargs or {}))

    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(50)))
    model(torch.ones(64)).sum().backward()
    with NoScalars():
        fingerprint = record(torch.ones(1000), model)
    assert len(encode(fingerprint)) <= FINGERPRINT_BYTES_MAX


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
def test_a_compiled_step_has_the_same_graphs_with_the_check(tmp_path, monkeypatch):
    def graphs_of(directory):
        torch.compiler.reset()
        graphs, model = [], nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters())
        forward, update = (
            torch.compile(each, backend=lambda graph, _: graphs.append(graph.code) or graph)
            for each in (model, lambda: optimizer.step())  # noqa: PLW0108
        )
        with Checkpointer(directory, model, optimizer, snapshot_every=2) as checkpointer:
            for _ in range(6):
                forward(torch.ones(2)).sum().backward()
                update()
                checkpointer.end_step()
        return graphs

    with_check = graphs_of(tmp_path / "with")
    monkeypatch.setenv("PROCGUARD_DISABLE", "resume-check")
    assert with_check and with_check == graphs_of(tmp_path / "without")


def test_a_checkpoint_that_is_skipped_leaves_the_stored_fingerprint_alone(tmp_path):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with Checkpointer(tmp_path, model, optimizer, checkpoint_every=2) as checkpointer:
        for bias in (0.0, torch.inf, 0.0):
            optimizer.step()
            model.bias.data.fill_(bias)
            checkpointer.end_step()
    assert not (tmp_path / fingerprint_file(0)).exists()
