"""An Accelerate checkpoint of an earlier release continues with the sample order of that release."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.compatibility.release import HERE, LATEST, NEWEST, PREVIOUS, RC1, WITH_JOB_KEY
from tests.compatibility.tiers import cases

pytestmark = pytest.mark.integration


@pytest.mark.filterwarnings("ignore")  # raised by Accelerate
@pytest.mark.parametrize("release", cases([PREVIOUS, LATEST, WITH_JOB_KEY, RC1, NEWEST], in_ci=[NEWEST]))
def test_a_resumed_accelerate_job_gets_the_batches_that_its_release_would_have_trained_on(
    release, start, lighthouse, tmp_path, monkeypatch
):
    """The current code resumes in mid-epoch, and then again from a checkpoint of its own."""
    pytest.importorskip("accelerate")
    from procguard.adapters.accelerate import seeding
    from tests.compatibility import accelerate_trainer

    lighthouse("current")
    start(release, HERE / "accelerate_trainer.py", 8).finish()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(seeding.last_seed, "value", seeding.last_seed.value)  # undoes set_seed afterward
    for kind, batches in json.loads((tmp_path / "batches.json").read_text()).items():
        for step in range(3, 9):
            shutil.rmtree(f"{kind}-{step}")
        assert accelerate_trainer.train(kind, 2, 5) + accelerate_trainer.train(kind, 5, 8) == batches[2:], (
            kind
        )
