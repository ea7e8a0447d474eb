"""Collecting a hung worker's stack traces with py-spy or a signal, without killing the worker."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from procguard.client.stack_dumps import STACK_SIGNAL
from procguard.process.health import stacks
from procguard.process.health.process_tree import descendants
from procguard.process.health.stacks import take_stacks, threads
from procguard.system.proc import signal_in_mask
from tests.guard.programs import WAIT, process, state_letter_of
from tests.harness.waiting import until

HANGS = """
import faulthandler, sys, time
faulthandler.register({signal}, all_threads=True)
def the_place_where_it_hangs():
    print("hanging", file=sys.stderr, flush=True)
    time.sleep(1000)
the_place_where_it_hangs()
"""


@pytest.fixture(autouse=True)
def no_py_spy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "find_py_spy", lambda: None)


def fake_py_spy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    tool = tmp_path / "py-spy"
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)
    monkeypatch.setattr(stacks, "find_py_spy", lambda: str(tool))


def test_stacks_are_collected_by_sending_the_signal_that_the_worker_registered_with_faulthandler(
    tmp_path: Path,
) -> None:
    log = tmp_path / "err"
    with process(HANGS.format(signal=STACK_SIGNAL), output=log) as worker:
        until(lambda: "hanging" in log.read_text())
        taken = take_stacks(worker.pid, [(worker.pid, STACK_SIGNAL)])
        assert taken.by == "faulthandler"
        assert "the_place_where_it_hangs" in taken.text
        assert "hanging" not in taken.text
        assert worker.poll() is None


@pytest.mark.parametrize("signum", [signal.SIGUSR1, signal.SIGKILL, STACK_SIGNAL, 0, -1, 4242])
def test_stack_dump_signal_is_not_sent_to_a_worker_that_has_no_handler_for_it(
    signum: int, tmp_path: Path
) -> None:
    with process(WAIT, output=tmp_path / "err") as worker:
        until(lambda: state_letter_of(worker.pid) == "S")
        taken = take_stacks(worker.pid, [(worker.pid, signum)])
        assert (taken.text, worker.poll()) == ("", None)
        assert f"process {worker.pid} wrote no stack trace after signal {signum}" in taken.by


def test_faulthandler_stacks_are_not_collected_if_stderr_is_not_a_regular_file() -> None:
    with process(HANGS.format(signal=STACK_SIGNAL)) as worker:
        until(lambda: signal_in_mask(worker.pid, STACK_SIGNAL))
        assert take_stacks(worker.pid, [(worker.pid, STACK_SIGNAL)]).text == ""
        assert worker.poll() is None


def test_error_explains_that_py_spy_is_not_installed_and_the_worker_has_no_stack_dump_handler() -> None:
    with process(WAIT) as worker:
        taken = take_stacks(worker.pid)
        assert taken.text == ""
        assert taken.by.startswith(
            "py-spy is not installed; the worker did not call procguard.client.stack_dumps"
        )


def test_py_spy_is_preferred_over_faulthandler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_py_spy(tmp_path, monkeypatch, 'echo "stacks of $*"')
    with process(WAIT) as worker:
        taken = take_stacks(worker.pid, [(worker.pid, signal.SIGKILL)])
        assert (taken.by, taken.text) == ("py-spy", f"stacks of dump --pid {worker.pid}\n")


@pytest.mark.parametrize("command", ["train.py --key SECRET", "-c import os\nSECRET = 1\n"])
def test_command_line_is_removed_from_py_spy_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """The worker's command line may contain secrets."""
    stacks = 'Python v3.11.2 (/usr/bin/python3)\n\nThread 7 (idle): "MainThread"\n    train (train.py:3)\n'
    (tmp_path / "output").write_text(f"Process 7: python {command}\n{stacks}")
    fake_py_spy(tmp_path, monkeypatch, f"cat {tmp_path}/output")
    with process(WAIT) as worker:
        assert take_stacks(worker.pid).text == f"Process 7\n{stacks}"


def test_py_spy_dumps_the_python_child_of_a_worker_that_is_a_shell_wrapper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_py_spy(tmp_path, monkeypatch, 'grep -q python /proc/$3/comm && echo "stacks of $3" || exit 1')
    with process(f"{sys.executable} -S -c 'import time; time.sleep(1000)' & wait", python=False) as shell:
        until(lambda: descendants(shell.pid))
        child = descendants(shell.pid)[0]
        until(lambda: "python" in Path(f"/proc/{child}/comm").read_text())
        assert take_stacks(shell.pid).text == f"stacks of {child}\n"


@pytest.mark.parametrize("script", ["exit 1", "exec sleep 1000", "true"])
def test_failing_or_hanging_py_spy_falls_back_to_faulthandler(
    script: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_py_spy(tmp_path, monkeypatch, script)
    monkeypatch.setattr(stacks, "PY_SPY_TIMEOUT_S", 0.2)
    log = tmp_path / "err"
    with process(HANGS.format(signal=STACK_SIGNAL), output=log) as worker:
        until(lambda: "hanging" in log.read_text())
        assert take_stacks(worker.pid, [(worker.pid, STACK_SIGNAL)]).by == "faulthandler"
        assert "py-spy could not read its processes" in take_stacks(worker.pid).by


def test_long_stacks_are_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_py_spy(tmp_path, monkeypatch, "head -c 300000 /dev/zero | tr '\\0' x")
    with process(WAIT) as worker:
        assert len(take_stacks(worker.pid).text) < 70_000


def test_exited_worker_has_no_stacks(tmp_path: Path) -> None:
    with process(WAIT) as worker:
        worker.kill()
        worker.wait()
        assert take_stacks(worker.pid, [(worker.pid, STACK_SIGNAL)]).text == ""


def test_threads_of_a_process_are_listed_with_their_id_and_scheduler_state() -> None:
    program = (
        f"import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()\n{WAIT}"
    )
    with process(program) as worker:
        until(lambda: len(threads(worker.pid)) == 2)
        first = threads(worker.pid)[0]
        assert first["thread"] == worker.pid
        assert first["state"] in ("S", "R")
    assert threads(worker.pid) == []
