"""The sbatch file that we ship, on a Slurm of three nodes: what becomes of a job, and who is told."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.guard.processes import until
from tests.lighthouse.running import REPOSITORY, Lighthouse
from tests.slurm.cluster import NODES, missing, running
from tests.slurm.conftest import Job, Submit

BEGINS = r"replica \d begins after step (\d+)"
ENDS = r"replica (\d) ends after step (\d+), (\d+) lost, weights (\w+)"
GROUP = """\
import os, time
print(os.environ["RANK"], "of", os.environ["WORLD_SIZE"], flush=True)
while not os.path.exists("finished"):
    time.sleep(0.1)
"""
WITHOUT_END = ("train.sbatch", "--steps=1000000")


def trains(job: Job, replicas: int) -> None:
    """From now on this many are together."""
    before = len(job.log)
    job.until(lambda: f", {replicas} replicas" in job.log[before:], f"{replicas} replicas train")


def stopped(job: Job, replicas: int) -> tuple[str, list[int]]:
    """After which step all of them have, and how many steps each has lost."""
    job.until(lambda: len(job.said(ENDS)) == replicas, f"{replicas} replicas end")
    _, steps, lost, weights = zip(*job.said(ENDS), strict=True)
    assert len({*steps}) == len({*weights}) == 1, "all have stopped after the same step"
    return steps[0], [int(count) for count in lost]


def test_a_notice_stops_all_after_the_same_step_and_the_job_goes_on_from_there(submit: Submit) -> None:
    job = submit(*WITHOUT_END)
    trains(job, 3)
    job.signal("USR1")
    step, lost = stopped(job, 3)
    assert max(lost) <= 1, "one attempt of the last step, at most"
    job.start_again()
    job.until(lambda: len(job.said(BEGINS)) > 3, "one begins again")
    assert job.said(BEGINS)[3] == step
    assert job.shown("Restarts") == "1"


def test_the_others_go_on_when_a_worker_dies_and_when_its_agent_does(submit: Submit) -> None:
    job = submit(*WITHOUT_END)
    trains(job, 3)
    job.process(1, "-u train.py").kill()
    job.until(lambda: len(job.said("replica 1 begins")) == 2, "the worker is there again")
    trains(job, 3)
    job.process(2, "procguard-run").kill()
    trains(job, 2)
    job.signal("USR1")
    _, lost = stopped(job, 2)
    assert max(lost) <= 3, "each death, and the stop, costs an attempt at most"
    job.until(lambda: job.shown("Restarts") == "1", "it is queued again, with three nodes")


def test_the_end_of_the_time_needs_no_signal(submit: Submit) -> None:
    job = submit("--nodes=1", "--time=1", "--signal=CONT@1", *WITHOUT_END, PET_STOP_BEFORE_END="55")
    stopped(job, 1)
    job.until(lambda: job.shown("Restarts") == "1", "it is queued again")


def test_each_task_of_a_node_may_be_a_replica(submit: Submit) -> None:
    job = submit("--nodes=1", "--ntasks-per-node=2", "train.sbatch", "--steps=200")
    job.until(lambda: job.shown("JobState") == "COMPLETED", "it ends")
    assert {replica for replica, *_ in job.said(ENDS)} == {"0", "1"}


def test_a_job_that_has_finished_has_succeeded(submit: Submit) -> None:
    job = submit("--nodes=1", "train.sbatch", "--steps=200")
    job.until(lambda: job.shown("JobState") == "COMPLETED", "it ends")
    assert job.shown("ExitCode") == "0:0"
    assert {step for _, step, _, _ in job.said(ENDS)} == {"200"}


def test_what_would_fail_again_is_not_started_again(submit: Submit, folder: Path) -> None:
    (folder / "train.py").write_text("raise SystemExit(93)", encoding="utf-8")
    job = submit("train.sbatch")
    job.until(lambda: job.shown("JobState") == "FAILED", "it fails")
    assert (job.shown("ExitCode"), job.shown("Restarts")) == ("93:0", "0")


def test_all_nodes_as_one_group_go_on_without_one_that_is_lost(submit: Submit, folder: Path) -> None:
    (folder / "train.py").write_text(GROUP, encoding="utf-8")
    step = "srun --kill-on-bad-exit=0 --wait=0 procguard-run --from-slurm --nnodes 2:3 train.py"
    job = submit("--nodes=3", "--ntasks-per-node=1", "--output=group.log", f"--wrap={step}")
    job.until(lambda: len(job.said(r"\d of 3$")) == 3, "three nodes are together")
    job.process(2, "procguard-run").kill()
    job.until(lambda: len(job.said(r"\d of 2$")) == 2, "two go on")
    (folder / "finished").touch()
    job.until(lambda: job.shown("JobState") == "FAILED", "it ends")
    assert job.shown("ExitCode") == "137:0", "the highest of all tasks"


def test_a_longer_training_is_not_taken_for_finished_because_a_shorter_one_has(folder: Path) -> None:
    finished = folder / "finished"
    finished.touch()
    with Lighthouse("--port=0") as lighthouse:
        address = lighthouse.listening().address
        variables = {**os.environ, "PYTHONPATH": str(REPOSITORY), "PROCGUARD_LIGHTHOUSE": address}
        command = [sys.executable, "train.py", "--steps=1000000"]
        with subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.DEVNULL) as training:
            try:
                until(lambda: not finished.exists(), "it knows that it has not finished")
            finally:
                training.kill()


@pytest.mark.chaos
def test_slurm_says_when_the_time_is_nearly_over(submit: Submit) -> None:
    job = submit("--time=2", "--signal=USR1@30", *WITHOUT_END, PET_STOP_BEFORE_END="0")
    trains(job, 3)
    job.until(lambda: job.said(ENDS), "Slurm sends the signal", within_s=150)
    stopped(job, 3)
    job.until(lambda: job.shown("Restarts") == "1", "it is queued again")


@pytest.mark.chaos
def test_a_killed_slurmstepd_costs_its_node_alone(submit: Submit) -> None:
    job = submit(*WITHOUT_END)
    trains(job, 3)
    agent, worker = job.process(2, "procguard-run"), job.process(2, "-u train.py")
    stepd = agent.parent()
    assert stepd is not None and "slurmstepd" in " ".join(stepd.cmdline())
    stepd.kill()
    trains(job, 2)
    job.until(lambda: not agent.is_running() and not worker.is_running(), "nothing of it runs on")
    job.signal("USR1")
    _, lost = stopped(job, 2)
    assert max(lost) <= 2
    job.until(lambda: job.shown("Restarts") == "1", "it is queued again, though srun waits", within_s=200)


@pytest.mark.chaos
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_a_lost_node_is_left_out_and_a_lost_first_one_starts_the_job_again(folder: Path) -> None:
    with running(slurmd_timeout_s=10) as own:
        job = Job(own, folder, *WITHOUT_END)
        trains(job, 3)
        own.lose(NODES[2])
        job.until(lambda: job.shown("NumNodes") == "2", "Slurm knows", within_s=120)
        trains(job, 2)
        own.lose(NODES[0])
        job.until(lambda: job.shown("Restarts") == "1", "it is queued again", within_s=300)


@pytest.mark.chaos
def test_replicas_option_starts_the_lighthouse_and_heals_a_killed_worker(
    submit: Submit, folder: Path
) -> None:
    command = "srun procguard-run --from-slurm --replicas 3 train.py --steps=1000000"
    (folder / "replicas.sbatch").write_text(f"#!/bin/bash\n#SBATCH --nodes=3 --output=%x-%j.log\n{command}\n")
    job = submit("replicas.sbatch")
    trains(job, 3)
    job.process(1, "-u train.py").kill()
    job.until(lambda: len(job.said(r"\[replica 1\] replica 1 begins")) == 2, "the worker restarts")
    trains(job, 3)
    job.signal("USR1")
    job.until(lambda: len(job.said(f".*{ENDS}")) >= 3, "all replicas stop")
    assert len({(step, weights) for _, step, _, weights in job.said(f".*{ENDS}")[:3]}) == 1
