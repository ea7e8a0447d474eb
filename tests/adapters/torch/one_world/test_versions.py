"""A framework's version is rejected before the first step if it is too old or lacks a hook, and only then."""

from __future__ import annotations

import sys

import pytest

pytest.importorskip("transformers.trainer")
pytest.importorskip("lightning")

import torch

from procguard.adapters.torch.one_world import trainer_session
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
def test_a_new_version_with_all_hooks_trains_and_is_named(train, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("procguard.adapters.tested_versions._named", set())
    for module in (PACKAGES[train], PACKAGES[train].partition(".")[0]):
        monkeypatch.setattr(sys.modules[module], "__version__", "19.0.0.dev0")
    steps = []
    with auto_prepared(tmp_path / "run"):
        train(tmp_path, lambda _, step: steps.append(step))
    assert len(steps) == STEPS
    assert caplog.text.count("19.0.0.dev0") == 1


@pytest.fixture
def extended_functions(monkeypatch):
    """Imitate a release in which each wrapped function has a new required argument, and a result.

    Returns the names of the functions that have received the argument.
    """
    wrapper_class = trainer_session._Wrapper
    called = set()
    new_result = object()

    def extend(wrapper, original):
        def call(*args, **kwargs):
            results = []

            def extended(*args, new_argument, **kwargs):
                called.add(getattr(original, "__name__", ""))
                results.append(original(*args, **kwargs))
                return new_result if results[-1] is None else results[-1]

            result = wrapper_class(wrapper, extended)(*args, new_argument=True, **kwargs)
            if results and results[-1] is None:
                assert result is new_result, original
                return None
            return result

        return call

    monkeypatch.setattr(trainer_session, "_Wrapper", extend)
    return called


@pytest.mark.parametrize(("train", "hook"), [(with_transformers, "_run_epoch"), (with_lightning, "advance")])
def test_a_release_with_new_arguments_and_results_resumes(train, hook, extended_functions, tmp_path):
    def fail(_, step):
        if step == 4:
            raise OSError("a transient fault")

    with auto_prepared(tmp_path / "reference"):
        reference = train(tmp_path)
    with auto_prepared(tmp_path / "run", checkpoint_every=1), pytest.raises(OSError, match="transient"):
        train(tmp_path, fail)
    steps = []
    with auto_prepared(tmp_path / "run"):
        resumed = train(tmp_path, lambda _, step: steps.append(step))
    assert steps[0] > 1
    assert hook in extended_functions
    torch.testing.assert_close(resumed.model.state_dict(), reference.model.state_dict(), rtol=0, atol=0)
