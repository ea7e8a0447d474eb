"""Runs the recipes for plain variables, Ignite and Hydra against the same training without ProcGuard."""

from __future__ import annotations

import csv
import math
import types
from contextlib import suppress
from functools import partial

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
    (recipe,) = (each for each in code_blocks("docs/guides/epoch-loops.md", "python") if "best_loss" in each)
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


class Crash(Exception):
    pass


def ignite_script(reach):
    engine = pytest.importorskip("ignite.engine")
    names = script()
    names.loader = torch.utils.data.DataLoader(torch.randn(6, 4), 2, shuffle=True)
    names.scheduler = torch.optim.lr_scheduler.ExponentialLR(names.optimizer, 0.5)

    def update(trainer, batch):
        names.optimizer.zero_grad()
        names.loss_fn(names.model(batch + torch.rand(()))).backward()
        names.optimizer.step()
        reach((trainer.state.epoch, trainer.state.iteration))

    names.trainer = engine.Engine(update)
    names.trainer.add_event_handler(engine.Events.EPOCH_COMPLETED, lambda _: names.scheduler.step())
    names.trainer.add_event_handler(engine.Events.EPOCH_COMPLETED, lambda trainer: reach(trainer.state.epoch))
    return vars(names) | {"Events": engine.Events, "EPOCHS": 3}


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
@pytest.mark.py311("ignite")
def test_an_ignite_engine_resumes_exactly_after_a_crash_at_every_place(tmp_path, monkeypatch):
    monkeypatch.setenv("PROCGUARD_CHECKPOINT_DIR", str(tmp_path))
    (recipe,) = (block for block in code_blocks("docs/guides/recipes.md", "python") if "Events" in block)
    expected, visits = [], []
    plain = ignite_script(expected.append)
    plain["trainer"].run(plain["loader"], max_epochs=3)

    def crash_once(place):
        visits.append(place)
        if visits.count(place) == 1:
            raise Crash

    for _ in range(len(expected) + 2):  # the last attempt finds the job finished
        names = ignite_script(crash_once) | {"Checkpointer": partial(Checkpointer, checkpoint_every=1)}
        with suppress(Crash):
            exec(recipe, names)
    assert torch.equal(names["model"].weight, plain["model"].weight)
    assert list(dict.fromkeys(visits)) == expected
    assert max(map(visits.count, expected)) == 3


HYDRA_SCRIPT = """
import os, signal, hydra, torch
import lightning.pytorch as pl
from hydra.core.hydra_config import HydraConfig

class Module(pl.LightningModule):
    def training_step(self, batch):
        if self.global_step == 5 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        self.log("weight", self.weight.item())
        return self.weight * batch.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

@hydra.main(version_base=None)
def main(config):
    module = Module()
    module.weight = torch.nn.Parameter(torch.zeros(()))
    logger = pl.loggers.CSVLogger(HydraConfig.get().runtime.output_dir, flush_logs_every_n_steps=1)
    trainer = pl.Trainer(accelerator="cpu", max_epochs=1, logger=logger, log_every_n_steps=1)
    trainer.fit(module, torch.utils.data.DataLoader(range(8)))

main()
"""


@pytest.mark.integration
@pytest.mark.subset("False")
@pytest.mark.parametrize("changes_directory", [False, True])
def test_a_hydra_job_logs_each_step_once_in_one_directory(job, changes_directory):
    pytest.importorskip("hydra")
    pytest.importorskip("lightning")
    (recipe,) = (block for block in code_blocks("docs/guides/recipes.md", "bash") if "hydra" in block)
    options, arguments = recipe.removeprefix("procguard-run --nproc-per-node 8").split("train.py")
    arguments = [*arguments.split(), f"hydra.job.chdir={changes_directory}"]
    output = job.launch(HYDRA_SCRIPT, *options.split(), arguments=arguments).finish()
    assert "Resumed from step" in output
    (metrics,) = job.directory.glob("outputs/**/metrics.csv")
    rows = csv.DictReader(metrics.read_text().splitlines())
    logged = [(int(row["step"]), float(row["weight"])) for row in rows]
    assert logged == [(step, -sum(range(step))) for step in range(8)]
