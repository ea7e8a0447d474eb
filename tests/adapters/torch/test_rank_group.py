"""The route and the sockets of ProcGuard's own Gloo group."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from tests.conftest import job  # noqa: F401

pytest.importorskip("torch")
pytestmark = pytest.mark.slow

TWO_NETWORKS = """
mount --bind hosts /etc/hosts
mount -t tmpfs none /run
for n in 0 1; do ip netns add node$n; done
ip link add fabric netns node0 type veth peer name fabric netns node1
for n in 0 1; do
    ip -n node$n link add isolated type veth peer name unused
    ip -n node$n address add 10.71.$n.1/24 dev isolated
    ip -n node$n address add 10.72.0.1$n/24 dev fabric
    for link in lo isolated unused fabric; do ip -n node$n link set $link up; done
done
export MASTER_ADDR=10.72.0.10 MASTER_PORT=2000 WORLD_SIZE=2 LOCAL_WORLD_SIZE=1
for n in 0 1; do
    RANK=$n nsenter --net=/run/netns/node$n unshare -u sh -c "hostname $NAMED$n; exec $0 rank.py" &
done
wait
"""
HOSTS = "10.71.0.1 isolated0\n10.71.1.1 isolated1\n10.72.0.10 fabric0\n10.72.0.11 fabric1\n"
RANK = """
import os
import torch.distributed as dist
from procguard.adapters.torch.groups.rank_group import RankGroup

os.environ["GLOO_SOCKET_IFNAME"] = "fabric"  # this group stands in for NCCL
dist.init_process_group("gloo")
del os.environ["GLOO_SOCKET_IFNAME"]
ranks = RankGroup(dist.get_rank(), 2)
print(f"gathered {ranks.gather(os.environ.get('GLOO_SOCKET_IFNAME'))}", flush=True)
dist.barrier()
"""
MANY_RANKS = """
import gc, os, resource, sys, torch
import torch.distributed as dist
from torch.testing._internal.distributed import fake_pg
from procguard.adapters.torch.groups import rank_group

SIZE, LIMIT = 32, 32
rank_group.FULL_MESH_RANKS_MAX, hard_limit = SIZE // 8, LIMIT
if sys.argv[1] == "old" or torch.__version__ < "2.8":
    torch.__version__, hard_limit = type(torch.__version__)("2.7"), 4 * LIMIT
gc.freeze()
for rank in range(SIZE):
    if not os.fork():
        resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, hard_limit))
        dist.init_process_group("fake", store=dist.FileStore("store"), rank=rank, world_size=SIZE)
        ranks = rank_group.RankGroup(rank, SIZE)
        assert ranks.gather(rank) == list(range(SIZE))
        if rank < SIZE // 2:
            ranks.send(rank + SIZE // 2, bytes([rank]))
        else:
            assert ranks.receive(rank - SIZE // 2) == bytes([rank - SIZE // 2])
        assert ranks.begin_any([rank == 3, False, True, rank == 0])() == [True, False, True, True]
        assert ranks.begin_max([rank])() == [SIZE - 1] and "TORCH_GLOO_LAZY_INIT" not in os.environ
        os.write(1, b"done\\n")
        os.read(0, 1)
        os._exit(0)
os.read(0, 1)
"""


@pytest.mark.subset("isolated-fabric")
@pytest.mark.parametrize(
    ("named", "nccl"), [("isolated", "fabric"), ("isolated", ""), ("fabric", "isolated")]
)
def test_the_group_connects_wherever_the_scripts_own_group_does(job, named, nccl):  # noqa: F811
    """Both nodes are private network namespaces. ``named`` is the network of their host names."""
    private = "unshare", "-rmnp", "--mount-proc", "--kill-child"
    if not shutil.which("ip") or subprocess.run([*private, "true"], check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    job.write("hosts", HOSTS)
    job.write("rank.py", RANK)
    nodes = job.spawn(
        *private, "sh", "-ec", TWO_NETWORKS, sys.executable, NAMED=named, NCCL_SOCKET_IFNAME=nccl
    )
    assert nodes.finish().count("gathered [None, None]") == 2, nodes.output


@pytest.mark.release
@pytest.mark.parametrize("pytorch", ["installed", "old"])
def test_the_group_fits_a_limit_of_as_many_open_files_as_ranks(job, pytorch):  # noqa: F811
    """This is 1,024 ranks with 1,024 open files, scaled down."""
    ranks = job.spawn(sys.executable, job.write("ranks.py", MANY_RANKS), pytorch, GLOO_SOCKET_IFNAME="lo")
    try:
        job.until(lambda: ranks.output.count("done\n") == 32)
    finally:
        ranks.lose()
