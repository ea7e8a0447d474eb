"""Runs ``scenarios/`` against the lighthouse, in the format of ``tests/agent/test_scenarios.py``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from procguard.wire.rendezvous_messages import COLD_RETRY, FailureOrigin, RoundReason
from tests.lighthouse.rendezvous.world import World

FILES = sorted(Path(__file__).with_name("scenarios").glob("*.txt"))


def show(world):
    run, formed = world.run, world.run.round
    purpose = f", after a {formed.purpose}" if formed.purpose else ""
    canceled = f", canceled: {run.cancel_reason}" if run.cancel_reason else ""
    return f"round {formed.id.number}: {world.members}, restart {formed.restart_count}{purpose}{canceled}"


def actions(world):
    history = world.run.round.history
    return history.actions if history else ()


def test_an_excluded_node_learns_that_it_is_a_spare_when_the_round_forms():
    job = World("abs", "2:2")
    job.break_links("ab")
    assert job.nodes.status("b").waiting[:2] == (RoundReason.GOES_ON, 1)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario(path):
    names = {"World": World, "COLD_RETRY": COLD_RETRY, "FailureOrigin": FailureOrigin}
    expected, actual, known = path.read_text(), "", ()
    for line in expected.splitlines(keepends=True):
        actual += line * (not line.startswith(" "))
        if line.startswith(">"):
            exec(line[1:].strip(), names)
            job, known = names["job"], () if "World(" in line else known
            lines = [show(job), *(each[1] for each in actions(job) if each not in known)]
            actual, known = actual + "".join(f"    {each}\n" for each in lines), actions(job)
    if os.environ.get("REWRITE_SCENARIOS"):
        path.write_text(actual)
    assert actual == expected
