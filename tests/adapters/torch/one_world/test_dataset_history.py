"""A dataset keeps its changes through a resume, although the script creates a loader in each epoch."""

from __future__ import annotations

import gc
import weakref

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader, Subset

from tests.adapters.torch.one_world.generated.sources import Compose, Scale, negated
from tests.adapters.torch.one_world.loops import Loop, Noisy
from tests.adapters.torch.one_world.test_epochs import check_crashes_at_every_place, finish, plain_result

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
EPOCHS = 4
LACKS_LOADER = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="A resume between two epochs has no loader through which to reach the dataset.",
)


class Transformed(Noisy):
    def __init__(self):
        super().__init__(4)
        self.transform = Compose(Scale(0.5))

    def __getitem__(self, index):
        return self.transform(super().__getitem__(index))


class KeepsDataset(Loop):
    def set_up(self):
        self.loader, self.dataset = None, Transformed()

    def batches(self):
        return self.saver.follow(DataLoader(self.dataset, 2, shuffle=True))


class DecaysNumber(KeepsDataset):
    def begin_epoch(self, epoch):
        self.dataset.scale *= 0.9


class AlternatesNumber(KeepsDataset):
    def begin_epoch(self, epoch):
        self.dataset.scale = 1.0 + epoch % 2


class SetsFunctionOnce(KeepsDataset):
    def begin_epoch(self, epoch):
        if epoch == 1:
            self.dataset.transform = negated


class SetsObjectOnce(KeepsDataset):
    def begin_epoch(self, epoch):
        if epoch == 1:
            self.dataset.transform = Compose(Scale(2), negated)


class AppendsOnce(KeepsDataset):
    def begin_epoch(self, epoch):
        if epoch == 1:
            self.dataset.transform.transforms.append(negated)


class WrapsInNewSubset(SetsObjectOnce):
    def batches(self):
        return self.saver.follow(DataLoader(Subset(self.dataset, torch.randperm(4).tolist()), 2))


class SetsLambdaInEachEpoch(KeepsDataset):
    def begin_epoch(self, epoch):
        self.dataset.transform = lambda row: row / (1 + epoch)


class SteersEachEpochsTransform(KeepsDataset):
    def begin_epoch(self, epoch):
        self.dataset.transform = self.own = Compose(Scale(epoch + 1))

    def update(self, index):
        super().update(index)
        self.own.transforms.append(negated)


class Staged(Transformed):
    def __init__(self):
        super().__init__()
        self.current = Noisy(4)
        self.stages = [self.current, Noisy(4)]
        self.stages[1].scale = 0.5

    def __getitem__(self, index):
        return self.current[index]


class SwitchesStageOnce(KeepsDataset):
    def set_up(self):
        self.loader, self.dataset = None, Staged()

    def begin_epoch(self, epoch):
        if epoch == 1:
            self.dataset.current = self.dataset.stages[1]


class AlternatesStages(SwitchesStageOnce):
    def begin_epoch(self, epoch):
        self.dataset.current = self.dataset.stages[epoch % 2]


class OpensFileOnFirstUse(KeepsDataset):
    class Lazy(Noisy):
        file, is_open = None, False

        def __getitem__(self, index):
            if not self.is_open:
                self.file, self.is_open = open(__file__, "rb"), True  # noqa: SIM115
                weakref.finalize(self, self.file.close)
            return super().__getitem__(index) * self.file.readable()

    def set_up(self):
        self.loader, self.dataset = None, self.Lazy(4)


class ChoosesSourceOnce(KeepsDataset):
    """Neither name is a file."""

    class Named(Noisy):
        def __getitem__(self, index):
            return super().__getitem__(index) / len(self.source)

    def set_up(self):
        self.loader, self.dataset = None, self.Named(4)
        self.dataset.source = "corpus/easy"

    def begin_epoch(self, epoch):
        if epoch == 1:
            self.dataset.source = "corpus/harder"


@pytest.mark.parametrize("kind", [WrapsInNewSubset, AlternatesStages, *KeepsDataset.__subclasses__()])
def test_a_crash_at_every_place_changes_nothing(kind, tmp_path, caplog):
    check_crashes_at_every_place(kind, tmp_path, caplog, EPOCHS)


@pytest.mark.parametrize("kind", [AlternatesNumber, pytest.param(SetsObjectOnce, marks=LACKS_LOADER)])
def test_a_finished_job_can_be_extended(kind, tmp_path):
    finish(kind, tmp_path, EPOCHS - 1)
    assert finish(kind, tmp_path, EPOCHS) == plain_result(kind, EPOCHS)


def test_the_datasets_of_earlier_epochs_are_freed(tmp_path):
    datasets, alive = [], []

    class Renews(KeepsDataset):
        def begin_epoch(self, epoch):
            self.dataset = Transformed()
            gc.collect()
            alive.append(sum(each() is not None for each in datasets))
            datasets.append(weakref.ref(self.dataset))

    finish(Renews, tmp_path, EPOCHS)
    assert alive == [0] * EPOCHS
