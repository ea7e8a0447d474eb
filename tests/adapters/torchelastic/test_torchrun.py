"""Unmodified torchrun with ProcGuard's rendezvous backend (``--rdzv-backend=procguard``).

The ``address`` fixture is the address of a running lighthouse, the server that runs the rendezvous.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

pytest.importorskip("torch")

from procguard.adapters.torchelastic import create
from procguard.errors import UsageError
from tests.adapters.torchelastic.peer_script import CONNECT_TO_PEERS
from tests.harness.process import REPOSITORY
from tests.lighthouse.running import Running

pytestmark = pytest.mark.slow

WORKER_S = 120.0
"""Starting torch can take half a minute on a loaded machine."""
ENTRY_POINT = "[torchrun.handlers]\nprocguard = procguard.adapters.torchelastic:entry\n"
SCRIPT = """
import os, sys
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
names = "RANK", "WORLD_SIZE", "GROUP_RANK", "TORCHELASTIC_RESTART_COUNT"
print("up", int(total), *(os.environ[name] for name in names), flush=True)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    if dist.get_rank() == 0:
        sys.exit(1)
    dist.barrier()
dist.destroy_process_group()
"""
REACH_STORE = """
import os, socket
socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), 60).close()
"""


@pytest.fixture
def address(lighthouse_address: str) -> str:
    return lighthouse_address


@pytest.fixture(scope="module")
def environ(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Return an environment that uses this checkout's entry point, regardless of what is installed."""
    directory = tmp_path_factory.mktemp("entry")
    about = directory / "procguard_under_test-1.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: procguard-under-test\nVersion: 1\n")
    (about / "entry_points.txt").write_text(ENTRY_POINT)
    (directory / "train.py").write_text(SCRIPT)
    (directory / "train_without_torch.py").write_text(REACH_STORE + CONNECT_TO_PEERS)
    python_path = os.pathsep.join([str(REPOSITORY), str(directory)])
    return {"PYTHONPATH": python_path, "OMP_NUM_THREADS": "1", "MEETING": str(directory / "meeting")}


class Agent(Running):
    """``torchrun`` on one node."""

    def __init__(self, address: str, environ: dict[str, str], run: str, nodes: str, *script: str) -> None:
        directory = Path(environ["PYTHONPATH"].rpartition(os.pathsep)[2])
        flags = [f"--rdzv-endpoint={address}", f"--rdzv-id={run}", f"--nnodes={nodes}", "--max-restarts=1"]
        # The rendezvous waits for both nodes, even under load
        flags.append("--rdzv-conf=last_call_timeout=600")
        super().__init__(
            "torch.distributed.run",
            "--rdzv-backend=procguard",
            *flags,
            str(directory / script[0]),
            *script[1:],
            environ=environ,
        )

    def worker_of(self, size: int) -> str:
        """Wait for a worker with this world size, and return its group rank."""
        for line in self.stdout:
            if line.startswith(f"up {size} "):
                _, _, _, world_size, self.group_rank, self.restarts, *_ = line.split()
                assert world_size == str(size)
                return self.group_rank
        raise AssertionError(self.rest_of_errors())

    def kill_all(self) -> None:
        """Send SIGKILL to the agent and its workers, to simulate the loss of a machine."""
        try:
            children = psutil.Process(self.pid).children()
        except psutil.NoSuchProcess:
            return
        self.send_signal(signal.SIGKILL)
        for child in children:
            with suppress(psutil.Error):
                if "train" in " ".join(child.cmdline()):
                    child.kill()

    def __exit__(self, *exception: object) -> None:
        self.kill_all()  # killing only torchrun would leave its workers running
        super().__exit__(*exception)


@pytest.mark.release
def test_the_job_continues_after_a_node_fails_and_admits_a_replacement(
    address: str, environ: dict[str, str]
) -> None:
    def start() -> Agent:
        return Agent(address, environ, "death", "1:2", "train_without_torch.py")

    with start() as one, start() as two:
        ranks = one.worker_of(2), two.worker_of(2)
        assert set(ranks) == {"0", "1"}
        master, other = (one, two) if ranks[0] == "0" else (two, one)
        master.kill_all()
        assert other.worker_of(1) == "0"
        with start() as third:
            assert (other.worker_of(2), third.worker_of(2)) == ("0", "1")
            third.send_signal(signal.SIGTERM)
            assert other.worker_of(1) == "0"
        assert other.restarts == "0"


def test_a_worker_failure_restarts_all_nodes_and_increments_their_restart_count(
    address: str, environ: dict[str, str]
) -> None:
    nodes = [Agent(address, environ, "failure", "2", "train.py") for _ in range(2)]
    with nodes[0], nodes[1]:
        for restarts in ("0", "1"):
            assert {node.worker_of(2) for node in nodes} == {"0", "1"}
            assert {node.restarts for node in nodes} == {restarts}
        assert [node.wait() for node in nodes] == [0, 0]


@pytest.mark.release
def test_a_finished_node_exits_with_an_error_if_the_other_node_is_killed_while_still_training(
    address: str, environ: dict[str, str]
) -> None:
    Path(environ["MEETING"]).with_name("train_save.py").write_text(
        "import os, time; rank = os.environ['RANK']; print('up 2', rank, 2, rank, 0)\n"
        "time.sleep(600 * (rank == '0'))"
    )
    verbose = {**environ, "LOGLEVEL": "INFO", "TORCH_LOGS": "torch.distributed.elastic"}
    nodes = [Agent(address, verbose, "saver", "2", "train_save.py") for _ in range(2)]
    with nodes[0], nodes[1]:
        saver, other = sorted(nodes, key=lambda node: node.worker_of(2))
        other.expect("Local worker group finished")
        saver.kill_all()
        assert other.wait() == 1


@pytest.mark.release
def test_a_run_without_an_rdzv_id_is_rejected(address: str) -> None:
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    with pytest.raises(UsageError, match="--rdzv-id"):
        create(RendezvousParameters("procguard", address, "none", 1, 1))


@pytest.mark.core
def test_a_fatal_worker_failure_closes_the_rendezvous_with_the_node_name_rank_and_exit_code() -> None:
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

    from procguard.adapters.torchelastic.backend import LighthouseBackend

    rendezvous = Mock()
    rendezvous.name = "b-17"
    try:
        raise ChildFailedError("train.py", {1: ProcessFailure(0, 18, 3, "")})
    except ChildFailedError:
        LighthouseBackend(rendezvous).shutdown()
    rendezvous.close.assert_called_once_with(
        "restart limit reached: workers failed on b-17: rank 1: exit code 3"
    )


@pytest.mark.release
def test_importing_torch_registers_the_rendezvous_backend_without_importing_its_implementation(
    environ: dict[str, str],
) -> None:
    """torch calls ProcGuard's entry point on every import, and would treat an error as a missing backend."""
    program = """if True:
        import sys
        from torch.distributed.elastic.rendezvous import rendezvous_handler_registry as registry

        print("procguard" in registry._registry, [name for name in sys.modules if "procguard." in name])
    """
    command = [sys.executable, "-c", program]
    output = subprocess.check_output(command, env={**os.environ, **environ}, text=True, timeout=120)
    assert output == "True ['procguard.adapters', 'procguard.adapters.torchelastic']\n"
