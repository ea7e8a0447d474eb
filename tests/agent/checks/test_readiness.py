"""The checks that ``procguard-run`` (a torchrun replacement) performs before it starts workers.

The node check is a health check command that the user passes with ``--node-check``. Before a restart,
``procguard-run`` also polls ``nvidia-smi`` until the GPU memory of the previous workers has been freed.
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import pytest

from procguard.agent.checks.readiness import RELEASE_TIMEOUT_S, GpuMemory, Readiness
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
    program.write_text("#!/bin/sh\necho 0, 10\necho 1, [N/A]\n")
    program.chmod(0o755)
    return {"PATH": str(tmp_path), "CUDA_VISIBLE_DEVICES": "0, 1"}


def test_a_restart_waits_until_gpu_memory_is_free(environment: dict[str, str]) -> None:
    gpus = FakeGpus("0, 10\n1, 7", "0, 70000\n1, 7", "0, 30000\n1, 7", "0, 11\n1, 7")
    memory = GpuMemory(environment, gpus, lambda: gpus.now)
    memory.await_free()
    assert gpus.now == 0.0
    assert gpus.last_command[-1] == "--id=0,1"
    memory.await_free()
    assert gpus.outputs == ["0, 11\n1, 7"]


def test_waiting_for_gpu_memory_that_is_never_freed_times_out_once_and_is_not_repeated(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    gpus = FakeGpus("0, 10", "0, 70010")
    memory = GpuMemory(environment, gpus, lambda: gpus.now)
    for _ in range(3):
        memory.await_free()
    assert RELEASE_TIMEOUT_S <= gpus.now < RELEASE_TIMEOUT_S + 1
    assert "GPU 0 70000 MiB" in caplog.text


def test_nvidia_smi_is_run_only_if_it_is_on_the_path(environment: dict[str, str]) -> None:
    memory = GpuMemory(environment, CommandRunner())
    memory.await_free()
    assert memory._baseline_mib == {"0": 10}
    without = FakeGpus("0, 10")
    GpuMemory({"PATH": ""}, without).await_free()
    assert without.last_command == [""]


def test_a_node_that_fails_its_node_check_never_starts_a_worker(run: Run, tmp_path: Path) -> None:
    running = run("open('started', 'w')", "--node-check=sh -c 'echo broken; exit 1'")
    _, errors = running.communicate()
    assert running.returncode == 94
    assert (
        errors
        == "procguard-run: this node is leaving the job: the node check sh failed (exit code 1): broken\n"
    )
    assert not (tmp_path / "started").exists()
