"""After a stop, which repeats no step, each front end notices other samples behind the same indices."""

from __future__ import annotations

import multiprocessing
import os
from contextlib import suppress
from functools import partial

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader, Dataset, random_split

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.state import findings
from tests.adapters.torch.one_world.scenarios.common import Augmented, Network, seed
from tests.harness.auto_prepare import auto_prepared

pytestmark = pytest.mark.filterwarnings("ignore")
HIDDEN = {}
"""An epoch hook sets this, where no snapshot sees it."""


class Hooked(Augmented):
    def __getitem__(self, index):
        sample = super().__getitem__(index)
        return sample | {"x": sample["x"] + HIDDEN["epoch"]}


class Unseedable(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return {"x": torch.tensor(list(os.urandom(4))) / 256, "labels": torch.tensor(index / 8)}


def split(number):
    return random_split(Hooked(64), [8, 56], torch.Generator().manual_seed(number))[0]


def split_table(number):
    table = pytest.importorskip("datasets").Dataset.from_dict(
        {"x": Augmented(64).rows.tolist(), "labels": [0.0] * 64}
    )
    return table.train_test_split(train_size=8, seed=number)["train"].with_format("torch")


def with_checkpointer(dataset, workers, directory, stop_at):
    model, loader = Network(), DataLoader(dataset, 2, shuffle=True, num_workers=workers)
    optimizer = torch.optim.SGD(model.parameters())
    saver = Checkpointer(directory / "run", model, optimizer, loader=loader)
    for HIDDEN["epoch"] in saver.epochs(2):
        for batch in loader:
            model(**batch)["loss"].backward()
            optimizer.step()
            if saver.step == stop_at:
                saver.request_stop()


def with_lightning(dataset, workers, directory, stop_at):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def on_train_epoch_start(self):
            HIDDEN["epoch"] = self.current_epoch

        def training_step(self, batch):
            if self.global_step + 1 == stop_at:
                self.trainer.strategy.manager.request_stop()
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    (module := Module()).model = Network()
    with auto_prepared(directory / "run"):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, barebones=True)
        trainer.fit(module, DataLoader(dataset, 2, shuffle=True, num_workers=workers))


def with_transformers(dataset, workers, directory, stop_at):
    transformers = pytest.importorskip("transformers")

    class Callback(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            HIDDEN["epoch"] = state.global_step // 4

        def on_step_begin(self, args, state, control, **_):
            if state.global_step + 1 == stop_at:
                trainer.manager.request_stop()

    options = {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True, "report_to": []}
    arguments = transformers.TrainingArguments(
        directory,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        dataloader_num_workers=workers,
        **options,
    )
    with auto_prepared(directory / "run"):
        trainer = transformers.Trainer(Network(), arguments, train_dataset=dataset, callbacks=[Callback])
        trainer.train()


@pytest.fixture
def comparisons(tmp_path_factory, monkeypatch):
    def run(front_end, before, after, workers=0, stop_at=6):
        found, directory = [], tmp_path_factory.mktemp("job")
        monkeypatch.setattr(findings, "data_compared", found.append)
        for dataset in (before, after):
            HIDDEN["epoch"] = 0
            seed()
            with suppress(SystemExit):
                front_end(dataset, workers, directory, stop_at)
        return found

    return run


FRAMEWORKS = [
    pytest.param(each, marks=pytest.mark.integration) for each in (with_lightning, with_transformers)
]
FRONT_ENDS = pytest.mark.parametrize("front_end", [with_checkpointer, *FRAMEWORKS])
STOPS = pytest.mark.parametrize("stop_at", [4, 6], ids=["between epochs", "in an epoch"])


@STOPS
@FRONT_ENDS
def test_another_split_is_noticed_but_not_augmentation_or_a_hook(front_end, stop_at, comparisons):
    check_splits(comparisons, front_end, 0, stop_at)


@pytest.mark.slow
@STOPS
@FRONT_ENDS
def test_another_split_is_noticed_in_a_loader_with_workers(front_end, stop_at, comparisons, request):
    request.addfinalizer(partial(multiprocessing.set_start_method, multiprocessing.get_start_method(), True))
    multiprocessing.set_start_method("fork", force=True)  # only forked workers see ``HIDDEN``
    check_splits(comparisons, front_end, 2, stop_at)


def check_splits(comparisons, front_end, workers, stop_at):
    assert False in comparisons(front_end, split(1), split(2), workers, stop_at)
    same = comparisons(front_end, split(1), split(1), workers, stop_at)
    assert all(same)
    assert stop_at == 4 or len(same) == 2  # the contents and the order


@pytest.mark.integration
@STOPS
def test_another_split_of_an_arrow_table_is_noticed(stop_at, comparisons):
    assert False in comparisons(with_transformers, split_table(1), split_table(2), stop_at=stop_at)
    assert {*comparisons(with_transformers, split_table(1), split_table(1), stop_at=stop_at)} == {True}


def test_augmentation_that_cannot_be_repeated_leaves_only_the_order_to_compare(comparisons):
    assert comparisons(with_checkpointer, Unseedable(), Unseedable()) == [True]
