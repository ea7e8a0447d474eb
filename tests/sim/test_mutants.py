"""Mutation tests, which verify that the fault simulator detects bugs in ProcGuard.

A mutant is a deliberate bug, injected by replacing a piece of source text in one function.
"""

from __future__ import annotations

import ast
import builtins
import importlib
import inspect
import multiprocessing
import textwrap

import pytest

from stress.sim.mutants import MUTANTS, PACKAGE, Mutant, run_mutant

pytestmark = pytest.mark.slow

QUICK = (
    "an old answer is given to a new round",
    "a healing replica's gradient counts",
    "collectives do not identify their step",
    "a silent node is evicted with the only state",
    "a stopped replica that exits with 0 finishes the job",
)


def names(source: str, context: type[ast.expr_context]) -> set[str]:
    nodes = ast.walk(ast.parse(source))
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, context)}


@pytest.mark.core
@pytest.mark.parametrize("mutant", MUTANTS, ids=[mutant.name for mutant in MUTANTS])
def test_text_that_a_mutant_replaces_occurs_exactly_once_in_its_target_function(mutant: Mutant) -> None:
    module, _, qualified = mutant.where.partition(":")
    found = importlib.import_module(f"{PACKAGE}.{module}")
    known_names = {*vars(found), *vars(builtins)}
    for name in qualified.split("."):
        found = getattr(found, name)
    source = textwrap.dedent(inspect.getsource(found))
    assert source.count(mutant.text) == 1
    assert mutant.text != mutant.instead
    # The replacement text must use only defined names. Otherwise the mutant would fail with a NameError
    # instead of exercising its bug.
    mutated = source.replace(mutant.text, mutant.instead)
    assert names(mutated, ast.Load) <= names(mutated, ast.Store) | names(source, ast.Load) | known_names


@pytest.mark.core
def test_there_are_at_least_twenty_mutants_with_unique_names() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 20


def test_each_of_five_sample_mutants_violates_the_expected_simulator_invariant() -> None:
    with multiprocessing.get_context("spawn").Pool(2, maxtasksperchild=1) as pool:
        caught = [each.invariant for each in pool.imap(run_mutant, QUICK)]
    assert caught == ["stuck", "same-state", "same-step", "last-copy", "true-exit"]
