"""How ``procguard-run``, a torchrun replacement, handles its workers' shared memory and ``TCPStore``.

The default store is the one that ``init_process_group`` uses, at ``MASTER_ADDR`` and ``MASTER_PORT``.
"""

from __future__ import annotations

import secrets
import signal
from pathlib import Path

import pytest

from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

SEGMENT = """\
import os, signal, sys, time
from multiprocessing import shared_memory
memory = shared_memory.SharedMemory(sys.argv[1], create=True, size=4096)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.fork() == 0:  # like a DataLoader worker, it keeps the tracker's pipe open
    time.sleep(999)
tracker = sys.modules["multiprocessing.resource_tracker"]._resource_tracker._pid
while b"resource_tracker" not in open(f"/proc/{tracker}/cmdline", "rb").read():
    time.sleep(0.01)
print("created", flush=True)
if sys.argv[2] == "crash":
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(999)
"""
STORE = """\
import os, time
import torch, torch.distributed as dist
rank = int(os.environ["RANK"])
for _ in range(2):
    time.sleep(0.3 * rank)  # rank 0 would read the address that rank 1 had in the previous group
    dist.init_process_group("gloo")
    store = dist.distributed_c10d._get_default_store()
    assert store.add(f"uses of rank {rank}", 1) == 1
    pids = [torch.tensor([0]), torch.tensor([0])]
    dist.all_gather(pids, torch.tensor([os.getpid()]))
    dist.destroy_process_group()
if rank == 1:
    while os.path.exists(f"/proc/{int(pids[0])}"):
        time.sleep(0.05)
    print("the store answers", store.add("uses of rank 0", 0), flush=True)
    os._exit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""


@pytest.fixture
def shm_path():
    """Yield the path of a shared memory segment that does not exist yet, and remove it afterward."""
    path = Path("/dev/shm", f"procguard_test_{secrets.token_hex(8)}")
    yield path
    path.unlink(missing_ok=True)


@pytest.mark.core
def test_a_restarted_worker_can_recreate_the_shared_memory_of_a_killed_worker(run, shm_path):
    job = run(SEGMENT, "--max-restarts=2", arguments=(shm_path.name, "crash"))
    assert job.communicate(timeout=60)[0].count("created") == 3
    assert not shm_path.exists()


@pytest.mark.subset("9")
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_shared_memory_is_removed_when_the_launcher_kills_its_workers_or_is_killed(run, shm_path, signum):
    job = run(SEGMENT, "--shutdown-timeout=0.2", arguments=(shm_path.name, "wait"))
    assert job.stdout.readline() == "created\n"
    job.send_signal(signum)
    job.communicate(timeout=60)
    until(lambda: not shm_path.exists(), "the segment is removed")


@pytest.mark.release
def test_shared_memory_files_of_torch_tensors_are_removed_after_their_worker_is_killed(run):
    pytest.importorskip("torch")
    script = """\
import glob, os, signal, torch
torch.multiprocessing.set_sharing_strategy("file_system")
tensor = torch.zeros(4).share_memory_()
print(*glob.glob(f"/dev/shm/torch_{os.getpid()}_*"), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    (name,) = run(script, "--max-restarts=0").communicate(timeout=120)[0].split()
    until(lambda: not Path(name).exists(), "the segment is removed")


def test_the_default_store_outlives_rank_0_and_starts_empty_after_each_reinit_or_restart(run):
    pytest.importorskip("torch")
    options = "--nproc-per-node=2", "--max-restarts=1", f"--master-port={reserve_ports()}"
    job = run(STORE, *options, GLOO_SOCKET_IFNAME="lo")
    output, errors = job.communicate(timeout=120)
    assert (job.returncode, output) == (0, "the store answers 1\n" * 2), errors


@pytest.mark.release
@pytest.mark.parametrize("order", ["own,default", "default,own"])
def test_a_script_can_create_a_tcp_store_on_the_master_port_before_or_after_init_process_group(run, order):
    pytest.importorskip("torch")
    script = """\
import os, sys
import torch.distributed as dist
rank, address = int(os.environ["RANK"]), (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
for kind in sys.argv[1].split(","):
    if kind == "own":
        store = dist.TCPStore(*address, 2, rank == 0)
    else:
        dist.init_process_group("gloo")
        dist.barrier()
store.set(str(rank), "set")
assert store.get(str(1 - rank)) == b"set"
dist.barrier()
dist.destroy_process_group()
"""
    options = "--nproc-per-node=2", f"--master-port={reserve_ports()}"
    job = run(script, *options, arguments=(order,), GLOO_SOCKET_IFNAME="lo")
    errors = job.communicate(timeout=120)[1]
    assert job.returncode == 0, errors


@pytest.mark.release
def test_rank_0_can_bind_the_master_port_if_the_script_does_not_use_torch_distributed(run):
    script = """\
import os, socket
if os.environ["RANK"] == "0":
    socket.create_server(("127.0.0.1", int(os.environ["MASTER_PORT"]))).close()
"""
    assert run(script, "--nproc-per-node=2").wait(60) == 0
