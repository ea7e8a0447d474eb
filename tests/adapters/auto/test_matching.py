"""Which stored training a call of a trainer continues."""

from __future__ import annotations

import pytest

from procguard.adapters.auto.matching import TRIAL, choose
from procguard.snapshots.trainings.identity import Identity


def training(launch="first", ranks=1, trial="", **changes):
    settings = {"lr": "1", "epochs": "1", "data": "1", TRIAL: trial} | changes
    return Identity(settings, essential=["lr", TRIAL], adjustable=["epochs"], ranks=ranks, launch=launch)


USUAL = training()
FASTER = training(lr="2")
CASES = {
    "a new job": (USUAL, [None], {}, 1),
    "an earlier release's trainings": (FASTER, [None, None], {"previous": 1}, 2),
    "equal trainings": (USUAL, [USUAL, USUAL], {"previous": 1}, 2),
    "a skipped fold": (training(data="2"), [USUAL, training(data="2")], {}, 2),
    "a new trial": (training(lr="3"), [USUAL, FASTER], {}, 3),
    "a stage after a new one": (FASTER, [USUAL, FASTER, training(lr="3")], {"previous": 3}, 4),
    "a retry": (USUAL, [USUAL], {"previous": 1, "may_retry": True}, 1),
    "a retry with other settings": (FASTER, [USUAL], {"previous": 1, "may_retry": True}, 2),
    "an edit while the only training runs": (FASTER, [USUAL], {}, 1),
    "an edit of a finished job": (training("second", lr="2"), [USUAL], {"has_first_finished": True}, 1),
    "a restart between two trials": (FASTER, [USUAL], {"has_first_finished": True}, 2),
    "a restart in a study's first trial": (training(trial="b"), [training(trial="a")], {}, 2),
    "a longer stage": (training("second", epochs="2"), [FASTER, USUAL], {"previous": 1}, 2),
    "a longer trial": (training(epochs="2"), [FASTER, USUAL], {"previous": 1}, 3),
    "other ranks": (training("second", ranks=2, data="2"), [USUAL, FASTER], {}, 1),
}


@pytest.mark.parametrize(("own", "stored", "facts", "number"), CASES.values(), ids=CASES)
def test_a_training_continues_only_its_own_state(own, stored, facts, number):
    def differences(other):
        return [name for name, value in own.settings.items() if other.settings[name] != value]

    assert choose(own, differences, dict(enumerate(stored, 1)), **{"previous": 0} | facts) == number
