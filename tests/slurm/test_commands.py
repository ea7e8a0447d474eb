"""Parsing the output of a fake ``squeue``, and how ``procguard slurm`` acts on the parsed jobs.

``procguard slurm`` submits one Slurm job per replica and resubmits jobs that fail.
"""

from __future__ import annotations

import pytest

from procguard.process.restart_policy import RestartPolicy
from procguard.slurm import core
from procguard.slurm.commands import COLUMNS, Slurm


@pytest.fixture
def jobs(tmp_path):
    """Return the parsed ``squeue`` output for one job that exited with 2, without a local slurm.conf."""
    row = "".join(f"%-{width}s" for width in COLUMNS.values())
    squeue = tmp_path / "squeue"
    squeue.write_text(f'#!/bin/sh\n[ "$SLURM_CONF_SERVER" ] && printf {row} 7 x-0 FAILED 512 left,right')
    squeue.chmod(0o755)
    return Slurm("x", {"PATH": str(tmp_path), "SLURM_CONF_SERVER": "controller"}).jobs()


def test_squeue_row_with_a_comma_separated_node_list_is_parsed_into_a_job_with_each_node(jobs):
    assert jobs == [core.Job(7, 0, "FAILED", 2, ("left", "right"))]


def test_job_that_exits_with_usage_error_code_2_is_not_resubmitted(jobs):
    runner = core.RunnerCore(core.Options(1, RestartPolicy(10, 3600, 10, 600)))
    runner.step(core.Polled([]), 0)
    runner.step(core.Submitted(0, 7), 0)
    assert runner.step(core.Polled(jobs), 10)[-1] == core.Exit(2)
