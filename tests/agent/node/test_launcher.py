"""End-to-end tests of ``procguard-run --replicas`` with real processes.

The launcher is the ``procguard-run --replicas`` process. It runs one agent for
each data-parallel replica group ("group"), and each agent runs that group's workers. The lighthouse is the
server that coordinates the groups, as in torchft. The launcher starts one unless it is given an address.
"""

from __future__ import annotations

import os
import signal
import socket
import sys

import psutil
import pytest

from tests.guard.processes import lives
from tests.harness.ports import reserve_ports
from tests.harness.waiting import until
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

SCRIPT = """\
import os, time
from procguard.client import report_step
group, attempt = os.environ["REPLICA_GROUP_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"]
names = ("RANK", "WORLD_SIZE", "NUM_REPLICA_GROUPS", "PROCGUARD_LIGHTHOUSE")
os.write(1, " ".join(os.environ[name] for name in names).encode() + b"\\n")
if attempt == "0":
    report_step(1)
with open(f"starts-{group}", "a") as file:
    file.write(f"{os.getpid()}\\n")
while not os.path.exists(f"exit-{group}"):
    time.sleep(0.02)
"""


def starts(tmp_path, group, count):
    """Wait until the group has started ``count`` workers, and return their PIDs."""
    path = tmp_path / f"starts-{group}"
    until(
        lambda: path.exists() and len(path.read_text().split()) >= count, f"{count} starts in group {group}"
    )
    return [int(pid) for pid in path.read_text().split()]


def finish(tmp_path, group):
    (tmp_path / f"exit-{group}").touch()


@pytest.mark.core
def test_only_the_failed_group_restarts_and_no_group_restarts_after_one_has_finished(run, tmp_path):
    """The launcher also restarts its lighthouse, which is killed along with a worker."""
    port = reserve_ports()
    job = run(SCRIPT, "--replicas=3", "--nproc-per-node=2", f"--master-port={port}")
    pids = [starts(tmp_path, group, 2) for group in range(3)]
    (lighthouse,) = [
        one for one in psutil.Process(job.pid).children() if "procguard.lighthouse.cli" in one.cmdline()
    ]
    lighthouse.kill()
    os.kill(pids[1][0], signal.SIGKILL)
    restarted = starts(tmp_path, 1, 4)
    finish(tmp_path, 0)
    until(lambda: not psutil.pid_exists(restarted[-1]), "the group without a step is stopped")
    os.kill(pids[2][0], signal.SIGKILL)
    output, errors = job.communicate()
    assert job.returncode == 0, errors
    assert [len(starts(tmp_path, group, 2)) for group in range(3)] == [2, 4, 2]
    assert f"[replica 2] 1 2 3 127.0.0.1:{port}\n" in output
    assert "Restarted the lighthouse" in errors


FAULTY_LAUNCHER = """\
import os
from procguard.agent.command_line.cli import main
from procguard.agent.group.monitor import WorkerMonitor

def check(self, original=WorkerMonitor.check, **options):
    if os.path.exists("bug") and "replica1" in self._events._common["run_id"]:
        os.remove("bug")
        raise KeyError("a bug in the agent")
    original(self, **options)

WorkerMonitor.check = check
main()
"""


@pytest.mark.core
def test_an_error_in_one_agent_restarts_only_its_group_and_sigterm_stops_all_groups(job, tmp_path):
    with Lighthouse("--port=0") as lighthouse:
        address = lighthouse.listening().address
        variables = {"PET_REPLICAS": "2", "PROCGUARD_LIGHTHOUSE": address}
        launcher = job.launch(SCRIPT, launcher=(sys.executable, "-c", FAULTY_LAUNCHER), **variables)
        (survivor,), (first,) = starts(tmp_path, 0, 1), starts(tmp_path, 1, 1)
        assert {psutil.Process(pid).ppid() for pid in (survivor, first)} == {launcher.pid}
        (tmp_path / "bug").touch()
        second = starts(tmp_path, 1, 2)[1]
        assert [lives(pid) for pid in (survivor, first, second)] == [True, False, True]
        launcher.terminate()
        assert launcher.wait() == 128 + signal.SIGTERM, launcher.output
    assert address.rpartition(":")[2] in launcher.output
    assert "[replica 1] KeyError: 'a bug in the agent'" in launcher.output
    assert "its agent raised KeyError" in launcher.output
    assert not lives(survivor) and not lives(second)


@pytest.mark.release
def test_a_node_check_sees_the_environment_of_its_group(run, tmp_path):
    check = "--node-check=sh -c 'touch checked-$REPLICA_GROUP_ID'"
    job = run("pass", "--replicas=2", check, f"--master-port={reserve_ports()}")
    job.communicate()
    assert {each.name for each in tmp_path.glob("checked-*")} == {"checked-0", "checked-1"}


def test_the_launcher_exits_with_the_exit_code_of_the_workers_if_all_groups_fail(run):
    job = run("raise SystemExit(5)", "--replicas=2", "--max-restarts=0", f"--master-port={reserve_ports()}")
    job.communicate()
    assert job.returncode == 5


@pytest.mark.release
def test_all_nodes_exit_with_0_when_one_of_two_multi_node_groups_finishes(run, tmp_path):
    options = ("--replicas=2", "--nnodes=4", "--master-addr=127.0.0.1", f"--master-port={reserve_ports()}")
    nodes = [run(SCRIPT, *options, f"--node-rank={rank}") for rank in range(4)]
    starts(tmp_path, 0, 2)
    os.kill(starts(tmp_path, 1, 2)[0], signal.SIGKILL)
    starts(tmp_path, 1, 4)
    finish(tmp_path, 0)
    results = [node.communicate() for node in nodes]
    assert [node.returncode for node in nodes] == [0] * 4, results
    assert [output[:15] for output, _ in results] == [f"[replica {at // 2}] {at % 2} 2" for at in range(4)]
    assert len(starts(tmp_path, 0, 2)) == 2


def test_one_sigterm_is_graceful_and_a_second_one_kills_the_workers(run, tmp_path):
    handler = "import signal; signal.signal(15, lambda *_: open('stopping', 'w').close())\n"
    job = run(handler + SCRIPT + "open('saved', 'w')", "--replicas=2", f"--master-port={reserve_ports()}")
    pids = starts(tmp_path, 0, 1) + starts(tmp_path, 1, 1)
    job.terminate()
    until((tmp_path / "stopping").exists, "the first signal arrives")
    next(line for line in job.stderr if line.startswith("[replica 1]") and "Still waiting" in line)
    finish(tmp_path, 0)
    until((tmp_path / "saved").exists, "the worker stops gracefully")
    job.terminate()
    job.communicate()
    assert job.returncode == 128 + signal.SIGTERM
    until(lambda: not any(map(lives, pids)), "the workers are killed")


@pytest.mark.release
def test_the_launcher_exits_with_2_and_names_the_port_if_the_lighthouse_port_is_in_use(run):
    port = reserve_ports()
    with socket.create_server(("127.0.0.1", port)):
        job = run("pass", "--replicas=2", f"--master-port={port}")
        _, errors = job.communicate()
    assert job.returncode == 2
    assert "cannot start the job's lighthouse" in errors
    assert str(port) in errors
