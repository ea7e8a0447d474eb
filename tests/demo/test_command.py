"""The ``procguard demo`` command, which runs a small training job and injects faults into its replicas.

The demo starts the replicas and a lighthouse (the coordination server) as real processes.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from procguard.demo import command
from procguard.demo.processes import RUN_TAG_ENV_VAR, tagged_processes
from procguard.main import main
from tests.harness.process import Subprocess
from tests.harness.waiting import LONG_DEADLINE_S, until

pytestmark = pytest.mark.slow

POLL_S = 0.02


class Demo:
    """``procguard demo`` in a subprocess, with its temporary directories in ``directory``."""

    def __init__(self, directory: Path, *flags: str) -> None:
        self._directory = directory
        command = sys.executable, "-m", "procguard.main", "demo", "--replicas=3", "--seed=7", *flags
        self.process = Subprocess(command, env={**os.environ, "TMPDIR": str(directory)})

    def processes(self, *words: str) -> list[psutil.Process]:
        """Return the demo's processes whose command line contains all of ``words``."""
        found = []
        for process in psutil.process_iter():
            try:
                mark, line = process.environ().get(RUN_TAG_ENV_VAR, ""), " ".join(process.cmdline())
            except psutil.Error:  # the process has exited or belongs to another user
                continue
            if mark.startswith(str(self._directory)) and all(word in line for word in words):
                found.append(process)
        return found

    def wait_until(self, holds: Callable[[], object]) -> None:
        until(holds, "the demo's processes", LONG_DEADLINE_S, POLL_S)

    def end(self) -> tuple[int, str, str]:
        """Wait for the demo to exit, and return its exit code, stdout and stderr."""
        output, errors = self.process.communicate()
        return self.process.returncode, output, errors


@contextmanager
def running(directory: Path, *flags: str) -> Iterator[Demo]:
    demo = Demo(directory, *flags)
    try:
        yield demo
    finally:
        demo.process.close()
        for run in directory.iterdir():
            for process in tagged_processes(str(run)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def test_all_replicas_finish_with_equal_weights_after_one_is_killed_and_one_is_suspended(
    tmp_path: Path,
) -> None:
    with running(tmp_path, "--json") as demo:
        code, output, errors = demo.end()
        assert code == 0, errors
        assert demo.processes() == []
    fields = json.loads(output)
    assert [event["kind"] for event in fields["events"]] == ["kill", "stop"]
    for event in fields["events"]:
        assert len(event["told_ms"]) == 2
        assert min(*event["told_ms"], event["next_step_ms"], event["healed_ms"]) > 0
    assert fields["weights_equal"]
    assert fields["accuracy"] >= 0.9
    assert fields["broken_promises"] == [], "this includes disagreements with the lighthouse"
    incidents = [one for one in reversed(fields["lighthouse"]["incidents"]) if not one["departure"]]
    assert [one["replica_id"] for one in incidents] == [event["replica_id"] for event in fields["events"]]
    assert fields["lighthouse"]["cost"]["steps_lost"] == sum(one["steps_lost"] for one in incidents)
    assert (fields["false_notices"], fields["survivors_restarted"], fields["seed"]) == (0, 0, 7)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.release
def test_the_demo_exits_with_1_and_keeps_its_logs_if_the_lighthouse_is_killed(tmp_path: Path) -> None:
    with running(tmp_path) as demo:
        demo.wait_until(lambda: demo.processes("train_digits"))
        (lighthouse,) = demo.processes("lighthouse.cli")
        lighthouse.kill()
        code, _, errors = demo.end()
        assert code == 1
        assert "the lighthouse was killed by SIGKILL" in errors
        (directory,) = tmp_path.iterdir()
        assert f"Logs and journals are in {directory} (seed 7)" in errors
        assert (directory / "lighthouse.log").stat().st_size > 0
        assert demo.processes() == []


@pytest.mark.release
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_sigterm_or_sigkill_to_the_demo_leaves_none_of_its_child_processes_running(
    tmp_path: Path, signum: signal.Signals
) -> None:
    with running(tmp_path) as demo:
        demo.wait_until(lambda: demo.processes("membership.listener"))
        demo.process.send_signal(signum)
        code, _, errors = demo.end()
        demo.wait_until(lambda: not demo.processes())
        if signum is signal.SIGTERM:
            assert (code, errors) == (130, "")  # SIGTERM yields the same exit code as Ctrl-C.
            assert list(tmp_path.iterdir()) == []


@pytest.mark.core
def test_missing_dependencies_are_reported_with_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "REQUIRED_PACKAGES", {"numpy": "numpy", "no_such_module": "scikit-learn"})
    answer = CliRunner().invoke(main, ["demo"])
    assert answer.exit_code == 2
    assert answer.output == (
        "Error: procguard demo needs scikit-learn; run pip install '.[demo]' in ProcGuard's clone\n"
    )


@pytest.mark.core
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--replicas=1"], "1 is not in the range"),
        (["--kills=-1"], "-1 is not in the range"),
        (["--seed=x"], "'x' is not a valid integer range"),
        (["--compare", "--no-proactive"], "remove --no-proactive"),
        (["--lighthouse-outage", "--no-proactive"], "--lighthouse-outage requires"),
        (["--lighthouse-outage=36"], "36.0 is not in the range"),
    ],
)
def test_invalid_flags_are_rejected(flags: list[str], message: str) -> None:
    answer = CliRunner().invoke(main, ["demo", *flags])
    assert answer.exit_code == 2
    assert message in answer.output
