"""Accelerate, Transformers, and Lightning on emulated GPUs.

With FSDP2 on two replicas, one replica is killed during backward and restarted. The final weights must match
those of a single plain PyTorch process. Without replicas, the tests count what a Trainer's snapshots copy.
"""

from __future__ import annotations

import pytest

from tests.adapters.torch import reference
from tests.cuda.test_training import assert_weights, kill_and_rejoin

PROGRAMS = "tests.cuda.framework_programs"
OTHER_BYTES_MAX = 4096
"""What else reaches the host in a step: hashes, the loss and the fingerprint."""

pytestmark = pytest.mark.filterwarnings("ignore")  # Transformers emits unrelated warnings.


@pytest.mark.subset("transformers")
@pytest.mark.parametrize("framework", ["accelerate", "transformers", "lightning"])
def test_weights_match_single_process_training_after_a_kill_and_a_rejoin(job, framework):
    from tests.adapters import framework_reference  # Imported here because the import is slow.

    train = (framework_reference if framework == "transformers" else reference).train
    assert_weights(kill_and_rejoin(job, f"with_{framework}"), 4, 2e-5, train)


def test_a_steady_lora_snapshot_copies_only_what_changes_and_pins_nothing(job):
    (result,) = job.run("lora", 1, 1, merges_at=6)
    changing, frozen, copied, pinned = (result[key] for key in ("changing", "frozen", "copied", "pinned"))
    assert all(each >= frozen + changing for each in pinned[:2]) and not any(pinned[2:])
    # Each of the two buffers gets the frozen weights once, and the one that a merge has changed once more.
    of_frozen = [frozen, frozen, 0, 0, 0, frozen // 2, frozen // 2, 0]
    for found, expected in zip(copied, of_frozen, strict=True):
        assert 0 <= found - changing - expected <= OTHER_BYTES_MAX, result
    assert result["exact"] == list(range(1, 9))


def test_a_trainer_copies_large_weights_during_its_next_step(job):
    (result,) = job.run("lora", 1, 1, trains_base=True, steps=5)
    assert result["exact"] == [1, 2, 3, 4] and result["overlapped"] == [3, 4, 5]
