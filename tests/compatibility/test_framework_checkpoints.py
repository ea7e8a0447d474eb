"""Lightning and Transformers checkpoints written by earlier releases resume in the middle of an epoch."""

from __future__ import annotations

import json

import pytest

from tests.compatibility.release import HERE, NEWEST, OLDER, PREVIOUS, RC1, WITH_JOB_KEY
from tests.compatibility.tiers import cases

pytestmark = pytest.mark.integration


@pytest.mark.filterwarnings("ignore")  # Lightning and Transformers emit unrelated warnings.
@pytest.mark.parametrize("release", cases([OLDER, PREVIOUS, WITH_JOB_KEY, RC1, NEWEST], in_ci=[NEWEST]))
def test_checkpoints_of_an_earlier_release_resume_mid_epoch(
    release, start, lighthouse, tmp_path, monkeypatch
):
    """The current code resumes at step 3 of 7, uses each sample once, and reaches the expected weight."""
    for name in ("lightning", "transformers"):
        pytest.importorskip(name)
    from tests.compatibility import framework_trainer

    lighthouse("current")
    start(release, HERE / "framework_trainer.py", 3).finish()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PROCGUARD_JOB_ID", "restored after the test")
    framework_trainer.main(7)

    for name in ("lightning", "transformers"):
        (before, _), (after, weight) = (
            json.loads((tmp_path / f"{name}-{n}.json").read_text()) for n in (3, 7)
        )
        assert (len(before), len(after)) == (3, 4)
        assert sorted(x for step in before + after for x in step) == [*range(framework_trainer.SAMPLES)]
        expected = velocity = 0.0
        for number, step in enumerate(before + after):
            velocity = 0.5 * velocity + 2 * (expected - sum(step) / len(step))
            expected -= 0.1 * 0.9**number * velocity
        assert weight == pytest.approx(expected, rel=1e-5)
