"""Runs the recipe for plain variables against the same loop without ProcGuard."""

from __future__ import annotations

import math
import types

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch import Checkpointer
from tests.docs.pages import code_blocks


def script():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    return types.SimpleNamespace(
        model=model,
        optimizer=optimizer,
        random_batch=lambda: torch.randn(8, 4),
        loss_fn=lambda output: output.square().mean(),
    )


def test_a_loop_that_fetches_ahead_resumes_exactly_with_its_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("PROCGUARD_CHECKPOINT_DIR", str(tmp_path))
    (recipe,) = (each for each in code_blocks("docs/guides/engines.md", "python") if "best_loss" in each)
    for steps in (3, 6):
        names = vars(script()) | {"STEPS": steps, "Checkpointer": Checkpointer, "math": math, "types": types}
        exec(recipe, names)

    plain, losses = script(), []
    for _ in range(6):
        plain.optimizer.zero_grad()
        losses.append(plain.loss_fn(plain.model(plain.random_batch())))
        losses[-1].backward()
        plain.optimizer.step()
    assert torch.equal(names["model"].weight, plain.model.weight)
    assert names["loop"].best_loss == min(losses).item()
