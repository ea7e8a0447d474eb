"""The example scripts of every earlier release run unchanged with the current code."""

from __future__ import annotations

from itertools import product

import pytest

from tests.compatibility.release import LATEST, LEGACY, NEWEST, OLDER, PREVIOUS, RC1, RELEASES, WITH_JOB_KEY
from tests.compatibility.tiers import cases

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
ACCELERATE = "train_with_accelerate.py --epochs=1", "accelerate", "epoch 0: loss"
RUNS = [
    (LEGACY, DIGITS),
    (LEGACY, DDP),
    *product((OLDER, PREVIOUS, LATEST, WITH_JOB_KEY, RC1, NEWEST), EXAMPLES),
    *product((PREVIOUS, LATEST, WITH_JOB_KEY, RC1, NEWEST), [ACCELERATE]),
]
IN_CI = [(LEGACY, DIGITS), (NEWEST, DIGITS)]


def case(release, example):
    _, package, _ = example
    marks = [] if (release, example) in IN_CI else [pytest.mark.release]
    if package not in ("numpy", "torch"):
        marks.append(pytest.mark.integration)
    return pytest.param(release, *example, marks=marks)


@pytest.mark.filterwarnings("ignore")  # Importing the training frameworks emits warnings.
@pytest.mark.parametrize(
    ("release", "command", "required_package", "expected_output"),
    [case(release, example) for release, example in RUNS],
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


@pytest.mark.parametrize("release", cases(RELEASES, in_ci=[LEGACY, NEWEST]))
def test_worker_example_from_an_earlier_release_runs_and_exits_cleanly_on_sigterm(release, source, start):
    worker = start("current", source(release) / "examples" / "guarded_worker.py", PROCGUARD_TASKS='["a"]')
    worker.expect("working on a")
    worker.terminate()
    assert "ended after step" in worker.finish()
