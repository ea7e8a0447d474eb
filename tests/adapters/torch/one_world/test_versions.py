"""A framework's version is rejected before the first step if it is too old or lacks a hook, and only then."""

from __future__ import annotations

import sys

import pytest

pytest.importorskip("transformers.trainer")
pytest.importorskip("lightning")

from procguard.errors import UsageError
from tests.adapters.torch.one_world.trainers import STEPS, with_lightning, with_transformers
from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
PACKAGES = {with_transformers: "transformers", with_lightning: "lightning.pytorch"}
OLDEST = {with_transformers: "transformers>=4.51", with_lightning: "lightning>=2.2"}


def rejection(train, directory):
    with auto_prepared(directory / "run"), pytest.raises(UsageError, match=OLDEST[train]) as error:
        train(directory, lambda *_: pytest.fail("a step ran"))
    return str(error.value)


@pytest.mark.parametrize(
    ("train", "hook"),
    [
        (with_transformers, "transformers.trainer.Trainer._finalize_training"),
        (with_transformers, "transformers.trainer.Trainer._run_epoch"),
        (with_lightning, "lightning.pytorch.loops.fit_loop._FitLoop.on_run_end"),
    ],
)
def test_a_missing_hook_is_named(train, hook, tmp_path, monkeypatch):
    monkeypatch.delattr(hook)
    assert hook.rpartition(".")[2] in rejection(train, tmp_path)


def test_a_missing_argument_of_a_hook_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.trainer.Trainer._run_epoch", lambda self, train_dataloader: None)
    assert "steps_in_epoch" in rejection(with_transformers, tmp_path)


@pytest.mark.parametrize(("train", "version"), [(with_transformers, "4.9.2"), (with_lightning, "2.1.4")])
def test_an_old_version_is_named(train, version, tmp_path, monkeypatch):
    monkeypatch.setattr(sys.modules[PACKAGES[train]], "__version__", version)
    assert version in rejection(train, tmp_path)


@pytest.mark.parametrize("train", PACKAGES)
def test_a_new_version_with_all_hooks_trains(train, tmp_path, monkeypatch):
    monkeypatch.setattr(sys.modules[PACKAGES[train]], "__version__", "19.0.0.dev0")
    steps = []
    with auto_prepared(tmp_path / "run"):
        train(tmp_path, lambda _, step: steps.append(step))
    assert len(steps) == STEPS
