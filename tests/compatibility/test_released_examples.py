"""The example scripts of every earlier release run unchanged with the current code."""

from __future__ import annotations

import pytest

from tests.compatibility.release import LATEST, LEGACY, OLDER, PREVIOUS, RELEASES, WITH_JOB_KEY

pytestmark = pytest.mark.slow

DIGITS = "train_digits.py --steps=5", "numpy", "done at step 5"
DDP = (
    "ddp_proactive/train_ddp_proactive.py --steps=5 --how=none --step-time-ms=0 --progress-timeout=60",
    "torch",
    "done at step 5",
)
EXAMPLES = [
    DDP,
    DIGITS,
    ("slurm/train.py --steps=5", "numpy", "ends after step 5, 0 lost"),
    ("train_with_dataloader.py --steps=5", "torch", "done at step 5"),
    ("train_with_lightning.py --steps=5", "lightning", "max_steps=5"),
    ("train_with_transformers.py --epochs=1", "transformers", "train_loss"),
]
SLOW = [
    (LEGACY, *DDP),
    *((release, *example) for release in (OLDER, PREVIOUS, LATEST, WITH_JOB_KEY) for example in EXAMPLES),
]
SLOW += [
    (each, "train_with_accelerate.py --epochs=1", "accelerate", "epoch 0: loss")
    for each in (PREVIOUS, LATEST, WITH_JOB_KEY)
]


@pytest.mark.filterwarnings("ignore")  # Importing the training frameworks emits warnings.
@pytest.mark.parametrize(
    ("release", "command", "required_package", "expected_output"),
    [(LEGACY, *DIGITS), *(pytest.param(*case, marks=pytest.mark.chaos) for case in SLOW)],
)
def test_training_example_from_an_earlier_release_runs_to_completion(
    release, command, required_package, expected_output, source, start, lighthouse
):
    pytest.importorskip(required_package)
    lighthouse("current")
    script, *flags = command.split()
    path = source(release) / "examples" / script
    assert (
        expected_output
        in start("current", path, *flags, REPLICA_GROUP_ID="0", NUM_REPLICA_GROUPS="1").finish()
    )


@pytest.mark.parametrize("release", RELEASES)
def test_worker_example_from_an_earlier_release_runs_and_exits_cleanly_on_sigterm(release, source, start):
    worker = start("current", source(release) / "examples" / "guarded_worker.py", PROCGUARD_TASKS='["a"]')
    worker.expect("working on a")
    worker.terminate()
    assert "ended after step" in worker.finish()
