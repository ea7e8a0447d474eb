"""The code around a script's own process groups works with each of PyTorch's NCCL backends."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest
import torch

from procguard.system.files import replace_file
from tests.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.release

BACKENDS = ["nccl", "cpu:gloo,cuda:nccl"]
if torch.__version__ >= "2.15":
    BACKENDS += ["nccl2", "nccl-lazy"]
if "2.14" <= torch.__version__ < "2.16":
    BACKENDS += ["nccl-legacy"]
PENDING = """
import os, sys, torch, torch.distributed as dist
from procguard.hook.flight_recorder import FlightRecorder, records_all_backends, turn_on, uses_nccl
from tests.cuda.emulator import kernels

turn_on()
kernels.register()
dist.init_process_group(sys.argv[1], store=dist.HashStore(), rank=0, world_size=1)
values = torch.ones(3, device=0)
dist.broadcast(values, 0)
kernels.block()
dist.all_reduce(values)
recorder = FlightRecorder()
assert recorder.counters() and uses_nccl() and records_all_backends()
call = recorder.groups()["0"]["calls"][-1]
print(call["number"], call["backend"], call["name"], call["is_pending"], flush=True)
os._exit(0)
"""
PAIR = """
import runpy
from tests.cuda.emulator import kernels
kernels.register()
runpy.run_module("procguard.agent.checks.pair_program", run_name="__main__")
"""


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_flight_recorder_shows_a_pending_collective(backend):
    output = subprocess.check_output([sys.executable, "-c", PENDING, backend], text=True, timeout=DEADLINE_S)
    assert output == "2 nccl all_reduce True\n"


def test_two_nodes_pass_their_check_on_their_first_gpus(tmp_path):
    directories = [tmp_path / str(rank) for rank in range(2)]
    with ExitStack() as stack:
        for rank, directory in enumerate(directories):
            directory.mkdir()
            command = [sys.executable, "-c", PAIR, directory, str(rank), "127.0.0.1", str(DEADLINE_S)]
            process = stack.enter_context(
                subprocess.Popen(command, env=os.environ | {"GROUP_RANK": str(rank)})
            )
            stack.callback(process.kill)
        until(lambda: all((directory / "port").exists() for directory in directories))
        backend, port = (directories[0] / "port").read_text().split()
        for directory in directories:
            replace_file(directory / "start", f"127.0.0.1 {port}".encode())
        until(lambda: all((directory / "status").exists() for directory in directories))
    assert backend == "nccl"
    assert [(directory / "status").read_text() for directory in directories] == ["ok", "ok"]
