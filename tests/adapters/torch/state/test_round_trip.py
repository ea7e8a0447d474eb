"""Nested Python objects go through a real checkpoint. Each comes back equal, or the resume names it."""

from __future__ import annotations

import argparse
import datetime
import enum
import io
import itertools
import logging
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from procguard.adapters.torch import Checkpointer
from tests.harness.seeds import SEED

ATTRIBUTES = 40
Pair = namedtuple("Pair", "left right")


class Color(enum.Flag):
    RED, BLUE = 1, 2


class Plain:
    def __init__(self, content):
        self.content = content


@dataclass(slots=True, eq=False)
class Slotted:
    content: object


@dataclass(frozen=True, eq=False)
class Frozen:
    content: object


class History(list):
    pass


def leaf(draw, is_opaque):
    number = draw.randrange(1000)
    makers = [
        *(lambda: number, lambda: number / 7, lambda: str(number), lambda: bool(number % 2), lambda: None),
        *(lambda: 2**70 + number, lambda: float("nan"), lambda: complex(number, 1), lambda: b"\xff" * number),
        *(
            lambda: Path(str(number)),
            lambda: Color(number % 3 + 1),
            lambda: torch.half,
            lambda: bytearray(number),
        ),
        *(lambda: torch.full((number,), 0.5), lambda: np.arange(number), lambda: np.float32(number)),
        *(lambda: list(range(number)), lambda: {number, (1, "a")}, lambda: random.Random(number)),
    ]
    opaque = [
        lambda: itertools.count(number),
        lambda: io.StringIO(str(number)),
        lambda: datetime.timedelta(number),
    ]
    return draw.choice(opaque if is_opaque and number % 4 == 0 else makers)()


def tree(draw, is_opaque, depth=0):
    if depth > 3 or draw.random() < 0.3:
        return leaf(draw, is_opaque)
    first, second = (tree(draw, is_opaque, depth + 1) for _ in range(2))
    makers = [
        *(
            lambda: [first, second],
            lambda: (first, second),
            lambda: Pair(first, second),
            lambda: History([first]),
        ),
        *(
            lambda: {"a": first, (1, 2): second},
            lambda: OrderedDict(b=first, a=second),
            lambda: Counter("aab"),
        ),
        *(lambda: defaultdict(list, a=first), lambda: deque([first, second], 3), lambda: Plain(first)),
        *(lambda: Slotted(first), lambda: Frozen(first), lambda: SimpleNamespace(content=first)),
        lambda: argparse.Namespace(content=first),
    ]
    return draw.choice(makers)()


def change(value, draw, is_opaque):
    """Return the value that training leaves behind: changed in place somewhere, or replaced."""
    if draw.random() < 0.2:
        return tree(draw, is_opaque, 1)
    if hasattr(value, "content"):
        object.__setattr__(value, "content", change(value.content, draw, is_opaque))
    elif isinstance(value, (dict, list, deque)) and value and not isinstance(value, Counter):
        key = draw.choice(list(value) if isinstance(value, dict) else range(len(value)))
        value[key] = change(value[key], draw, is_opaque)
    elif isinstance(value, tuple):
        change(value[0], draw, is_opaque)
    elif isinstance(value, (torch.Tensor, np.ndarray, bytearray)) and len(value):
        (value.data if isinstance(value, torch.Tensor) else value)[draw.randrange(len(value))] += 1
    elif isinstance(value, (itertools.count, io.StringIO)):
        next(value, None)
    elif isinstance(value, random.Random):
        value.random()
    else:
        return leaf(draw, is_opaque)
    return value


def describe(value):
    """Return a nested list that is equal for equal values of the same types."""
    if hasattr(value, "content"):
        details = describe(value.content)
    elif isinstance(value, (dict, list, tuple, deque)):
        details = [describe(each) for each in (value.items() if isinstance(value, dict) else value)]
        details += [getattr(value, "maxlen", None), getattr(value, "default_factory", None)]
    elif isinstance(value, (torch.Tensor, np.ndarray)):
        details = value.dtype, value.tolist()
    elif isinstance(value, io.StringIO):
        details = value.getvalue(), value.tell()
    else:
        details = (
            value.getstate()
            if isinstance(value, random.Random)
            else value
            if type(value) is set
            else repr(value)
        )
    return [type(value), details]


def model_of(seed, is_opaque):
    model, draw = torch.nn.Linear(1, 1), random.Random(seed)
    for index in range(ATTRIBUTES):
        setattr(model, f"value{index}_", tree(draw, is_opaque))
    return model


@pytest.mark.parametrize("case", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in (1, 2))])
@pytest.mark.parametrize("is_opaque", [False, True])
def test_each_attribute_comes_back_equal_or_is_named(is_opaque, case, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("procguard.adapters.torch.state.job.NAMES_MAX", 10**6)
    caplog.set_level(logging.WARNING)
    seed, names = f"{SEED} {case}", [f"value{index}_" for index in range(ATTRIBUTES)]
    trained, draw = model_of(seed, is_opaque), random.Random(f"changes {seed}")
    with Checkpointer(tmp_path, trained) as saver:
        for name in names * 2:
            setattr(trained, name, change(getattr(trained, name), draw, is_opaque))
        saver.end_step()
    # The second resume shows that a restored value is saved again.
    for step in (1, 2):
        with Checkpointer(tmp_path, restarted := model_of(seed, is_opaque)) as saver:
            assert saver.step == step
            differing = [
                each
                for each in names
                if describe(getattr(restarted, each)) != describe(getattr(trained, each))
            ]
            assert [each for each in differing if f"model.{each}" not in caplog.text] == []
            assert is_opaque or not (differing or "cannot" in caplog.text), caplog.text
            saver.end_step()
