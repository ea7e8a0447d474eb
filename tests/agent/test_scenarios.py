"""Runs the files in ``scenarios/`` against the state machines of a group, a node and a world.

Each line that starts with ``>`` is a call, and the indented lines below it are its expected effects.
``REWRITE_SCENARIOS=1`` writes the actual effects into the files, for review with ``git diff``.
"""

from __future__ import annotations

import os
import signal
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path

import pytest

from procguard.agent.group import machine, messages
from procguard.agent.plan import JobPlan
from procguard.client.rendezvous.rounds import Node, Round
from procguard.process.exits import Exit, ExitKind
from procguard.report.console.events import Log
from procguard.wire.messages import LeaveReason
from procguard.wire.recovery_messages import Decision
from procguard.wire.rendezvous_messages import CancelKind
from tests.agent.hangs.world import World
from tests.agent.node.launcher import Launcher, leave_and_exit, run, start_training, two_nodes
from tests.lighthouse.outcome.launch_scenario import LaunchScenario

FILES = sorted(Path(__file__).with_name("scenarios").glob("*.txt"))


def show(value):
    """Return a ``repr`` without the fields that have their defaults."""
    if isinstance(value, Round):
        return f"attempt({value.number})"
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, Log):
        return f"Log({value.text!r})"
    if not is_dataclass(value):
        return repr(value)
    own = [(each, getattr(value, each.name)) for each in fields(value)]
    shown = [f"{each.name}=" * isinstance(it, bool) + show(it) for each, it in own if it != each.default]
    return f"{type(value).__name__}({', '.join(shown)})"


class Group:
    """A call that returns an event passes it to the group's machine."""

    def __init__(self):
        self.names = {**vars(machine), **CancelKind.__members__, **signal.Signals.__members__}
        self.names |= {
            name: getattr(self, name) for name in ("new", "running", "observe", "exited", "attempt")
        }

    def new(self, **options):
        self.machine = self.names["group"] = machine.GroupMachine(JobPlan(1, 1, 2, **options))

    def running(self, **options):
        self.new(**options)
        self.machine.step(messages.Ready())
        self.machine.step(messages.Joined(self.attempt(1)))

    def observe(self, **observed):
        self.machine.observed = messages.Observed(**observed)

    def exited(self, local_rank, code=None, signal=None):
        kind = ExitKind.SIGNAL if signal else ExitKind.ERROR if code else ExitKind.CLEAN
        text = f"killed by {signal.name}" if signal else f"exit code {code}"
        return messages.WorkerExited(local_rank, Exit(kind, code, signal and signal.name, text=text))

    def attempt(self, number, failures=None, **decision):
        round_ = Round(number, number - 1 if failures is None else failures, 0, (Node("a", "a", 2),), "a", 1)
        return round_._replace(decision=Decision(**decision) if decision else None)

    def effects(self, result):
        if isinstance(result, messages.Event):
            return [show(each) for each in self.machine.step(result) if not isinstance(each, messages.Log)]
        return [] if result is None else [show(result)]


class Nodes:
    """``job`` is a lighthouse with simulated trainers. ``run`` advances it together with the nodes."""

    def __init__(self):
        self.names = {"training": self.training, "run": self.run, "leave_and_exit": leave_and_exit}
        self.names |= LeaveReason.__members__
        self.nodes = []

    def training(self, nodes):
        """Start replicas "a" and "b", and train for 40 steps."""
        job = self.names["job"] = LaunchScenario()
        self.nodes = self.names["node"] = two_nodes(job) if nodes == 2 else [Launcher(job)]
        start_training(*self.nodes, launch_ids=("first", "other" if nodes == 2 else "first"))

    def run(self, seconds=1.0, only=None):
        run(*(self.nodes if only is None else [self.nodes[only]]), seconds=seconds)

    def effects(self, result):
        lines = [f"node {n}: {show(each)}" for n, node in enumerate(self.nodes) for each in node.effects]
        for node in self.nodes:
            node.effects.clear()
        return lines


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario(path):
    system = {"group": Group, "node": Nodes, "world": World}[path.stem.partition("_")[0]]()
    expected, actual = path.read_text(), ""
    for line in expected.splitlines(keepends=True):
        actual += line * (not line.startswith(" "))
        if line.startswith(">"):
            actual += "".join(f"    {each}\n" for each in system.effects(eval(line[1:], system.names)))
    if os.environ.get("REWRITE_SCENARIOS"):
        path.write_text(actual)
    assert actual == expected
