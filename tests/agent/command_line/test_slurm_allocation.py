"""How a task continues, requeues or releases a job that has lost its batch script, with a fake Slurm."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from itertools import count

import pytest

from procguard.agent.command_line import slurm_allocation
from procguard.agent.command_line.slurm_allocation import Allocation
from procguard.lighthouse.lease import append_lease
from procguard.wire.lease_record import LeaseRecord

REQUEUE, CANCEL = ("scontrol", "requeue", "7"), ("scancel", "7")


class Task:
    """The lighthouse's last host, on the second node. srun is unreachable until ``srun.listen``."""

    def __init__(self, directory, srun):
        self.directory, self.srun, self._numbers = directory, srun, count(1)
        self.commands, self.state, self.may_requeue, self.has_successor = [], "1 RUNNING", True, False
        self.write_lease(is_released=True)

    def write_lease(self, **fields):
        record = LeaseRecord(next(self._numbers), "token", socket.gethostname(), "127.0.0.1:1", **fields)
        append_lease(self.directory, record)

    def sleep(self, seconds):
        if self.has_successor:
            self.write_lease()

    def allocation(self, **variables):
        def run_command(command):
            if command[0] == "squeue":
                return self.state
            self.commands.append(command)
            if command == REQUEUE and not self.may_requeue:
                raise subprocess.CalledProcessError(1, command)
            return ""

        environment = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_NODEID": "1"}
        environment["SLURM_SRUN_COMM_HOST"], port = self.srun.getsockname()
        environment["SLURM_SRUN_COMM_PORT"] = str(port)
        return Allocation(str(self.directory), environment | variables, run_command)


@pytest.fixture
def task(tmp_path, monkeypatch):
    with socket.socket() as srun:
        srun.bind(("127.0.0.1", 0))
        task = Task(tmp_path, srun)
        monkeypatch.setattr(slurm_allocation, "time", task)
        yield task


@pytest.mark.parametrize(
    ("code", "restarts", "command"),
    [(0, 0, CANCEL), (93, 0, CANCEL), (143, 50, REQUEUE), (200, 9, REQUEUE), (200, 10, CANCEL)],
)
def test_the_last_task_ends_the_job_as_the_example_script_would(task, code, restarts, command):
    task.allocation(SLURM_RESTART_COUNT=str(restarts)).finish(code)
    assert task.commands == [command]


def test_a_job_that_cannot_be_requeued_is_released(task):
    task.may_requeue = False
    task.allocation().finish(143)
    assert task.commands == [REQUEUE, CANCEL]


@pytest.mark.parametrize(
    "case", ["srun is alive", "first node exited", "not the host", "taken over", "canceled", "interactive"]
)
def test_a_task_leaves_the_job_alone_unless_it_is_the_last_of_a_running_job_without_a_script(task, case):
    if case == "srun is alive":
        task.srun.listen()
    elif case == "first node exited":
        task.allocation(SLURM_NODEID="0").finish(143)
    elif case == "not the host":
        task.write_lease()
    task.has_successor = case == "taken over"
    task.state = {"canceled": "1 COMPLETING", "interactive": "0 RUNNING"}.get(case, task.state)
    task.allocation().finish(143)
    assert task.commands == []


def test_another_process_at_sruns_port_does_not_hide_a_loss_that_slurm_has_reported(task):
    allocation = task.allocation()
    allocation.why_job_cannot_continue()
    task.srun.listen()
    allocation.finish(143)
    assert task.commands == [REQUEUE]


def test_a_repeated_preemption_signal_does_not_interrupt_the_wait_before_the_requeue(task, request):
    def exit_like_the_launcher(number, frame):
        pytest.fail("the launcher has exited")

    before = signal.signal(signal.SIGUSR1, exit_like_the_launcher)
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, before))
    task.sleep = lambda seconds: signal.raise_signal(signal.SIGUSR1)
    task.allocation().finish(143)
    assert task.commands == [REQUEUE]


def test_the_first_nodes_note_from_before_a_requeue_does_not_count(task):
    task.allocation(SLURM_NODEID="0").finish(143)
    task.allocation(SLURM_RESTART_COUNT="1").finish(143)
    assert task.commands == [REQUEUE]


def test_a_job_continues_only_if_a_node_hosts_the_lighthouse_and_the_output_bypasses_srun(task, monkeypatch):
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"), open(task.directory / "log", "wb") as log:
        for name in ("STDOUT_FD", "STDERR_FD"):
            monkeypatch.setattr(slurm_allocation, name, log.fileno())
        assert "lighthouse" in task.allocation().why_job_cannot_continue()
        task.has_successor = True
        assert task.allocation().why_job_cannot_continue() == ""
        monkeypatch.setattr(slurm_allocation, "STDERR_FD", writer)
        assert "--output" in task.allocation().why_job_cannot_continue()
    assert (
        "--checkpoint-dir"
        in Allocation(None, {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0"}).why_job_cannot_continue()
    )
