"""Two replicas that use a framework's FSDP2 support survive a kill.

They reach the same weights as a single plain PyTorch process.
"""

from __future__ import annotations

import pytest

from tests.adapters.torch import reference
from tests.cuda.test_training import assert_weights, kill_and_rejoin

PROGRAMS = "tests.cuda.framework_programs"

pytestmark = pytest.mark.filterwarnings("ignore")  # raised by Transformers


@pytest.mark.parametrize("framework", ["accelerate", "transformers", "lightning"])
def test_weights_match_single_process_training_after_a_kill_and_a_rejoin(job, framework):
    from tests.adapters import framework_reference  # slow to import

    train = (framework_reference if framework == "transformers" else reference).train
    assert_weights(kill_and_rejoin(job, f"with_{framework}"), 4, 2e-5, train)
