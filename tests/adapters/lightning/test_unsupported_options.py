"""``ProcGuardStrategy`` rejects the Lightning ``Trainer`` options and callbacks that it does not support."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest

from procguard.errors import UsageError

if importlib.util.find_spec("lightning") is None:  # importing it takes seconds
    pytest.skip("Lightning is not installed: pip install '.[lightning]'", allow_module_level=True)

from lightning.pytorch.callbacks import (
    BatchSizeFinder,
    GradientAccumulationScheduler,
    LearningRateFinder,
    StochasticWeightAveraging,
)

from tests.adapters.lightning.test_strategy import LinearModel, batches, trainer

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by Lightning and torch


@pytest.mark.parametrize(
    ("arguments", "error_pattern"),
    [
        ({"val_check_interval": 0.5}, r"val_check_interval=0\.5\).*_interval=100"),
        ({"limit_train_batches": 0.5}, r"limit_train_batches=0\.5\).*_batches=100"),
        ({"overfit_batches": 10}, r"overfit_batches=10\).*Subset"),
        (
            {"limit_train_batches": 10, "accumulate_grad_batches": 4},
            r"limit_train_batches=10\).*limit_train_batches=12",
        ),
        (
            {"fast_dev_run": True, "accumulate_grad_batches": 4},
            r"fast_dev_run=1\).*fast_dev_run=4",
        ),
        ({"callbacks": [BatchSizeFinder()]}, "BatchSizeFinder.*once"),
        ({"callbacks": [LearningRateFinder()]}, "LearningRateFinder.*once"),
        ({"callbacks": [GradientAccumulationScheduler({4: 2})]}, r"Trainer\(accumulate_grad_batches=4\)"),
        ({"callbacks": [StochasticWeightAveraging(0.1)]}, "EMAWeightAveraging"),
    ],
    ids=lambda given: "-".join(given) if isinstance(given, dict) else "",
)
def test_unsupported_trainer_options_raise_a_usage_error_that_suggests_an_alternative(
    tmp_path: Path, arguments: dict[str, Any], error_pattern: str
) -> None:
    with pytest.raises(UsageError, match=error_pattern):
        trainer(tmp_path, **arguments).fit(LinearModel(), batches())
