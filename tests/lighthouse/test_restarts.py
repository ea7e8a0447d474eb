"""Telling a late restart from a lost job and from a new run."""

from __future__ import annotations

import pytest

from procguard.lighthouse.health.restarts import Restart, Restarts


def after(*endings):
    restarts = Restarts()
    restarts.formed(0)
    for name, step, has_finished in endings:
        restarts.ended(name, step, has_finished=has_finished)
    return restarts


FINISHED = ("victim", 40, False), ("early", 60, True), ("survivor", 100, True)


@pytest.mark.parametrize(
    ("endings", "names", "step", "expected"),
    [
        ((), ["new"], 0, Restart()),
        (FINISHED, ["victim"], 0, Restart(100, is_late=True)),
        (FINISHED, ["victim", "early"], 0, Restart(100, is_late=True)),
        (FINISHED, ["victim"], 100, Restart()),
        (FINISHED, ["victim", "survivor"], 0, Restart(100)),
        (FINISHED, ["new"], 0, Restart(100)),
        ((*FINISHED, ("victim", 0, True)), ["victim"], 0, Restart(100, is_late=True)),
        ((*FINISHED, ("last", 120, False)), ["victim"], 0, Restart(120)),
        ((("a", 7, False), ("b", 7, False)), ["a"], 0, Restart(7)),
    ],
)
def test_assessment(endings, names, step, expected):
    assert after(*endings).assess(names, step) == expected


@pytest.mark.parametrize("step", [0, 80])
def test_a_new_run_replaces_the_finished_one(step):
    restarts = after(*FINISHED)
    restarts.formed(step)
    assert not restarts.has_finished
    restarts.ended("other", 100, has_finished=False)
    assert restarts.assess(["victim"], 0) == Restart(100)
