"""ProcGuard's threads stay on their rank's GPU and out of graph captures, and the audit would notice."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from procguard.system.cuda.threads import private_stream
from tests.cuda.audit import take_findings

CARELESS_THREAD = """
import ctypes, threading
runtime = ctypes.CDLL(None)
runtime.cudaSetDevice(1)
threading.Thread(target=runtime.cudaStreamSynchronize, args=(None,)).start()
"""
SNAPSHOTS = """
import sys, torch
from procguard import Checkpointer
from tests.cuda.emulator import kernels

kernels.register()
if sys.argv[2] == "set_device":
    torch.cuda.set_device(1)
model = torch.nn.Linear(512, 512, device=1)  # large enough to be copied in the background
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with Checkpointer(sys.argv[1], model, optimizer, snapshot_every=1, checkpoint_every=1) as checkpointer:
    for _ in range(8):
        model(torch.ones(2, 512, device=1)).square().mean().backward()
        optimizer.step()
        checkpointer.end_step()
print([gpu for gpu in range(8) if torch._C._cuda_hasPrimaryContext(gpu)])
"""


def test_the_audit_reports_a_thread_that_keeps_cudas_defaults(audit_directory):
    subprocess.run([sys.executable, "-c", CARELESS_THREAD], check=True)
    findings = take_findings(audit_directory)
    assert "second context on GPU 0" in findings and "graph capture" in findings


@pytest.mark.subset("set_device")
@pytest.mark.parametrize("style", ["set_device", "explicit_devices"])
def test_snapshots_create_no_context_on_another_gpu(style, tmp_path):
    output = subprocess.check_output([sys.executable, "-c", SNAPSHOTS, tmp_path, style], text=True)
    assert output.splitlines()[-1] == "[1]"


def test_a_private_stream_is_never_handed_to_the_script():
    stream = private_stream(1, "snapshots")
    pooled = {torch.cuda.Stream(1, priority).cuda_stream for priority in (0, -1, -2) for _ in range(64)}
    assert stream.device.index == 1 and stream.cuda_stream not in pooled
