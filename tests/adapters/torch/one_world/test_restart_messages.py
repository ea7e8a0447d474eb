"""A real restart names what has started over and what was edited, and nothing else."""

from __future__ import annotations

import re
from functools import partial

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch.state.graph import ObjectGraph
from procguard.adapters.torch.state.script.numbers import ScriptNumbers

SCRIPT = """
import os, time, types, torch
from pathlib import Path
from procguard import Checkpointer
import objective, touched

torch.manual_seed(0)
model, loader = torch.nn.Linear(4, 1), torch.utils.data.DataLoader(torch.randn(5, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
kept = dict(steps=0)
with Checkpointer(None, model, optimizer, dict(kept=kept), loader=loader, snapshot_every=1) as checkpointer:
    completed, saver, clock = 0, types.SimpleNamespace(best=None), time.time()
    for epoch in checkpointer.epochs(2):
        for index, batch in enumerate(loader, checkpointer.first_batch):
            if completed == 8:
                Path("objective.py").write_text("WEIGHT = 2.5")
                Path("touched.py").touch()
                os.kill(os.getpid(), 9)
            optimizer.zero_grad()
            (objective.WEIGHT * model(batch).sum()).backward()
            optimizer.step()
            completed, clock = completed + 1, time.time()
            kept["steps"] += 1
        saver.best = 0.5
"""


@pytest.mark.slow
def test_a_restart_names_numbers_and_edits_and_compares_a_whole_step(job):
    job.write("objective.py", "WEIGHT = 1")
    job.write("touched.py")
    output = job.launch(SCRIPT, "--checkpoint-dir=run", "--no-warm-restart").finish()
    assert re.findall(r"`(\S+)` \(train.py\) from (\S+) to (\w+)", output) == [
        ("completed", "7", "0"),
        ("saver.best", "0.5", "None"),
    ]
    assert "step 8 differs from the first attempt: rank 0 computed other gradients" in output
    for text in output.splitlines()[-1], (job.directory / "run/report.html").read_text():
        assert "objective.py" in text and "touched.py" not in text


def test_only_attributes_that_can_hide_state_count_as_unexamined(tmp_path):
    model = torch.nn.Linear(1, 1)
    model.loss = partial(torch.nn.functional.mse_loss, reduction="sum")
    model.draw = partial(next, iter([1, 2]))
    with (tmp_path / "log").open("w") as model.log:
        assert ObjectGraph({"model": model}).unexamined == ["model.draw (partial)"]


def test_a_counter_over_several_trainings_is_named():
    first, second, resumed = ScriptNumbers(), ScriptNumbers(), ScriptNumbers()
    totals = {"steps": 0}
    for training in first, second:
        training.batch_fetched()
        totals["steps"] += 20
    record = second.save()
    totals["steps"] = 0  # the restarted script does this before its state is loaded
    resumed.load(record)
    resumed.batch_fetched()
    assert "`totals['steps']` (test_restart_messages.py) from 40 to 0" in resumed.take_message()


def test_a_number_that_the_resume_has_restored_is_not_named_when_it_returns_to_its_first_value():
    first, resumed = ScriptNumbers(), ScriptNumbers()
    totals = {"turn": 0}
    first.batch_fetched()
    totals["turn"] = 1
    resumed.load(first.save())
    totals["turn"] = 0
    resumed.step_ended()
    assert not resumed.take_message()
