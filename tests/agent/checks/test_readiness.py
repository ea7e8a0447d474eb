"""The checks that ``procguard-run`` (a torchrun replacement) performs before it starts workers.

The node check is a health check command that the user passes with ``--node-check``. Before a restart,
``procguard-run`` also polls ``nvidia-smi`` until the GPU memory of the previous workers has been freed.
"""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

import pytest

from procguard.agent.checks.readiness import INTERVAL_S, RELEASE_TIMEOUT_S, GpuMemory, Readiness
from procguard.process.command_runner import CommandRunner
from tests.agent.conftest import Run


def check(program: str, timeout_s: float = 30.0) -> str:
    """Run ``program`` as the node check. Return why the node is not ready, or an empty string."""
    return Readiness([sys.executable, "-c", program], timeout_s, {}).await_ready()


def test_a_failed_node_check_reports_its_exit_code_and_the_tail_of_its_output() -> None:
    assert check("pass") == ""
    why = check("import sys; print('x' * 100_000 + 'GPU 3 fell off the bus'); sys.exit(3)")
    assert "(exit code 3): xxx" in why
    assert why.endswith("GPU 3 fell off the bus")
    assert len(why) < 3_000


def test_a_node_check_that_cannot_start_or_times_out_logs_a_warning_and_counts_as_passed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert Readiness(["/no/such/check"], 30.0, {}).await_ready() == ""
    assert check("import time; time.sleep(1000)", timeout_s=0.1) == ""
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2
    assert "No such file" in caplog.text
    assert "timed out after 0.1 s" in caplog.text


class FakeGpus(CommandRunner):
    """A fake ``nvidia-smi`` that returns the given outputs in order and sleeps in virtual time."""

    def __init__(self, *used: str) -> None:
        super().__init__()
        self.now, self.outputs, self.last_command = 0.0, list(used), [""]

    def run(self, command: object, timeout_s: float) -> tuple[int, str]:
        self.last_command = list(command)  # type: ignore[call-overload]
        return 0, self.outputs.pop(0) if len(self.outputs) > 1 else self.outputs[0]

    def sleep(self, time_s: float) -> None:
        self.now += time_s


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """Return an environment with a stub ``nvidia-smi`` on its ``PATH``."""
    program = tmp_path / "nvidia-smi"
    program.touch()
    program.chmod(0o755)
    return {"PATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": "0, 1"}


def await_free(environment, gpus, pids):
    memory = GpuMemory(environment, gpus, lambda: gpus.now)
    memory.pids = pids
    memory.await_free()
    return memory


def test_a_restart_waits_until_the_memory_of_its_own_workers_is_free(environment: dict[str, str]) -> None:
    gpus = FakeGpus("41, 70000 MiB\n42, 9 MiB\n7, 5 MiB", "42, [N/A]\n7, 5 MiB", "7, 80000 MiB")
    await_free(environment, gpus, pids={41, 42})
    assert gpus.now == 2 * INTERVAL_S


def test_waiting_for_gpu_memory_that_is_never_freed_times_out_once_and_is_not_repeated(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    gpus = FakeGpus("41, 70000 MiB")
    await_free(environment, gpus, pids={41}).await_free()
    assert RELEASE_TIMEOUT_S <= gpus.now < RELEASE_TIMEOUT_S + 1
    assert "70000 MiB of PID 41" in caplog.text


@pytest.mark.parametrize(
    ("variables", "pids"), [({"PATH": ""}, {41}), ({"CUDA_VISIBLE_DEVICES": ""}, {41}), ({}, set())]
)
def test_nvidia_smi_is_run_only_if_workers_may_have_used_a_gpu(environment, variables, pids) -> None:
    gpus = FakeGpus("41, 70000 MiB")
    await_free(environment | variables, gpus, pids)
    assert gpus.last_command == [""]


CRASHES_ONCE = """
import os, sys
if not os.path.exists("listed"):
    with open("listed", "w") as file:
        print(f"1, 20000 MiB\\n{os.getpid()}, 70000 MiB", file=file)
    sys.exit(1)
sys.exit(open("listed").read() != "1, 20000 MiB\\n")
"""


def test_the_launcher_waits_for_its_last_worker_and_not_for_a_neighbor(job) -> None:
    # Each query frees the worker's memory for the next one.
    stub = job.write("nvidia-smi", "#!/bin/sh\ncat listed\necho '1, 20000 MiB' >listed\n")
    stub.chmod(0o755)
    path = f"{job.directory}:{os.environ['PATH']}"
    output = job.launch(CRASHES_ONCE, "--max-restarts=1", PATH=path, CUDA_VISIBLE_DEVICES="0").finish()
    assert "still in use" not in output


def test_a_node_that_fails_its_node_check_never_starts_a_worker(run: Run, tmp_path: Path) -> None:
    running = run("open('started', 'w')", "--node-check=sh -c 'echo broken; exit 1'")
    _, errors = running.communicate()
    assert running.returncode == 94
    assert (
        errors
        == "procguard-run: this node is leaving the job: the node check sh failed (exit code 1): broken\n"
    )
    assert not (tmp_path / "started").exists()
