"""The manual's loops for Accelerate and Fabric resume like the same training without ProcGuard."""

from __future__ import annotations

import itertools
import sys
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch import Checkpointer
from tests.rehearsal.scripts import ITERATOR_RECIPE

pytestmark = pytest.mark.integration


class Crash(Exception):
    pass


def fabric_script(*, crashes_at=None):
    fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.1))
    optimizer = torch.optim.Adam(model.parameters())
    script = SimpleNamespace(fabric=fabric, sys=sys, STEPS=7, MICRO_BATCHES=2, batches_trained=0)
    script.scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    script.model, script.optimizer = fabric.setup(model, optimizer)
    script.loader = fabric.setup_dataloaders(torch.utils.data.DataLoader(torch.randn(10, 4), 2, shuffle=True))
    script.Checkpointer = partial(Checkpointer, snapshot_every=1)

    def loss_fn(output):
        if script.batches_trained == crashes_at:
            raise Crash
        script.batches_trained += 1
        return output.square().mean()

    script.loss_fn = loss_fn
    return script


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "batch", [5, 6, 10, 14], ids=["across passes", "inside", "between passes", "finished"]
)
def test_an_endless_iterator_resumes_exactly(tmp_path, monkeypatch, batch):
    monkeypatch.setenv("PROCGUARD_CHECKPOINT_DIR", str(tmp_path))
    with suppress(Crash):
        exec(ITERATOR_RECIPE, vars(fabric_script(crashes_at=batch)))
    resumed = fabric_script()
    exec(ITERATOR_RECIPE, vars(resumed))

    plain = fabric_script()
    iterator = itertools.chain.from_iterable(itertools.repeat(plain.loader))
    for _ in range(plain.STEPS):
        for _ in range(plain.MICRO_BATCHES):
            plain.fabric.backward(plain.loss_fn(plain.model(next(iterator))))
        plain.optimizer.step()
        plain.optimizer.zero_grad()
        plain.scheduler.step()
    assert resumed.batches_trained < plain.batches_trained
    assert all(map(torch.equal, resumed.model.parameters(), plain.model.parameters()))


def accelerate_script(*, accumulation):
    accelerate = pytest.importorskip("accelerate")
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulation)
    model = torch.nn.Linear(4, 1)
    return accelerator, *accelerator.prepare(model, torch.optim.Adam(model.parameters()))


@pytest.mark.parametrize(("accumulation", "expected"), [(3, 3), (2, 0)], ids=["same", "edited"])
def test_a_resume_restores_the_step_of_the_accelerator(tmp_path, request, accumulation, expected):
    states = pytest.importorskip("accelerate.state")
    request.addfinalizer(partial(states.AcceleratorState._reset_state, reset_partial_state=True))
    request.addfinalizer(states.GradientState._reset_state)
    accelerator, model, optimizer = accelerate_script(accumulation=3)
    with Checkpointer(tmp_path, model, optimizer) as checkpointer:
        for _ in range(3):
            with accelerator.accumulate(model):
                accelerator.backward(model(torch.ones(4)).sum())
                optimizer.step()
        accelerator.save_state(tmp_path / "own")
        checkpointer.end_step()

    resumed, model, optimizer = accelerate_script(accumulation=accumulation)
    with Checkpointer(tmp_path, model, optimizer):
        assert resumed.step == expected
        assert resumed.save_iteration == 1
