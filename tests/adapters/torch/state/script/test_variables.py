"""Plain values in a Checkpointer's state, and attributes of a stock optimizer, are restored in place."""

from __future__ import annotations

import argparse
import random

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from procguard.adapters.torch import Checkpointer


def test_plain_values_continue_in_the_objects_that_the_script_holds(tmp_path):
    def run(directory, steps):
        rows, history, inner = torch.arange(4.0), [], random.Random(0)
        values = {"batch": rows[:1], "history": history, "inner": inner, "pending": 1}
        space, generators = argparse.Namespace(count=0), [torch.Generator(), np.random.default_rng(0)]
        state = {"values": values, "space": space, "torch": generators[0], "all": generators}
        with Checkpointer(directory, state=state) as saver:
            for step in range(saver.step, steps):
                drawn = torch.rand((), generator=generators[0]).item(), generators[1].random(), inner.random()
                history.append((drawn, values["batch"].item(), values.pop("pending", None), space.count))
                values["batch"], space.count = rows[step : step + 1], space.count + 1
                saver.end_step()
        return history, rows.tolist()

    run(tmp_path / "resumed", 2)
    assert run(tmp_path / "resumed", 4) == run(tmp_path / "whole", 4)


def test_a_new_variable_keeps_its_value_and_one_that_cannot_be_saved_is_named(tmp_path, caplog):
    for values in ({"count": 1, "rows": iter([])}, {"count": 0, "rows": None, "new": 5}):
        with Checkpointer(tmp_path, state={"values": values}) as saver:
            saver.end_step()
    assert values == {"count": 1, "rows": None, "new": 5}
    assert "state['values'].rows" in caplog.text


def test_an_attribute_of_a_stock_optimizer_is_restored(tmp_path):
    for _ in range(2):
        model = torch.nn.Linear(1, 1)
        first, second = torch.optim.SGD([model.weight]), torch.optim.Adam([model.bias])
        first.updates = 0
        with Checkpointer(tmp_path, model, first, {"second": second}) as saver:
            first.updates += 1
            second.seen = [*getattr(second, "seen", ()), saver.step]
            saver.end_step()
    assert (first.updates, second.seen) == (2, [0, 1])
