"""Simulated gray failures, in which a replica disrupts training steps although its process keeps running.

To quarantine a replica is to exclude it from training until it works again. The simulator checks its
invariants (correctness conditions) throughout each run.
"""

from __future__ import annotations

import multiprocessing
from dataclasses import replace
from random import Random

import pytest

from stress.sim.fleet import run
from stress.sim.gray import HARMLESS, GrayKind
from stress.sim.mutants import run_mutant
from stress.sim.schedule import undisturbed, with_gray

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("gray_kind", GrayKind, ids=lambda gray_kind: gray_kind.name.lower())
def test_only_the_faulty_replica_is_quarantined_and_all_replicas_train_afterward(gray_kind, monkeypatch):
    """A replica that is merely slow, or that gets one bad batch, is not quarantined at all."""
    # A late replica needs a longer run, because its peers commit steps between its three failed steps.
    if gray_kind is GrayKind.LATE:
        monkeypatch.setattr("stress.sim.fleet.GRAY_COMMITS", 20)
    ranks = 2 if gray_kind in (GrayKind.ERROR, GrayKind.CUT) else 1
    schedule = with_gray(
        replace(undisturbed(3), ranks=ranks, length_s=0.0), gray_kind, Random(gray_kind.name)
    )
    trace = []
    assert run(schedule, trace.append).violations == []
    quarantined = {line.split()[2] for line in trace if " is quarantined: " in line}
    assert len(quarantined) == (gray_kind not in HARMLESS)
    assert quarantined <= set(schedule.gray.culprits)


def test_simulator_invariants_catch_bugs_injected_into_the_quarantine_logic():
    mutants = ["failed probes are ignored", "a bad batch is blamed on its replica"]
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        caught = [each.invariant for each in pool.imap(run_mutant, mutants)]
    assert caught == ["majority-commits", "fair-quarantine"]
