"""End-to-end tests of ProcGuard under Slurm, most of which run ``examples/slurm`` on a real local cluster.

The agent is ``procguard-run``, which starts and supervises the workers of one node. The lighthouse is the
coordination server.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S, until
from tests.lighthouse.running import Lighthouse
from tests.slurm.cluster import NODES, missing, running
from tests.slurm.conftest import SlurmJob, Submit

pytestmark = pytest.mark.integration

BEGINS = r"replica \d begins after step (\d+)"
ENDS = r"replica (\d) ends after step (\d+), (\d+) lost, weights (\w+)"
GROUP = """\
import os, time
print(os.environ["RANK"], "of", os.environ["WORLD_SIZE"], flush=True)
while not os.path.exists("finished"):
    time.sleep(0.1)
"""
ENDLESS_JOB = ("train.sbatch", "--steps=1000000")


def wait_until_training(job: SlurmJob, replicas: int) -> None:
    """Wait for new log output that shows this many replicas training together."""
    job.until(lambda: len(job.log_matches(BEGINS)) >= replicas, f"{replicas} replicas start", LONG_DEADLINE_S)
    before = len(job.log)
    job.until(lambda: f", {replicas} replicas" in job.log[before:], f"{replicas} replicas train")


def stopped(job: SlurmJob, replicas: int) -> tuple[str, list[int]]:
    """Wait until the replicas stop, and return their common last step and each one's lost steps."""
    job.until(lambda: len(job.log_matches(ENDS)) == replicas, f"{replicas} replicas end")
    _, steps, lost, weights = zip(*job.log_matches(ENDS), strict=True)
    assert len({*steps}) == len({*weights}) == 1, "all have stopped after the same step"
    return steps[0], [int(count) for count in lost]


def test_preemption_signal_stops_all_replicas_at_the_same_step_and_the_requeued_job_resumes(
    submit: Submit,
) -> None:
    job = submit(*ENDLESS_JOB)
    wait_until_training(job, 3)
    job.signal("USR1")
    step, lost = stopped(job, 3)
    assert max(lost) <= 1, "at most one step is lost"
    job.wait_for_requeue()
    job.until(lambda: len(job.log_matches(BEGINS)) > 3, "a replica restarts", LONG_DEADLINE_S)
    assert job.log_matches(BEGINS)[3] == step
    assert job.shown("Restarts") == "1"
    assert "eio_message_socket_accept" not in job.log, "a healthy job does not probe srun"


@pytest.mark.release
def test_other_replicas_continue_when_a_worker_or_its_agent_dies(submit: Submit) -> None:
    job = submit(*ENDLESS_JOB)
    wait_until_training(job, 3)
    job.process(1, "-u train.py").kill()
    job.until(lambda: len(job.log_matches(BEGINS)) == 4, "the worker restarts", LONG_DEADLINE_S)
    wait_until_training(job, 3)
    job.process(2, "procguard-run").kill()
    wait_until_training(job, 2)
    job.signal("USR1")
    _, lost = stopped(job, 2)
    assert max(lost) <= 3, "each failure and the stop lose at most one step"
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued")


@pytest.mark.release
def test_job_stops_itself_before_its_time_limit_and_is_requeued_without_a_signal_from_slurm(
    submit: Submit,
) -> None:
    job = submit("--nodes=1", "--time=1", "--signal=CONT@1", *ENDLESS_JOB, PET_STOP_BEFORE_END="55")
    stopped(job, 1)
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued")


@pytest.mark.release
def test_two_slurm_tasks_on_one_node_train_as_two_replicas(submit: Submit) -> None:
    job = submit("--nodes=1", "--ntasks-per-node=2", *ENDLESS_JOB)
    wait_until_training(job, 2)
    job.signal("USR1")
    stopped(job, 2)
    assert {replica for replica, *_ in job.log_matches(ENDS)} == {"0", "1"}


@pytest.mark.release
def test_a_job_that_completes_training_exits_with_0(submit: Submit) -> None:
    job = submit("--nodes=1", "train.sbatch", "--steps=200")
    job.until(lambda: job.shown("JobState") == "COMPLETED", "the job ends", LONG_DEADLINE_S)
    assert job.shown("ExitCode") == "0:0"
    assert {step for _, step, _, _ in job.log_matches(ENDS)} == {"200"}


@pytest.mark.release
def test_job_whose_script_exits_with_the_permanent_failure_code_is_not_requeued(
    submit: Submit, directory: Path
) -> None:
    (directory / "train.py").write_text("raise SystemExit(93)", encoding="utf-8")
    job = submit("train.sbatch")
    job.until(lambda: job.shown("JobState") == "FAILED", "it fails")
    assert (job.shown("ExitCode"), job.shown("Restarts")) == ("93:0", "0")


@pytest.mark.release
def test_elastic_job_continues_on_two_of_three_nodes_after_one_agent_is_killed(
    submit: Submit, directory: Path
) -> None:
    (directory / "train.py").write_text(GROUP, encoding="utf-8")
    step = "srun --kill-on-bad-exit=0 --wait=0 procguard-run --from-slurm --nnodes 2:3 train.py"
    job = submit("--nodes=3", "--ntasks-per-node=1", "--output=group.log", f"--wrap={step}")
    job.until(lambda: len(job.log_matches(r"\d of 3$")) == 3, "three nodes are together")
    job.process(2, "procguard-run").kill()
    job.until(lambda: len(job.log_matches(r"\d of 2$")) == 2, "two nodes continue")
    (directory / "finished").touch()
    job.until(lambda: job.shown("JobState") == "FAILED", "the job ends")
    assert job.shown("ExitCode") == "137:0", "the highest of all tasks"


@pytest.mark.release
def test_example_script_removes_the_completion_marker_file_of_an_earlier_run_at_startup(
    directory: Path,
) -> None:
    finished = directory / "finished"
    finished.touch()
    with Lighthouse("--port=0") as lighthouse:
        address = lighthouse.listening().address
        variables = {**os.environ, "PYTHONPATH": str(REPOSITORY), "PROCGUARD_LIGHTHOUSE": address}
        command = [sys.executable, "train.py", "--steps=1000000"]
        with subprocess.Popen(command, cwd=directory, env=variables, stdout=subprocess.DEVNULL) as training:
            try:
                until(lambda: not finished.exists(), "the stale marker is removed")
            finally:
                training.kill()


@pytest.mark.release
def test_slurm_signal_before_the_time_limit_stops_and_requeues_the_job(submit: Submit) -> None:
    job = submit("--time=2", "--signal=USR1@30", *ENDLESS_JOB, PET_STOP_BEFORE_END="0")
    wait_until_training(job, 3)
    job.until(lambda: job.log_matches(ENDS), "Slurm sends the signal", within_s=150)
    stopped(job, 3)
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued")


@pytest.mark.release
def test_killing_one_nodes_slurmstepd_stops_its_processes_while_the_other_replicas_continue(
    submit: Submit,
) -> None:
    job = submit(*ENDLESS_JOB)
    wait_until_training(job, 3)
    agent, worker = job.process(2, "procguard-run"), job.process(2, "-u train.py")
    stepd = agent.parent()
    assert stepd is not None and "slurmstepd" in " ".join(stepd.cmdline())
    stepd.kill()
    wait_until_training(job, 2)
    job.until(lambda: not agent.is_running() and not worker.is_running(), "the node's processes have exited")
    job.signal("USR1")
    _, lost = stopped(job, 2)
    assert max(lost) <= 2
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued despite srun", within_s=200)


@pytest.fixture
def own():
    """A cluster that may lose nodes."""
    if why := missing():
        pytest.skip(why)
    with running(slurmd_timeout_s=10) as cluster:
        yield cluster


@pytest.mark.release
def test_job_continues_after_losing_its_third_and_first_nodes_and_is_requeued_only_once_it_stops(
    own, directory
):
    """The job has three nodes, of which the first runs the batch script."""
    job = SlurmJob(own, directory, *ENDLESS_JOB)
    wait_until_training(job, 3)
    own.lose(NODES[2])
    job.until(lambda: job.shown("NumNodes") == "2", "Slurm detects the loss", within_s=120)
    wait_until_training(job, 2)
    own.lose(NODES[0])
    job.until(lambda: "The job continues" in job.log, "the agent detects the loss", within_s=300)
    wait_until_training(job, 1)
    assert (job.shown("JobState"), job.shown("Restarts")) == ("RUNNING", "0")
    job.signal("USR1")
    stopped(job, 1)
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued", within_s=120)


@pytest.mark.release
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_job_with_a_spare_finishes_without_its_first_node_and_is_released_before_slurm_detects_the_loss(
    directory,
):
    script = directory / "train.py"
    held = "    while manager.current_step() < options.steps and not manager.should_stop():\n"
    assert held in script.read_text()
    slow = "        __import__('time').sleep(0 if Path('hurry').exists() else 0.1)\n"
    script.write_text(script.read_text().replace(held, held + slow))
    with running() as own:
        job = SlurmJob(own, directory, "train.sbatch", "--steps=2000", SPARES="1")
        wait_until_training(job, 2)
        own.lose(NODES[0])
        wait_until_training(job, 2)
        (directory / "hurry").touch()
        assert stopped(job, 2)[0] == "2000"
        job.until(lambda: job.shown("JobState") != "RUNNING", "the nodes are released", within_s=120)
        assert "Releasing the nodes after exit code 0" in job.log
        assert (job.shown("Restarts"), (directory / "finished").exists()) == ("0", True)


@pytest.mark.release
def test_job_without_a_checkpoint_directory_is_requeued_after_losing_its_first_node(own, directory):
    (directory / "train.py").write_text(GROUP, encoding="utf-8")
    step = "srun --no-kill --kill-on-bad-exit=0 --wait=0 procguard-run --from-slurm --nnodes 1 train.py"
    job = SlurmJob(
        own, directory, "--nodes=3", "--no-kill", "--requeue", "--output=group.log", f"--wrap={step}"
    )
    job.until(lambda: len(job.log_matches("0 of 1")) == 3, "three nodes run")
    own.lose(NODES[0])
    job.until(lambda: job.shown("Restarts") == "1", "the job is requeued", within_s=300)


@pytest.mark.release
def test_agent_with_the_replicas_option_starts_its_own_lighthouse_and_restarts_a_killed_worker(
    submit: Submit, directory: Path
) -> None:
    """After the restarted worker rejoins, all three replicas stop at the same step with equal weights."""
    command = "srun procguard-run --from-slurm --replicas 3 train.py --steps=1000000"
    (directory / "replicas.sbatch").write_text(
        f"#!/bin/bash\n#SBATCH --nodes=3 --output=%x-%j.log\n{command}\n"
    )
    job = submit("replicas.sbatch")
    wait_until_training(job, 3)
    job.process(1, "-u train.py").kill()
    job.until(lambda: len(job.log_matches("replica 1 begins")) == 2, "the worker restarts", LONG_DEADLINE_S)
    wait_until_training(job, 3)
    job.signal("USR1")
    job.until(lambda: len(job.log_matches(f".*{ENDS}")) >= 3, "all replicas stop")
    assert len({(step, weights) for _, step, _, weights in job.log_matches(f".*{ENDS}")[:3]}) == 1


@pytest.mark.release
def test_one_world_is_requeued_after_a_preemption_and_finishes_on_its_spare(
    submit: Submit, directory: Path
) -> None:
    job = submit("one-world.sbatch", "--module", "tests.interop.loop_script")

    def first_step_of(attempt: int) -> int:
        pattern = r"rank 1 trains from step (\d+)"
        job.until(lambda: len(job.log_matches(pattern)) > attempt, "the job trains", LONG_DEADLINE_S)
        return int(job.log_matches(pattern)[attempt])

    assert first_step_of(0) == 0
    job.signal("USR1")
    job.wait_for_requeue()
    assert first_step_of(1) > 0
    line = f"rank 1 trains from step {first_step_of(1)}"
    task = next(task for task in range(3) if line in (directory / f"train-{job.id}-{task}.log").read_text())
    job.process(task, "procguard-run").kill()
    assert first_step_of(2) >= first_step_of(1)
    (directory / "checkpoints/finish").touch()
    job.until(lambda: job.shown("JobState") == "COMPLETED", "the job ends", LONG_DEADLINE_S)
    assert job.shown("Restarts") == "1"
