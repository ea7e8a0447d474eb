"""FSDP2 training with Accelerate, Transformers, and Lightning on two replicas with emulated GPUs.

One replica is killed during backward and restarted. The final weights must match those of a single plain
PyTorch process.
"""

from __future__ import annotations

import pytest

from tests.adapters.torch import reference
from tests.cuda.test_training import assert_weights, kill_and_rejoin

PROGRAMS = "tests.cuda.framework_programs"

pytestmark = pytest.mark.filterwarnings("ignore")  # Transformers emits unrelated warnings.


@pytest.mark.sample(1)
@pytest.mark.parametrize("framework", ["accelerate", "transformers", "lightning"])
def test_weights_match_single_process_training_after_a_kill_and_a_rejoin(job, framework):
    from tests.adapters import framework_reference  # Imported here because the import is slow.

    train = (framework_reference if framework == "transformers" else reference).train
    assert_weights(kill_and_rejoin(job, f"with_{framework}"), 4, 2e-5, train)
