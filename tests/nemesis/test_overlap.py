"""The seeds of ``python -m stress.nemesis --overlap``."""

from __future__ import annotations

import pytest

from stress.nemesis.__main__ import main
from stress.nemesis.overlap.schedule import make_overlap_plan
from stress.nemesis.plan import Settings
from stress.nemesis.results import command_for


def test_ten_seeds_pair_a_loss_and_a_sigterm_with_every_kind_of_fault():
    faults = [make_overlap_plan(seed, Settings()).faults[0] for seed in range(1, 11)]
    pairs = {frozenset(name.partition("-")[0] for name in each.split("+")) for each in faults}
    kinds = "lose", "term", "full", "outage"
    assert pairs == {frozenset({first, second}) for first in kinds[:2] for second in kinds}


def test_the_printed_command_repeats_the_seed(capsys):
    assert command_for(make_overlap_plan(3, Settings())) == "python -m stress.nemesis --overlap --seed=3"
    assert main(["--overlap", "--seed=3", "--dry-run"]) == 0
    assert capsys.readouterr().out == "seed 3, 2x1-2n: outage+lose-other\n"


def test_two_modes_are_rejected(capsys):
    with pytest.raises(SystemExit):
        main(["--overlap", "--bucket"])
    assert "Remove --bucket" in capsys.readouterr().err
