"""End-to-end tests of ``procguard-run``, a torchrun replacement, with real workers on one node.

They cover the workers' arguments, restarts, shutdown and failure reports. The agent is the ``procguard-run``
process itself. The ``run`` fixture starts it with a given script and options.
"""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import pytest

from tests.agent.conftest import Run, first_words
from tests.guard.processes import lives, pids_in
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

PRINT_RANKS = """\
import json, os, sys
sys.stdout.write(json.dumps([os.environ["RANK"], os.environ["WORLD_SIZE"], sys.argv[1:]]) + "\\n")
"""
FAIL_ONCE = """\
import os, sys, time
from procguard.agent import record

@record
def main():
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    if os.environ["RANK"] == "1" and start in sys.argv[1]:
        while not os.path.exists(f"up{start}"):
            time.sleep(0.01)
        raise ValueError("boom")
    sys.stdout.write(f"run {start}\\n")
    open(f"up{start}", "a").close()
    time.sleep(0 if start == "2" else 1000)

main()
"""
WAIT_WITH_CHILD = """\
import os, subprocess, sys, time
child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
with open("pids", "a") as file:
    file.write(f"{os.getpid()}\\n{child.pid}\\n")
while not os.path.exists("go"):
    time.sleep(0.01)
child.kill()
print("finished", flush=True)
"""


@pytest.mark.core
def test_workers_get_their_ranks_and_the_script_arguments(run: Run, tmp_path: Path) -> None:
    running = run(PRINT_RANKS, "--nproc-per-node", "2", arguments=("--tee", "-h", "$HOME ${local_rank}"))
    output, errors = running.communicate()
    assert sorted(map(json.loads, output.splitlines())) == [
        [str(rank), "2", ["--tee", "-h", f"$HOME {rank}"]] for rank in range(2)
    ]
    assert (running.returncode, first_words(errors)) == (0, ["Running", "Finished"])
    assert {path.name for path in tmp_path.iterdir()} == {"train.py", running.log.name}, (
        "a successful run leaves no files"
    )


@pytest.mark.core
def test_a_worker_failure_restarts_all_workers_and_each_attempt_keeps_its_own_logs(
    run: Run, tmp_path: Path
) -> None:
    running = run(
        FAIL_ONCE,
        "--nproc-per-node=2",
        "--max-restarts=2",
        "--log-dir=logs",
        "-r=1",
        "-t=2",
        "--duplicate-stderr-filters=boom",
        arguments=("01",),
    )
    _, errors = running.communicate()
    assert running.returncode == 0
    assert errors.count("[default1]:ValueError: boom") == 2
    for attempt in range(3):
        (path,) = tmp_path.glob(f"logs/*/attempt_{attempt}/0/stdout.log")
        assert path.read_text() == f"run {attempt}\n"
    (path,) = tmp_path.glob("logs/*/attempt_0/filtered_stderr.log")
    assert path.read_text().endswith("[default1]:ValueError: boom\n")


def test_a_failed_run_reports_the_failed_rank_and_its_traceback_and_exits_with_1(
    run: Run, tmp_path: Path
) -> None:
    error_file = tmp_path / "mine.json"
    running = run(FAIL_ONCE, "--nproc-per-node=3", arguments=("0",), TORCHELASTIC_ERROR_FILE=str(error_file))
    _, errors = running.communicate()
    assert running.returncode == 1
    assert "train.py FAILED. First observed failure on rank 1:" in errors
    assert '    raise ValueError("boom")' in errors
    assert "by the agent: rank 0, 2" in errors
    assert json.loads(error_file.read_text())["message"]["message"] == "ValueError: boom"


@pytest.mark.release
def test_a_failed_run_names_the_stderr_file_of_the_failed_worker(run: Run, tmp_path: Path) -> None:
    _, errors = run("no python", "--redirects=3").communicate()
    (path,) = tmp_path.glob("*/*/attempt_0/0/stderr.log")
    assert f"stderr:     {path}\n" in errors
    assert "SyntaxError" in path.read_text()


@pytest.mark.release
def test_a_slow_shutdown_logs_the_remaining_workers_and_the_time_until_sigkill(
    run: Run, tmp_path: Path
) -> None:
    program = """\
import os, signal, time
if os.environ["RANK"] == "0":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    open("ignoring", "w").close()
    time.sleep(1000)
while not os.path.exists("ignoring"):
    time.sleep(0.01)
os._exit(3)
"""
    running = run(program, "--nproc-per-node=2", "--shutdown-timeout=60")
    assert "Running" in running.stderr.readline()
    line = running.stderr.readline()
    assert "Still waiting for local rank 0 to exit (local rank 1: exit code 3); sending SIGKILL in 5" in line
    assert "or immediately if you press Ctrl-C twice" in line
    running.send_signal(signal.SIGINT)
    line = running.stderr.readline()
    assert "stop signal); sending SIGKILL in 5" in line
    assert "or immediately if you press Ctrl-C again" in line
    running.send_signal(signal.SIGINT)
    assert running.wait() == 128 + signal.SIGINT


@pytest.mark.parametrize(
    ("program", "status"), [("import sys; sys.exit(7)", 7), ("import os; os.abort()", 128 + signal.SIGABRT)]
)
def test_a_worker_exit_status_becomes_the_agent_exit_code(run: Run, program: str, status: int) -> None:
    running = run(program)
    running.communicate()
    assert running.returncode == status


@pytest.mark.core
def test_sigterm_stops_all_workers_and_their_children_gracefully(run: Run, tmp_path: Path) -> None:
    running = run(WAIT_WITH_CHILD, "--nproc-per-node=2")
    pids = pids_in(tmp_path / "pids", 4)
    running.send_signal(signal.SIGTERM)
    _, errors = running.communicate()
    assert running.returncode == 128 + signal.SIGTERM
    assert not any(map(lives, pids))
    assert first_words(errors) == ["Running", "Stopped"]


def test_all_workers_and_their_children_exit_when_the_agent_is_killed_with_sigkill(
    run: Run, tmp_path: Path
) -> None:
    running = run(WAIT_WITH_CHILD, "--nproc-per-node=2")
    pids = pids_in(tmp_path / "pids", 4)
    running.kill()
    until(lambda: not any(map(lives, pids)), "all workers and their children exit")


def test_a_new_agent_adopts_the_workers_of_a_killed_agent(run: Run, tmp_path: Path) -> None:
    """With ``--on-agent-death=keep``, the workers keep running and finish under the new agent."""
    options = ("--nproc-per-node=2", "--on-agent-death=keep", "--rdzv-id=job", "--log-dir=logs", "--tee=1")
    first = run(WAIT_WITH_CHILD, *options)
    pids = pids_in(tmp_path / "pids", 4)
    first.kill()
    first.wait()
    second = run(WAIT_WITH_CHILD, *options)
    assert "Adopted 2 workers" in second.stderr.readline()
    assert "Running" in second.stderr.readline()
    (tmp_path / "go").touch()
    output, errors = second.communicate()
    assert (second.returncode, first_words(errors)) == (0, ["Finished"])
    assert output.count("finished") == 2
    assert pids_in(tmp_path / "pids", 4) == pids, "no worker was restarted"
    assert not list(tmp_path.glob("logs/*/agent*")), "the run record was removed"


def test_an_invalid_option_value_prints_a_one_line_error_and_exits_with_2(run: Run) -> None:
    running = run(PRINT_RANKS, "--nproc-per-node=none")
    _, errors = running.communicate()
    assert running.returncode == 2
    assert errors.startswith("procguard-run: --nproc-per-node: 'none'")
    assert len(errors.splitlines()) == 1


@pytest.mark.release
def test_a_new_agent_with_a_different_worker_count_terminates_the_workers_of_a_killed_agent(
    run: Run, tmp_path: Path
) -> None:
    """The workers survived with ``--on-agent-death=keep``, but the new agent cannot reuse them."""
    options = ("--on-agent-death=keep", "--rdzv-id=job", "--log-dir=logs")
    first = run(WAIT_WITH_CHILD, "--nproc-per-node=2", *options)
    pids = pids_in(tmp_path / "pids", 4)
    first.kill()
    first.wait()
    second = run("print('new')", *options)
    output, errors = second.communicate()
    assert (second.returncode, output) == (0, "new\n")
    assert "Terminated 2 workers" in errors
    assert not any(map(lives, pids))


def test_a_forwarded_signal_reaches_the_workers_without_stopping_the_run(run: Run, tmp_path: Path) -> None:
    program = """\
import os, signal, sys, threading
received = threading.Event()
signal.signal(signal.SIGUSR1, lambda *_: received.set())
with open("pids", "a") as file:
    file.write(f"{os.getpid()}\\\\n")
while not received.wait(0.01):
    pass
"""
    running = run(program.replace("\\\\n", "\\n"), "--nproc-per-node=2", "--forward-signals=SIGUSR1")
    pids_in(tmp_path / "pids", 2)
    running.send_signal(signal.SIGUSR1)
    running.communicate()
    assert running.returncode == 0


@pytest.mark.release
def test_with_run_path_an_uncaught_exception_appears_in_the_failure_report(run: Run) -> None:
    """With ``--run-path``, the script does not need torch's ``@record`` decorator for this."""
    program = "import sys\nprint(__name__, sys.argv[1:])\nraise ValueError('boom')\n"
    running = run(program, "--run-path", arguments=("-m", "x"))
    output, errors = running.communicate()
    assert output == "__main__ ['-m', 'x']\n"
    assert running.returncode == 1
    assert "\n  ValueError: boom\n" in errors.partition("FAILED")[2]


@pytest.mark.release
def test_fewer_gpus_than_workers_with_virtual_local_rank_is_a_usage_error(run: Run) -> None:
    options = ("--nproc-per-node=2", "--max-restarts=3", "--virtual-local-rank")
    running = run(PRINT_RANKS, *options, CUDA_VISIBLE_DEVICES="0")
    _, errors = running.communicate()
    assert running.returncode == 2
    assert errors.startswith("procguard-run: --virtual-local-rank: no device for local rank 1")


@pytest.mark.release
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_sigint_or_sigterm_to_the_agent_reaches_a_script_wrapped_in_bash_exactly_once(
    run: Run, signum: int
) -> None:
    program = (
        f"import signal; wanted = [{signum:d}]; signal.pthread_sigmask(signal.SIG_BLOCK, wanted)\n"
        "print('ready', flush=True); signal.sigwait(wanted); print('saved', signal.sigtimedwait(wanted, 0.3))"
    )
    agent = run(program, "--no-python", "bash", "-c", '"$0" "$1"; exit', sys.executable)
    assert agent.stdout.readline() == "ready\n"
    agent.send_signal(signum)
    assert agent.communicate()[0] == "saved None\n"
