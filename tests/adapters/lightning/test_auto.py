"""With ``auto_prepare``, an unchanged Lightning ``Trainer`` trains as it does under DDP."""

from __future__ import annotations

import copy
import importlib.util
import inspect

import pytest

from procguard.errors import UsageError

if importlib.util.find_spec("lightning") is None:  # importing it takes seconds
    pytest.skip("Lightning is not installed: pip install '.[lightning]'", allow_module_level=True)

import lightning
import torch
from torch.utils.data import DataLoader, DistributedSampler

from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.lightning.auto import replaced_arguments
from procguard.adapters.lightning.ddp_batches import DDPBatches

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by Lightning and torch

DATA = torch.linspace(-1, 1, 43)[:, None]


class Model(lightning.LightningModule):
    def __init__(self, fails=False):
        super().__init__()
        self.layer, self.fails, self.tries, self.validated_at = torch.nn.Linear(1, 1), fails, 0, []

    def training_step(self, batch, batch_idx):
        self.tries += 1
        if self.fails and self.tries % 7 == 0:
            self.trainer.strategy.manager.report_error(RuntimeError("injected"))
        return (self.layer(batch) - batch.exp()).square().mean()

    def validation_step(self, batch, batch_idx):
        self.validated_at.append(self.global_step)

    def configure_optimizers(self):
        sgd = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        schedule = torch.optim.lr_scheduler.LinearLR(sgd, 1, 0.1, self.trainer.estimated_stepping_batches)
        return [sgd], [{"scheduler": schedule, "interval": "step"}]


def fit(model, loader, **arguments):
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, num_sanity_val_steps=0, **quiet, **arguments)
    trainer.fit(model, loader, DataLoader(DATA, len(DATA)))
    return trainer


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"accumulate_grad_batches": 4},
        {"limit_train_batches": 0.6, "val_check_interval": 0.5},
        {"accumulate_grad_batches": 2, "limit_train_batches": 9, "val_check_interval": 4},
    ],
    ids="-".join,
)
def test_weights_and_validations_match_a_plain_trainer_although_steps_fail(
    auto_prepare, monkeypatch, arguments
):
    monkeypatch.setenv("PL_GLOBAL_SEED", "5")
    plain = Model()
    prepared = copy.deepcopy(plain)
    prepared.fails = True
    expected = fit(plain, DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0, seed=5)), **arguments)
    auto_prepare()
    trainer = fit(prepared, DataLoader(DATA, 4, shuffle=True), strategy="ddp", **arguments)
    assert isinstance(trainer.strategy, ProcGuardStrategy)
    assert (trainer.global_step, prepared.validated_at) == (expected.global_step, plain.validated_at)
    torch.testing.assert_close(prepared.state_dict(), plain.state_dict())
    assert {name: getattr(trainer, name) for name in arguments} == arguments


def test_a_second_trainer_does_not_resume_the_first(auto_prepare, tmp_path):
    auto_prepare(checkpoint_dir=tmp_path)
    fit(Model(), DataLoader(DATA, 16))
    with pytest.raises(UsageError, match="--checkpoint-dir"):
        fit(Model(), DataLoader(DATA, 16))


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("ranks", [1, 2, 5])
def test_the_batches_are_those_of_each_ranks_distributed_sampler(ranks, drop_last):
    batches = DDPBatches(DataLoader(range(43), 4, shuffle=True, drop_last=drop_last), ranks, 2, 1.0, seed=3)
    batches.set_epoch(2)
    counted = [batch for at, batch in enumerate(batches) if not batches.is_padding(at)]
    assert len(list(batches)) == len(batches) and len(batches) % (2 * ranks) == 0
    for rank in range(ranks):
        sampler = DistributedSampler(range(43), ranks, rank, seed=3)
        sampler.set_epoch(2)
        loader = DataLoader(range(43), 4, sampler=sampler, drop_last=drop_last)
        assert counted[rank::ranks] == [batch.tolist() for batch in loader]


@pytest.mark.parametrize("devices", ["auto", -1, 1, 2, 4, "4", [0, 1, 2, 3]])
def test_devices_may_count_the_ranks_of_all_replicas(monkeypatch, devices):
    for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "NUM_REPLICA_GROUPS"):
        monkeypatch.setenv(name, "2")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    assert replaced_arguments({"devices": devices}, {})["devices"] == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [({"devices": 3}, "3 ranks, but 1"), ({"strategy": "deepspeed"}, "strategy='deepspeed'")],
)
def test_arguments_that_would_change_the_result_are_rejected(auto_prepare, arguments, message):
    auto_prepare()
    with pytest.raises(UsageError, match=message):
        lightning.Trainer(accelerator="cpu", **arguments)


def test_the_signature_and_a_scripts_own_procguard_strategy_are_kept(auto_prepare):
    auto_prepare()
    strategy = ProcGuardStrategy()
    assert lightning.Trainer(accelerator="cpu", strategy=strategy, logger=False).strategy is strategy
    assert "max_epochs" in inspect.signature(lightning.Trainer).parameters


def test_the_pytorch_lightning_package_is_rejected(auto_prepare):
    auto_prepare()
    import pytorch_lightning

    with pytest.raises(UsageError, match=r"import lightning\.pytorch"):
        pytorch_lightning.Trainer(accelerator="cpu", logger=False).fit(pytorch_lightning.LightningModule())
