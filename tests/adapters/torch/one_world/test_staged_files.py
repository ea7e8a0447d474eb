"""Each epoch stages its data in a directory that does not outlive the process."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader

from tests.adapters.torch.one_world.loops import Loop, Noisy
from tests.adapters.torch.one_world.test_epochs import Crash, alarms, saved
from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
EPOCHS = 4
RESTORES_NAME = pytest.mark.xfail(
    strict=True,
    raises=FileNotFoundError,
    reason="The dataset of a long-lived loader or a module gets the saved name, after the script's own.",
)


class Staged(Noisy):
    def __init__(self):
        super().__init__(6)
        self.file = None

    def __getitem__(self, index):
        file = self.file[0] if isinstance(self.file, list) else self.file
        return super().__getitem__(index) / int(Path(file).read_text())


def stage(directory, epoch):
    file = Path(directory, f"shard{epoch}")
    file.write_text(str(1 + epoch))
    return file


class AssignsText(Loop):
    convert = str

    def set_up(self):
        self.loader, self.dataset = None, Staged()

    def begin_epoch(self, epoch):
        self.dataset.file = self.convert(stage(self.scratch, epoch))

    def batches(self):
        return self.saver.follow(DataLoader(self.dataset, 2, shuffle=True))

    def run(self, epochs):
        with TemporaryDirectory() as self.scratch:
            super().run(epochs)


class AssignsPath(AssignsText):
    convert = Path


class AssignsList(AssignsText):
    def convert(self, file):
        return [str(file)]


class StagesAfterFollowing(AssignsText):
    def begin_epoch(self, epoch):
        self.dataset.file = Path(self.scratch, f"shard{epoch}")
        self.followed = super().batches()
        stage(self.scratch, epoch)

    def batches(self):
        return self.followed


class KeepsLoader(AssignsText):
    def set_up(self):
        super().set_up()
        self.loader = DataLoader(self.dataset, 2, shuffle=True)

    def batches(self):
        return self.loader


@pytest.mark.parametrize(
    "kind",
    [
        AssignsText,
        AssignsPath,
        AssignsList,
        StagesAfterFollowing,
        pytest.param(KeepsLoader, marks=RESTORES_NAME),
    ],
)
def test_a_resume_reads_the_files_of_the_restarted_script(kind, tmp_path, caplog):
    plain = kind(lambda place: None)
    plain.run(range(EPOCHS))
    expected = plain.result()
    crashes = [("batch", 4), ("batch", 7), ("batch", 8)]

    def crash_once(place):
        if place in crashes:
            crashes.remove(place)
            raise Crash

    result = None
    while result is None:
        loop = saved(kind, tmp_path, crash_once, checkpoint_every=1)
        with suppress(Crash), loop.saver:
            loop.run(loop.saver.epochs(EPOCHS))
            result = loop.result()
    assert result == expected
    assert alarms(caplog)
    assert all("dataset.file named" in each for each in alarms(caplog))


@pytest.mark.integration
@pytest.mark.parametrize("owner", ["script", pytest.param("module", marks=RESTORES_NAME)])
def test_lightning_reads_the_files_of_the_restarted_script(owner, tmp_path, caplog):
    lightning = pytest.importorskip("lightning")
    datasets = []

    class Model(lightning.LightningModule):
        def __init__(self, scratch, crash_at):
            super().__init__()
            datasets.append(Staged())
            self.layer = torch.nn.Linear(4, 1)
            self.dataset = datasets[-1] if owner == "module" else None
            self.scratch, self.crash_at = scratch, crash_at

        def train_dataloader(self):
            datasets[-1].file = stage(self.scratch, self.current_epoch)
            return DataLoader(datasets[-1], 2, shuffle=True)

        def training_step(self, batch, index):
            if self.global_step == self.crash_at:
                raise Crash
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    def fit(protection, crash_at=None):
        lightning.seed_everything(0)
        with protection, TemporaryDirectory() as scratch:
            model = Model(scratch, crash_at)
            options = {"reload_dataloaders_every_n_epochs": 1, "accelerator": "cpu", "barebones": True}
            lightning.Trainer(max_epochs=EPOCHS, **options).fit(model)
        return model.layer.weight.tolist()

    with pytest.raises(Crash):
        fit(auto_prepared(tmp_path, checkpoint_every=7), crash_at=8)
    assert fit(auto_prepared(tmp_path, checkpoint_every=7)) == fit(nullcontext())
    assert "dataset.file named" in caplog.text
