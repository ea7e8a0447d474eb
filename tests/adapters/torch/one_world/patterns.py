"""Ways in which a model keeps state. Each affects the loss, so that losing it changes the weights.

A front end calls ``loss`` in each step and ``after_step`` after it. Nothing here imports ProcGuard.
"""

from __future__ import annotations

import builtins
import copy
import enum
import math
import random
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.ao.pruning import FakeSparsity
from torch.nn.utils import parametrize, prune

from tests.harness.devices import DEVICE

GLOBALS = {}
frozendict = getattr(builtins, "frozendict", dict)  # new in Python 3.15


class Pattern(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        GLOBALS.clear()
        self.layers = nn.Sequential(nn.Linear(4, 40), nn.Dropout(0.2), nn.Linear(40, 40), nn.Linear(40, 1))
        self.to(DEVICE)
        self.set_up()

    def set_up(self):
        pass

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), 0.02, momentum=0.5)

    def factor(self):
        return 1.0

    def after_step(self, step):
        pass

    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean() * self.factor()}


class GlobalRng(Pattern):
    def factor(self):
        return 1 + random.random() + np.random.rand()


class OwnGenerators(Pattern):
    def set_up(self):
        self.generators = random.Random(1), np.random.Generator(np.random.Philox(2)), torch.Generator()

    def factor(self):
        python, numpy, own = self.generators
        return python.random() + numpy.random() + torch.rand((), generator=own)


class Phase(enum.Enum):
    WARM_UP, MAIN = 1, 2


class FlagsAndEnums(Pattern):
    def set_up(self):
        self.is_late, self.stage, self.phase, self.temporary = False, "a", None, 1

    def factor(self):
        return self.is_late + len(self.stage) + (self.phase is Phase.MAIN) + hasattr(self, "temporary") / 2

    def after_step(self, step):
        if step == 2:
            self.is_late, self.stage, self.phase = True, "abc", Phase.MAIN
            del self.temporary


@dataclass(slots=True)
class Slotted:
    count: int = 0


@dataclass(frozen=True)
class Frozen:
    count: int = 0


class ReadOnlyDict(dict):
    def __setitem__(self, key, value):
        raise TypeError("read-only")

    clear = update = None


class Best(NamedTuple):
    step: int
    score: float


class UnusualObjects(Pattern):
    def set_up(self):
        self.slotted, self.frozen, self.config, self.best = Slotted(), Frozen(), ReadOnlyDict(a=0), None

    def factor(self):
        return (
            1 + self.slotted.count + self.frozen.count + self.config["a"] + (self.best or Best(0, 0)).step
        ) / 9

    def after_step(self, step):
        self.slotted.count += 1
        self.frozen, self.config = Frozen(self.frozen.count + 1), ReadOnlyDict(a=self.config["a"] + 1)
        self.best = Best(step, 0.5) if step < 3 else self.best


class Weighting(frozendict):
    pass


class FrozenDictionaries(Pattern):
    def set_up(self):
        self.replaced = frozendict(scale=1.0)
        self.subclass = Weighting(scale=1.0)
        self.kept = frozendict(meter=Slotted(), losses=[])
        self.losses = self.kept["losses"]
        self.nested = frozendict(inner=frozendict(pair=("steps", [])))
        self.phases = [frozendict(milestones=[1]), frozendict(milestones=[2])]
        self.phase = self.phases[0]
        self.unusual_keys = frozendict({1: [], ("a",): [], "1": [], "forward": [], "ds_train": []})

    def factor(self):
        counts = self.kept["meter"].count + len(self.kept["losses"]) + len(self.losses)
        counts += len(self.nested["inner"]["pair"][1]) + self.phase["milestones"][0]
        counts += sum(map(len, self.unusual_keys.values()))
        return self.replaced["scale"] * self.subclass["scale"] * (1 + counts / 30)

    def after_step(self, step):
        self.replaced = frozendict(scale=self.replaced["scale"] * 0.9)
        self.subclass = Weighting(scale=self.subclass["scale"] * 0.8)
        self.kept["meter"].count += 1
        self.kept["losses"].append(step)
        self.nested["inner"]["pair"][1].append(step)
        self.phase = self.phases[1]
        for steps in self.unusual_keys.values():
            steps.append(step)


class SharedThroughTuples(Pattern):
    def set_up(self):
        self.losses = []
        self.steps = []
        self.pair = ("losses", self.losses)
        self.named = Best(0, self.steps)

    def factor(self):
        return 1 + len(self.pair[1]) / 9 + len(self.named.score) / 7

    def after_step(self, step):
        self.losses.append(step)
        self.steps.append(step)


class OneOfMany(Pattern):
    def set_up(self):
        self.meters, self.numbers, self.table = (
            [Slotted() for _ in range(300)],
            [0] * 5000,
            torch.zeros(9000, device=DEVICE),
        )

    def factor(self):
        return (1 + self.meters[151].count + self.numbers[2501] + self.table[4501]) / 9

    def after_step(self, step):
        self.meters[151].count += 1
        self.numbers[2501] += 1
        self.table.data[4501] += 1


class DeeplyNested(Pattern):
    def set_up(self):
        self.chain = SimpleNamespace(count=0)
        for _ in range(20):
            self.chain = Holder(self.chain)

    def innermost(self):
        inner = self.chain
        while isinstance(inner, Holder):
            inner = inner.content
        return inner

    def factor(self):
        return 1 + self.innermost().count / 9

    def after_step(self, step):
        self.innermost().count += 1


class Holder:
    def __init__(self, content):
        self.content = content


class ObjectsFromTraining(Pattern):
    def set_up(self):
        self.meters, self.recent, self.counts = defaultdict(Slotted), deque(maxlen=3), Counter()

    def factor(self):
        counts = [each.count for each in self.meters.values()]
        return (1 + sum(counts) + sum(each.content for each in self.recent) + self.counts[0, 1]) / 20

    def after_step(self, step):
        self.meters[step % 2].count += 1
        self.recent.append(Holder(step))
        self.counts[0, step % 2] += 1


class SwappedAndShared(Pattern):
    def set_up(self):
        self.first, self.second, self.lists, self.active = Slotted(), Slotted(5), Holder([]), None

    def factor(self):
        return (1 + self.first.count + len(self.lists.content)) / 9

    def after_step(self, step):
        self.first, self.second = self.second, self.first
        self.first.count += step
        self.active = self.lists.content if step == 1 else self.active
        self.active.append(step)


class Teacher(Pattern):
    """The list hides the average from the model's own state dict."""

    def set_up(self):
        self.teachers = [copy.deepcopy(self.layers[2]).requires_grad_(False)]

    def factor(self):
        return 1 + self.teachers[0].weight[17, 3]

    def after_step(self, step):
        self.teachers[0].weight.data[17, 3] += self.layers[2].weight.data[17, 3]


class KeyedByParameter(Pattern):
    def set_up(self):
        self.by_id, self.by_object = (
            {id(each): torch.zeros((), device=DEVICE) for each in self.parameters()},
            {},
        )

    def factor(self):
        return 1 + self.by_id[id(self.layers[3].bias)] + self.by_object.get(self.layers[3].bias, 0)

    def after_step(self, step):
        self.by_id[id(self.layers[3].bias)] += 0.1
        self.by_object[self.layers[3].bias] = step / 10


class Declares:
    """Its state is in a global, and its state dict has a value that cannot be saved."""

    def __init__(self):
        self.transform = lambda value: value

    def state_dict(self):
        random.random()  # must not affect training
        return {"count": GLOBALS.get("count", 0), "transform": self.transform, "phase": Phase.MAIN}

    def load_state_dict(self, state):
        assert state["phase"] is Phase.MAIN and state["transform"] is self.transform
        GLOBALS["count"] = state["count"]


class DeclaredState(GlobalRng):
    def set_up(self):
        self.owner = Declares()

    def factor(self):
        return super().factor() + GLOBALS.get("count", 0) / 9

    def after_step(self, step):
        GLOBALS["count"] = GLOBALS.get("count", 0) + 1


class Unfrozen(Pattern):
    def set_up(self):
        self.layers[0].requires_grad_(False)

    def after_step(self, step):
        if step == 2:
            self.layers[0].requires_grad_(True)
            self.layers[2].requires_grad_(False)


class Pruned(Pattern):
    def after_step(self, step):
        if step in (2, 6):
            prune.l1_unstructured(self.layers[2], "weight", 0.3)


class NonPersistentBuffer(Pattern):
    def set_up(self):
        self.register_buffer("queue", torch.zeros(400, device=DEVICE), persistent=False)

    def factor(self):
        return 1 + self.queue.sum() / 9

    def after_step(self, step):
        self.queue[step] = step


class PrunedPermanently(Pattern):
    def after_step(self, step):
        if step == 1:
            prune.l1_unstructured(self.layers[2], "weight", 0.3)
        if step == 5:
            prune.remove(self.layers[2], "weight")


class ChangingBuffers(Pattern):
    def set_up(self):
        self.register_buffer("late", None)
        self.register_buffer("growing", torch.zeros(0, device=DEVICE))

    def factor(self):
        return 1 + self.growing.sum() / 50 + (0 if self.late is None else self.late.sum() / 9)

    def after_step(self, step):
        self.growing = torch.cat([self.growing, torch.tensor([float(step)], device=DEVICE)])
        self.late = torch.ones(2, device=DEVICE) if step == 2 else None if step == 8 else self.late


class Sparsified(Pattern):
    """The mask is a buffer that its module leaves out of the state dict."""

    def set_up(self):
        parametrize.register_parametrization(
            self.layers[2], "weight", FakeSparsity(torch.ones(40, 40, device=DEVICE))
        )

    def after_step(self, step):
        self.layers[2].parametrizations.weight[0].mask[step] = 0


class ViewsAndArrays(Pattern):
    def set_up(self):
        self.whole = self.part = torch.zeros(1, device=DEVICE)
        self.zero, self.layers._statistics = 0.0, np.ma.masked_invalid([1.0, np.nan])

    def factor(self):
        return 2 + self.part.sum() / 50 + math.copysign(0.5, self.zero)

    def after_step(self, step):
        if step == 1:
            self.whole, self.zero = torch.zeros(4, device=DEVICE), -0.0
            self.part = self.whole[1:3]
        self.whole += 1


class ConvertedTensors(Pattern):
    def set_up(self):
        self.register_buffer("level", torch.tensor(0, device=DEVICE))

    def forward(self, x, labels):
        return super().forward(x.to(self.layers[0].weight.dtype), labels)

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), 0.02)  # a conversion would leave out its momentum

    def factor(self):
        return 1 + self.level

    def after_step(self, step):
        self.level = 0.9 * self.level + 0.09
        if step == 2:
            self.double()


class Nesting(torch.optim.Optimizer):
    """Like SAM, it leaves the update to an inner optimizer. It also counts its steps in an attribute."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})
        self.inner, self.steps = torch.optim.Adam(self.param_groups), 0
        self.param_groups = self.inner.param_groups

    def step(self, closure=None):
        self.steps += 1
        self.param_groups[0]["lr"] = 0.01 / self.steps
        return self.inner.step(closure)

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.inner.param_groups = self.param_groups


class OptimizerAttributes(Pattern):
    def optimizer(self):
        return Nesting(self.parameters())


PATTERNS = (
    *(KeyedByParameter, PrunedPermanently, ChangingBuffers, Sparsified, ViewsAndArrays, OptimizerAttributes),
    *(GlobalRng, OwnGenerators, FlagsAndEnums, UnusualObjects, OneOfMany, DeeplyNested, ObjectsFromTraining),
    *(SwappedAndShared, Teacher, DeclaredState, Unfrozen, Pruned, NonPersistentBuffer),
    *(ConvertedTensors, FrozenDictionaries, SharedThroughTuples),
)
