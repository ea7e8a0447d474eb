"""What a Lightning script declares in hooks and in ``state_dict()`` survives a stop at any step."""

from __future__ import annotations

import random
from contextlib import nullcontext

import pytest

pytest.importorskip("lightning")

import lightning
import torch
import torchmetrics
from lightning.pytorch import callbacks
from torch.utils.data import DataLoader, Dataset, IterableDataset

from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
ROWS = torch.arange(4 * 300.0).view(4, 300).sin()
HIDDEN = {}
"""State that discovery cannot reach."""


class Script(lightning.LightningModule):
    data_module = None

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(300, 8)

    def training_step(self, batch):
        return (self.layer(batch) - 1).square().mean() * HIDDEN["scale"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)

    def train_dataloader(self):
        return DataLoader(ROWS)


class ModuleHooks(Script):
    def on_train_batch_end(self, *_):
        HIDDEN["scale"] = HIDDEN["scale"] + random.random()

    def on_save_checkpoint(self, checkpoint):
        checkpoint["hidden"] = dict(HIDDEN), random.random()
        del checkpoint["state_dict"]["layer.bias"]

    def on_load_checkpoint(self, checkpoint):
        assert torch.equal(checkpoint["state_dict"]["layer.weight"], self.layer.weight)
        HIDDEN.update(checkpoint["hidden"][0])


def local_class():
    class Scale:
        def __init__(self, value):
            self.value = value

    return Scale


class ObjectInHooks(Script):
    scale_class = local_class()

    def on_train_batch_end(self, *_):
        HIDDEN["scale"] += 0.5

    def on_save_checkpoint(self, checkpoint):
        checkpoint["scale"] = self.scale_class(HIDDEN["scale"])

    def on_load_checkpoint(self, checkpoint):
        HIDDEN["scale"] = checkpoint["scale"].value


class Declaring:
    def state_dict(self):
        return dict(HIDDEN)

    def load_state_dict(self, state):
        HIDDEN.update(state)


class Weighted(Declaring, Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return ROWS[index] * HIDDEN["weight"]


class DatasetState(Script):
    def train_dataloader(self):
        return DataLoader(Weighted())

    def on_train_batch_end(self, *_):
        HIDDEN["weight"] = HIDDEN["weight"] * 0.9


class Continuing(Declaring, IterableDataset):
    def __iter__(self):
        for row in ROWS:
            HIDDEN["read"] = HIDDEN["read"] + 1
            yield row / HIDDEN["read"]


class StreamState(Script):
    def train_dataloader(self):
        return DataLoader(Continuing())


class Switched(Dataset):
    def __init__(self):
        self.is_flipped, self.weights = True, [1.0] * len(ROWS)

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return (ROWS[index].flip(0) if self.is_flipped else ROWS[index]) * self.weights[index]


class DatasetAttributes(Script):
    workers = {}  # noqa: RUF012

    def train_dataloader(self):
        self.data = Switched()
        return DataLoader(self.data, **self.workers)

    def on_train_batch_end(self, *_):
        if self.global_step == 5:
            self.data.is_flipped, self.data.weights[3] = False, 0.5


class DatasetAttributesWithPersistentWorkers(DatasetAttributes):
    """The workers keep their copy of the dataset, so that the change has no effect."""

    workers = {"num_workers": 1, "persistent_workers": True}  # noqa: RUF012


class EditsTwoRows(Script):
    def on_train_epoch_start(self):
        self.layer.weight.data[5, 102:104] = torch.randn(2)


class HooksWithSideEffects(Script):
    def __init__(self):
        super().__init__()
        self.pending = []

    def training_step(self, batch):
        self.pending.append(1)
        return super().training_step(batch) * len(self.pending) * getattr(self, "warm_start", 1)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["pending"] = len(self.pending)
        self.pending.clear()

    def on_load_checkpoint(self, checkpoint):
        self.warm_start = 0.5
        self.layer.bias.data.zero_()


class Curriculum(lightning.LightningDataModule):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def train_dataloader(self):
        self.calls += 1
        return DataLoader(ROWS / self.calls)


class WithDataModule(Script):
    data_module = Curriculum


class LogsMetricObject(Script):
    def __init__(self):
        super().__init__()
        self.mean = torchmetrics.MeanMetric()

    def training_step(self, batch):
        self.mean((loss := super().training_step(batch)).detach())
        self.log("mean", self.mean)
        return loss * self.mean.compute()


class Pruning(Script):
    def configure_callbacks(self):
        return callbacks.ModelPruning("l1_unstructured", amount=0.1)


class Swa(Script):
    def configure_callbacks(self):
        return callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2)


class Averaging(Script):
    def configure_callbacks(self):
        return callbacks.WeightAveraging()


def fit(script, directory, stop_at=None):
    class Stop(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            steps.append(trainer.global_step + 1)
            if steps[-1] == stop_at:
                trainer.strategy.manager.request_stop()

    HIDDEN.update(scale=1, weight=1, read=0)
    lightning.seed_everything(0, verbose=False)
    model, steps = script(), []
    with (
        auto_prepared(directory) if directory else nullcontext(),
        pytest.raises(SystemExit, match="143") if stop_at else nullcontext(),
    ):
        data = script.data_module and script.data_module()
        options = {"callbacks": [Stop()], "reload_dataloaders_every_n_epochs": int(data is not None)}
        options |= {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        lightning.Trainer(accelerator="cpu", max_epochs=4, enable_model_summary=False, **options).fit(
            model, datamodule=data
        )
    return model.layer.weight.tolist(), steps


@pytest.mark.parametrize(
    "script",
    [
        *(ModuleHooks, DatasetState, StreamState, DatasetAttributes, DatasetAttributesWithPersistentWorkers),
        *(
            LogsMetricObject,
            ObjectInHooks,
            HooksWithSideEffects,
            WithDataModule,
            EditsTwoRows,
            Pruning,
            Swa,
            Averaging,
        ),
    ],
)
def test_stops_change_nothing_and_cause_no_warning(script, tmp_path, caplog):
    expected, _ = fit(script, None)
    steps = []
    for stop_at in (2, 6, 8, 11, None):
        weights, trained = fit(script, tmp_path, stop_at)
        steps += trained
    assert (steps, weights) == (list(range(1, 17)), expected)
    assert "cannot" not in caplog.text and "another order" not in caplog.text, caplog.text
