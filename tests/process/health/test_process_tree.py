"""The process tree of a real worker: its CPU and memory use, its output, and which processes belong to it.

Root usage covers the worker's main process, and tree usage also covers its running descendants.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from procguard.guard.monitoring.monitor_settings import PHYSICAL_MEMORY_BYTES
from procguard.process.health.process_tree import ProcessTree, descendants, owner_of
from tests.guard.programs import SPIN, WAIT, no_descriptor_left, process, state_letter_of
from tests.harness.waiting import until


def cpu_s(tree: ProcessTree, *, whole: bool = False) -> float:
    usage = tree.usage() if whole else tree.root_usage()
    assert usage is not None
    return usage.cpu_s


def test_cpu_time_and_memory_of_a_single_process_are_measured() -> None:
    with process(SPIN) as busy, process(WAIT) as idle:
        spinning, waiting = ProcessTree(busy.pid), ProcessTree(idle.pid)
        until(lambda: cpu_s(spinning) > 0.1)
        until(lambda: cpu_s(waiting) > 0.0 or state_letter_of(idle.pid) == "S")
        before = cpu_s(waiting)
        until(lambda: cpu_s(spinning) > 0.2)
        assert cpu_s(waiting) <= before + 0.02
        usage = waiting.root_usage()
        assert usage is not None
        assert 1 << 20 < usage.memory_bytes < PHYSICAL_MEMORY_BYTES
        spinning.close()
        waiting.close()
        waiting.close()


def test_tree_usage_includes_running_children_and_root_usage_does_not() -> None:
    with process(f"{sys.executable} -S -c '{SPIN}' & wait", python=False) as shell:
        tree = ProcessTree(shell.pid)
        until(lambda: cpu_s(tree, whole=True) > 0.2)
        assert cpu_s(tree) < 0.1
        tree.close()


def test_root_usage_includes_the_cpu_time_of_reaped_children() -> None:
    busy = "import time; end = time.process_time() + 0.3\nwhile time.process_time() < end: pass"
    with process(f"{sys.executable} -S -c '{busy}'; read x", python=False) as shell:
        tree = ProcessTree(shell.pid)
        until(lambda: cpu_s(tree) >= 0.2)
        tree.close()


def test_exited_process_has_no_resource_usage_and_no_descendants() -> None:
    with process(WAIT) as gone:
        tree = ProcessTree(gone.pid)
        gone.kill()
        gone.wait()
        assert tree.root_usage() is None
        assert tree.usage() is None
        tree.close()
    assert ProcessTree(gone.pid).usage() is None
    assert state_letter_of(gone.pid) is None
    assert descendants(gone.pid) == []


def test_write_to_a_log_file_is_detected_as_output_activity(tmp_path: Path) -> None:
    program = "import sys\nfor line in sys.stdin: print(line, end='', flush=True)"
    with process(program, output=tmp_path / "log") as echo:
        tree = ProcessTree(echo.pid)
        before = tree.usage()
        assert echo.stdin is not None
        echo.stdin.write(b"hello\n")
        echo.stdin.flush()
        until(lambda: (tmp_path / "log").stat().st_size == 6)
        after = tree.usage()
        assert before is not None
        assert after is not None
        assert before.output != after.output
        tree.close()


def test_write_to_a_stdout_that_is_not_a_regular_file_is_detected_as_output_activity() -> None:
    program = "import os, sys\nfor line in sys.stdin: os.write(1, line.encode())"
    with process(program) as echo:
        tree = ProcessTree(echo.pid)
        before = tree.usage()
        assert echo.stdin is not None
        echo.stdin.write(b"hello\n")
        echo.stdin.flush()

        def output_detected() -> bool:
            after = tree.usage()
            return before is not None and after is not None and after.output != before.output

        until(output_detected)
        tree.close()


def test_a_process_belongs_to_a_worker_if_it_is_that_worker_or_its_descendant() -> None:
    with process("sleep 1000 & wait", python=False) as shell, process(WAIT) as unrelated:
        until(lambda: len(descendants(shell.pid)) == 1)
        child = descendants(shell.pid)[0]
        workers = {shell.pid: "w"}
        assert owner_of(child, workers) == owner_of(shell.pid, workers) == "w"
        assert owner_of(unrelated.pid, workers) is None
        assert owner_of(os.getpid(), workers) is None
        assert owner_of(1, workers) is None
        assert owner_of(shell.pid, {}) is None


def test_process_tree_queries_return_empty_results_when_out_of_file_descriptors() -> None:
    with process(WAIT) as worker, process(WAIT) as other, no_descriptor_left():
        assert owner_of(other.pid, {worker.pid: "w"}) is None
        assert descendants(worker.pid) == []
        assert ProcessTree(worker.pid).usage() is None


DAEMON = """
import os, sys
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        print(os.getpid(), flush=True)
        sys.stdin.read()
    os._exit(0)
os.wait()
sys.stdin.read()
"""


def test_daemonized_descendant_is_attributed_to_its_worker_by_an_inherited_environment_variable(
    tmp_path: Path,
) -> None:
    """``PROCGUARD_START`` identifies one run of a worker, and the worker's descendants inherit it."""
    log = tmp_path / "log"
    token = {"PROCGUARD_START": "a1b2"}
    with (
        process(DAEMON, env=token, output=log) as worker,
        process(WAIT, env=token | {"PROCGUARD_START": "a1b3"}) as other,
    ):
        until(lambda: log.read_text().endswith("\n"))
        daemon = int(log.read_text())
        until(lambda: descendants(worker.pid) == [])
        assert owner_of(daemon, {other.pid: "other", worker.pid: "w"}) == "w"
        assert owner_of(daemon, {other.pid: "other"}) is None
        os.kill(daemon, signal.SIGKILL)
