"""Every mutant still applies to the source, and the simulator catches a sample of them."""

from __future__ import annotations

import importlib
import inspect
import multiprocessing
import textwrap

import pytest

from sim.mutants import MUTANTS, PACKAGE, Mutant, hunt

QUICK = (
    "an old answer is given to a new round",
    "a healing replica's gradient counts",
    "collectives do not identify their step",
    "a silent node is evicted with the only state",
    "a stopped replica that exits with 0 finishes the job",
)


@pytest.mark.parametrize("mutant", MUTANTS, ids=[mutant.name for mutant in MUTANTS])
def test_each_mutant_matches_the_source_exactly_once(mutant: Mutant) -> None:
    module, _, qualified = mutant.where.partition(":")
    found = importlib.import_module(f"{PACKAGE}.{module}")
    for name in qualified.split("."):
        found = getattr(found, name)
    assert textwrap.dedent(inspect.getsource(found)).count(mutant.text) == 1
    assert mutant.text != mutant.instead


def test_there_are_at_least_twenty_mutants_with_unique_names() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 20


def test_a_mutant_is_caught() -> None:
    with multiprocessing.get_context("spawn").Pool(2, maxtasksperchild=1) as pool:
        caught = [each.invariant for each in pool.imap(hunt, QUICK)]
    assert caught == ["stuck", "same-state", "same-step", "last-copy", "true-exit"]
