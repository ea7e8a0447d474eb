"""Replicas that start from step 0 in a job that has already trained."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")


def test_a_replica_warns_if_the_jobs_state_was_lost_and_is_rejected_if_the_job_has_finished(job):
    job.wait(job.start("short_run", 1, dies=True))
    assert job.results(job.start("short_run", 0)) == [3]
    assert "lost 2 steps" in job.logs()

    survivor = job.start("short_run", 0, waits_for=2)
    job.wait(job.start("short_run", 1, waits_for=2, dies=True))
    assert job.results(survivor) == [3]
    for _ in range(2):
        assert "finished at step 3" in job.results(job.start("short_run", 1, restart_count=1))[0]
    assert job.results(job.start("short_run", 0)) == [3]
