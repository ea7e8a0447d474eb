"""Runs each command line with torchrun and with its replacement ``procguard-run``, and compares them."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.ports import master_port
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

WORKER = """
import os, sys
env = os.environ
prefixes = ("RANK", "LOCAL_", "WORLD_", "GROUP_", "ROLE_", "OMP_", "CUDA_", "TORCH_NCCL", "TORCHELASTIC_RES",
            "TORCHELASTIC_MAX", "TORCHELASTIC_SIG")
seen = sorted(item for item in env.items() if item[0].startswith(prefixes))
# Values that the launcher chooses differ, so record only whether the requested ones were used.
seen.append((env["MASTER_PORT"] == env["PORT"], env["MASTER_ADDR"] == "127.0.0.2",
             env["TORCHELASTIC_RUN_ID"] == "job"))
os.write(1, f"{sys.argv[1:]} {seen} {input() if 'read' in sys.argv else ''}\\n".encode())
with open("masters", "a") as file:
    file.write(f"{env['TORCHELASTIC_RESTART_COUNT']} {env['MASTER_ADDR']} {env['MASTER_PORT']}\\n")
if "fail" in sys.argv and env["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(1)
"""
C10D = "--rdzv_backend=c10d --rdzv_endpoint"
SINGLE_NODE = [
    "train.py",
    "--standalone --nproc_per_node=2 train.py config/gpt2.py --batch_size=32",
    "--standalone --nnodes=1 --nproc-per-node 2 -m train -- --depth=20",
    "train.py a -- b",
    "-- train.py --nnodes 7 '' 'two words' --help",
    "--nproc_per 2 --max_restarts=3 --role=trainer -t 1 --module train --role x",
    "--nproc_per_node auto train.py",
    "--nproc_per_node=2 --master_port={port} train.py",
    "--nnodes 1 --node_rank 0 --master_addr 127.0.0.2 --master_port {port} train.py",
    "--master_addr 127.0.0.2 train.py",
    "--master-port 0 train.py",
    "--standalone --master_addr 127.0.0.2 --master_port {port} train.py",
    "--standalone --local-addr 127.0.0.2 train.py",
    "--local_addr 127.0.0.2 --master_port {port} train.py",
    "--rdzv_endpoint 127.0.0.2:{port} --master_addr 127.0.0.1 --master_port 0 train.py",
    "--rdzv-endpoint=localhost:0 train.py",
    f"--nproc_per_node=2 {C10D}=localhost:0 --local-ranks-filter 0 --role rank --tee 3 -m train",
    f"--nnodes 1:1 --rdzv_id job {C10D} 127.0.0.1:{{port}} --rdzv_conf timeout=90,read_timeout=90 train.py",
    f"{C10D} localhost:0 --master_port {{port}} --local_addr 127.0.0.2 train.py",
    f"--nnodes 1:4 {C10D} localhost:0 --rdzv-conf last_call_timeout=1 train.py",
    "PET_NPROC_PER_NODE=3 PET_STANDALONE=1 --nproc-per-node 2 train.py",
    "PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=localhost:{port} PET_RDZV_ID=job PET_NNODES=1:1 train.py",
    "LOGLEVEL=WARN OMP_NUM_THREADS=4 TORCH_NCCL_ASYNC_ERROR_HANDLING=3 --nproc_per_node 2 train.py",
    "CUDA_VISIBLE_DEVICES=5,3 --virtual-local-rank --nproc_per_node 2 train.py",
    "--no-python {python} train.py ${{local_rank}}",
    "--no_python bash -c '{python} train.py $RANK'",
    "--redirects 3 train.py",
    "--nproc_per_node 2 --log_dir logs -r 0:1 -t 1:3 train.py",
    "--log-dir /dev/null train.py",
    "--logs-specs default --log-dir logs -t3 --duplicate-stdout-filters RANK train.py",
    "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE=[r${{rank}}] --tee 3 train.py",
    "--max-restarts 1 --monitor-interval 0.05 --start-method spawn -t 1 train.py fail",
    "--signals-to-handle SIGTERM,SIGUSR1 --shutdown-timeout 5 train.py read",
]
FAILING = [
    "train.py fail",
    "missing.py",
    "--nnodes 2:1 train.py",
    "--no-python -m train",
    "--logs-specs missing train.py",
    "--rdzv-backend missing --rdzv-endpoint localhost:{port} train.py",
    f"{C10D} localhost:port train.py",
]
MORE = [
    "--run-path train.py a",
    "--nnodes=1 --rdzv_id=job --rdzv_endpoint=127.0.0.2:{port} train.py",
    "--nnodes=2 --nproc_per_node 2 --node_rank {rank} --master_addr 127.0.0.2 --master_port {port} train.py",
    "--nnodes=2 --node_rank {rank} --rdzv_id job --rdzv_endpoint 127.0.0.2:{port} train.py",
    "--nnodes=2 --node_rank {rank} --rdzv_backend static --rdzv_endpoint localhost:{port} train.py",
    f"--nnodes=2 {C10D} localhost:{{port}} --rdzv_conf is_host={{rank}},unknown=1 train.py",
    "PET_NNODES=2 PET_NODE_RANK={rank} PET_MASTER_ADDR=127.0.0.2 PET_MASTER_PORT={port} train.py",
    "PET_NNODES=2:2 PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT=localhost:{port} PET_RDZV_ID=none train.py",
]
LINES = [
    *SINGLE_NODE,
    *FAILING,
    f"--nnodes=2 --node_rank 0 --rdzv_id job {C10D} 127.0.0.1:{{port}} train.py",
    *MORE,
]


@pytest.fixture(scope="module")
def fork_server():
    """Yield a process that imports both launchers once and forks one for each request."""
    command = [sys.executable, Path(__file__).parent / "scripts" / "fork_launchers.py"]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY)}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        yield process


def observe(fork_server, launcher, line, directory):
    """Run a command line. Return its stdout, its log files and the number of distinct master endpoints."""
    directory.mkdir()
    (directory / "train.py").write_text(WORKER)
    (directory / "stdin").write_text("typed\n")
    port, count = master_port(), 2 if "nnodes=2" in line.lower() else 1
    nodes = [
        [f"PORT={port}", *shlex.split(line.format(port=port, rank=rank, python=sys.executable))]
        for rank in range(count)
    ]
    print(json.dumps([launcher, str(directory), nodes]), file=fork_server.stdin, flush=True)
    codes = json.loads(fork_server.stdout.readline())

    def read(pattern):
        return sorted(text for path in directory.glob(pattern) for text in path.read_text().splitlines())

    assert all(codes) if line in FAILING else codes == [0] * count, "\n".join([launcher, *read("console2-*")])
    assert read("masters") or line in FAILING
    logs = {
        str(path).partition("attempt_")[2]: path.read_text()
        for path in directory.glob("**/attempt_*/**/*.log")
    }
    return read("console1-*"), logs, len(set(read("masters")))


@pytest.mark.subset(
    "train.py",
    "--standalone --nproc_per_node=2 train.py config/gpt2.py --batch_size=32",
    "--standalone --nnodes=1 --nproc-per-node 2 -m train -- --depth=20",
    "train.py a -- b",
    "-- train.py --nnodes 7 '' 'two words' --help",
)
@pytest.mark.parametrize("line", LINES)
def test_a_command_line_gives_the_same_worker_environment_and_logs_as_under_torchrun(
    fork_server, line, tmp_path
):
    """Both launchers must succeed or both must fail, with the same worker arguments and output."""
    expected = observe(fork_server, "torchrun", line, tmp_path / "torchrun")
    assert observe(fork_server, "procguard-run", line, tmp_path / "procguard") == expected
