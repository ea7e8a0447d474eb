"""The NumPy digit classifier that ``procguard demo`` trains, and its dataset."""

from __future__ import annotations

import numpy as np
import pytest

from procguard.demo.train_digits import Digits, Model

SMALL = 1e-6


def loss(model: Model, pixels: np.ndarray, digits: np.ndarray) -> float:
    odds = model.forward(pixels)[1]
    return float(-np.log(odds[np.arange(len(digits)), digits]).mean())


@pytest.mark.parametrize("parameter_name", ["w1", "b1", "w2", "b2"])
def test_the_gradient_matches_finite_differences(parameter_name: str) -> None:
    model, batch = Model(1), Digits().batch(0, 0)
    gradient = model.gradients(*batch)[parameter_name]
    place = np.unravel_index(np.abs(gradient).argmax(), gradient.shape)
    model.weights[parameter_name][place] += SMALL
    above = loss(model, *batch)
    model.weights[parameter_name][place] -= 2 * SMALL
    below = loss(model, *batch)
    assert gradient[place] == pytest.approx((above - below) / (2 * SMALL), rel=1e-4)


def test_batches_are_reproducible_but_differ_between_replicas() -> None:
    digits = Digits()
    (one, _), (again, _), (other, _) = digits.batch(3, 0), digits.batch(3, 0), digits.batch(3, 1)
    assert np.array_equal(one, again)
    assert not np.array_equal(one, other)


def test_the_images_are_split_into_training_and_test_sets() -> None:
    digits = Digits()
    assert len(digits.train[0]) + len(digits.test[0]) == 1797
    assert len(digits.test[0]) == 360


def test_the_weight_checksum_changes_when_one_weight_changes_by_the_smallest_float_increment() -> None:
    model, same = Model(1), Model(1)
    assert model.digest() == same.digest()
    same.weights["w1"][0, 0] = np.nextafter(same.weights["w1"][0, 0], 1)
    assert model.digest() != same.digest()


def test_loading_weights_from_another_model_copies_them_instead_of_sharing_memory() -> None:
    model, healed = Model(1), Model(2)
    healed.load(model.weights)
    assert healed.digest() == model.digest()
    healed.weights["b1"][0] = 1.0
    assert healed.digest() != model.digest()
