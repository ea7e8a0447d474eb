"""Which variables a rehearsal takes for the script's."""

from __future__ import annotations

from dataclasses import dataclass
from importlib import import_module

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch.state.script.walk import script_variables
from procguard.rehearsal.probe.variables import StateReader


@pytest.mark.parametrize("package", ["own_engine", "installed_engine"])
def test_a_librarys_private_attributes_are_left_out_wherever_it_is_installed(tmp_path, monkeypatch, package):
    (tmp_path / f"{package}.py").write_text("class Engine: pass")
    (tmp_path / "engine-1.0.dist-info").mkdir()
    (tmp_path / "engine-1.0.dist-info/RECORD").write_text("installed_engine.py,,\n")
    monkeypatch.syspath_prepend(tmp_path)
    engine = import_module(package).Engine()
    vars(engine).update(step=1, _cache=2)
    labels = " ".join(StateReader().describe())
    assert "`engine.step`" in labels and ("`engine._cache`" in labels) == (package == "own_engine")


TWO_SCORES = """
def train():
    score = "batch"
    return {each.label: each.value for each in script_variables(0, 1000) if each.path == "score"}

def main():
    for _ in range(2):
        found.append(train())
        score = "epoch"
"""


@pytest.mark.parametrize(
    "loop", ["main()", "for _ in range(2): found.append(train()); score = 'epoch'"], ids=["local", "global"]
)
def test_a_variable_keeps_its_label_when_an_outer_one_of_that_name_is_assigned(loop):
    found = []
    namespace = {"__name__": "__main__", "found": found, "script_variables": script_variables}
    exec(compile(TWO_SCORES + loop, "train.py", "exec"), namespace)
    inner = {"`score` (train.py, train)": "batch"}
    assert found == [inner, inner | {"`score` (train.py)": "epoch"}]


@dataclass(slots=True)
class Meter:
    total: int = 3


def test_slots_suspended_generators_and_frozen_parameters_are_described():
    def counting():
        calls = 5
        while True:
            yield calls

    meter = Meter()
    counter = counting()
    next(counter)
    model = torch.nn.Linear(2, 2)
    model.bias.requires_grad = False
    described = {
        label.split("`")[1]: text for label, text in StateReader().describe().items() if "`" in label
    }
    assert (described["meter.total"], described["counter.calls"]) == ("3", "5")
    assert described["counter"] == "started"
    assert described["model.requires_grad"] == "True for 1 of 2 tensors"
    assert next(counter) == 5 and meter.total == 3
