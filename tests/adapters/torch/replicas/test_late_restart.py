"""A replica starts without a checkpoint, at step 0, after all other replicas of its job have exited."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest.importorskip("torch", reason="PyTorch is not installed")


def test_a_replica_warns_about_lost_steps_after_a_crash_and_cannot_rejoin_a_finished_job(job):
    """The outcome depends on how the earlier replicas exited.

    If the only replica crashed at step 2, a new replica logs that 2 steps were lost and trains from scratch.
    If the job ran to completion, a restarted replica gets ``JobFinished``, but a new launch trains normally.
    """
    job.wait(job.start("short_run", 1, dies=True))
    assert job.results(job.start("short_run", 0)) == [3]
    assert "lost 2 steps" in job.logs()

    survivor = job.start("short_run", 0, waits_for=2)
    job.wait(job.start("short_run", 1, waits_for=2, dies=True))
    assert job.results(survivor) == [3]
    for _ in range(2):
        assert "finished at step 3" in job.results(job.start("short_run", 1, restart_count=1))[0]
    assert job.results(job.start("short_run", 0)) == [3]
