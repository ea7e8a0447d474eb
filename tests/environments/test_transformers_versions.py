"""The check against Transformers' releases finds each kind of incompatibility. It needs no network here."""

from __future__ import annotations

import pytest
from packaging.specifiers import SpecifierSet

from tests.environments.transformers_names import Adapter, Release, problems
from tests.environments.transformers_versions import declared_range, last_patch_releases

ADAPTER = """
from transformers.trainer import Trainer, rotate

class OurTrainer(Trainer):
    def _run(self, *args, **kwargs):
        self._own = self._total + vars(self)["_logged"] + kwargs["trial"]
        rotate(1, by_time=True)
        super()._save(1)

    def _hook(self, model): ...
"""
UPSTREAM = """
def rotate(limit, by_time=False): ...

class Trainer:
    def train(self):
        self._total = self._logged = 0
        self._run(trial=1)
        self._hook(1)

    def _run(self, trial): ...
    def _save(self, model): ...
    def _hook(self, model): ...
"""


def release(source):
    return Release(lambda module: source if module == "transformers.trainer" else "")


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("_total", "_sum", "_total"),
        ("_logged", "_last", "_logged"),
        ("_hook", "_renamed", "_hook"),
        ("def rotate", "def prune", "rotate"),
        ("by_time", "by_name", "rotate"),
        ("_save(self, model)", "_save(self, model, trial)", "_save"),
        ("self._hook(1)", "self._hook(1, 2)", "_hook"),
        ("self._run(trial=1)", "self._run(1)", "_run"),
    ],
)
def test_only_the_incompatible_release_is_reported(old, new, named):
    found = problems(Adapter([ADAPTER]), {"a": release(UPSTREAM), "b": release(UPSTREAM.replace(old, new))})
    assert found["a"] == []
    (problem,) = found["b"]
    assert named in problem


def test_a_name_that_no_release_has_is_reported():
    (problem,) = problems(Adapter([ADAPTER.replace("_total", "_typo")]), {"a": release(UPSTREAM)})["a"]
    assert "_typo" in problem


def test_an_optional_name_is_reported_if_it_is_used_as_a_plain_attribute():
    ours, newer = (each.replace("_total", "_initial_global_step") for each in (ADAPTER, UPSTREAM))
    found = problems(Adapter([ours]), {"old": release(UPSTREAM), "new": release(newer)})
    assert found == {"old": ["Trainer._initial_global_step is missing"], "new": []}


def test_each_minor_release_in_the_range_is_checked_once():
    available = ["6.0.0", "5.11.0rc1", "5.10.2", "5.10.10", "5.3.0", "5.2.0"]
    assert last_patch_releases(available, SpecifierSet(">=5.3,<6")) == ["5.3.0", "5.10.10"]
    assert "5.3.0" in declared_range()


WRAPPING = """
def follow(trainer):
    wrap(patches, trainer, "_run", run)

def run(original, **arguments):
    return arguments["trial"]
"""


@pytest.mark.parametrize(("old", "new"), [("_run", "_renamed"), ("self._run(trial=1)", "self._run(1)")])
def test_a_wrapped_method_that_is_gone_or_called_differently_is_reported(old, new):
    found = problems(Adapter([WRAPPING]), {"a": release(UPSTREAM), "b": release(UPSTREAM.replace(old, new))})
    (problem,) = found["b"]
    assert found["a"] == [] and "_run" in problem


def test_a_local_variable_that_the_loop_lacks_is_reported():
    loop = "class Trainer:\n    def _inner_training_loop(self, path):\n        step = -1"
    adapter = Adapter(['variables["step"] = variables["path"]'])
    found = problems(adapter, {"a": release(loop), "b": release(loop.replace("step", "index"))})
    assert found == {"a": [], "b": ["the loop has no variable step"]}


def test_the_extra_accepts_releases_that_the_adapter_for_replicas_does_not():
    for version in ("4.51.0", "5.2.0"):
        assert version in declared_range() and version not in declared_range("replicas")


def test_a_newer_major_release_is_accepted_in_both_modes():
    assert "6.0.0" in declared_range() and "6.0.0" in declared_range("replicas")
