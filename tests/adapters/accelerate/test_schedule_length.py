"""The length that ``schedule_length`` reads is the number of steps after which the real schedule ends."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

import torch  # noqa: E402
from torch.optim import lr_scheduler as lr  # noqa: E402

from procguard.adapters.accelerate.schedule_length import schedule_length  # noqa: E402

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.*`lr_scheduler.step\\(\\)`")]

FINITE = {
    "linear": lambda sgd, n: lr.LinearLR(sgd, 1.0, 0.0, n),
    "polynomial": lambda sgd, n: lr.PolynomialLR(sgd, n, 2),
    "cosine": lr.CosineAnnealingLR,
    "sequential": lambda sgd, n: lr.SequentialLR(
        sgd, [lr.LinearLR(sgd, 0.1, 1.0, 3), lr.CosineAnnealingLR(sgd, n - 3)], [3]
    ),
    "clamped lambda": lambda sgd, n: lr.LambdaLR(sgd, lambda k: max(0.0, 1 - k / n)),
    "unclamped lambda": lambda sgd, n: lr.LambdaLR(sgd, lambda k: 1 - k / n),
    "periodic lambda": lambda sgd, n: lr.LambdaLR(sgd, lambda k: (1 + math.cos(math.pi * k / n)) / 2),
    "trapezoid lambda": lambda sgd, n: lr.LambdaLR(sgd, lambda k: max(0, min(k / 5, 1, (n - k) / 3))),
    "transformers linear": lambda sgd, n: transformers.get_scheduler("linear", sgd, 4, n),
    "transformers cosine": lambda sgd, n: transformers.get_scheduler("cosine", sgd, 4, n),
}
ENDLESS = {
    "exponential": lambda sgd: lr.ExponentialLR(sgd, 0.9),
    "warmup": lambda sgd: lr.LinearLR(sgd, 0.1, 1.0, 10),
    "constant": lambda sgd: lr.ConstantLR(sgd, 0.1, 10),
    "plateau": lr.ReduceLROnPlateau,
    "exponential lambda": lambda sgd: lr.LambdaLR(sgd, lambda k: 0.9**k),
    "lambda with a floor": lambda sgd: lr.LambdaLR(sgd, lambda k: max(0.1, 1 - k / 20)),
    "lambda that raises": lambda sgd: lr.LambdaLR(sgd, [1.0, 0.5, 0.2].__getitem__),
    "transformers warmup": lambda sgd: transformers.get_scheduler("constant_with_warmup", sgd, 4),
    "transformers inverse root": lambda sgd: transformers.get_scheduler("inverse_sqrt", sgd, 4),
}


def optimizer():
    return torch.optim.SGD([torch.zeros(1)], 1.0, momentum=0.9)


@pytest.mark.parametrize("length", [20, 32, 33, 1000])
@pytest.mark.parametrize("name", FINITE)
def test_the_length_is_the_step_at_which_the_rate_reaches_zero(name, length):
    scheduler, steps = FINITE[name](optimizer(), length), 0
    read = schedule_length(scheduler)
    while not steps or scheduler.get_last_lr()[0] > 1e-12:
        scheduler.step()
        steps += 1
    assert read == steps == length


def test_the_length_of_one_cycle_is_its_total():
    assert schedule_length(lr.OneCycleLR(optimizer(), 1.0, epochs=3, steps_per_epoch=7)) == 21


@pytest.mark.parametrize("name", ENDLESS)
def test_a_schedule_without_a_readable_end_has_no_length(name):
    assert schedule_length(ENDLESS[name](optimizer())) is None
