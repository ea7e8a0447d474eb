"""Before a restart, only the script's own handler for SIGTERM is worth a wait."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

pytestmark = pytest.mark.slow

SCRIPT = """
import ctypes, os, signal, sys, time, torch, torch.distributed as dist
from pathlib import Path
from procguard import Checkpointer

dist.init_process_group("gloo")
rank = dist.get_rank()
habits = sys.argv[1].split()[rank].split(",")
is_first = not Path("killed").exists()

def hold_gil():
    # A launch can hold the GIL while it waits for a collective. This mutex stands in for that.
    mutex, libc = ctypes.create_string_buffer(64), ctypes.PyDLL(None)
    libc.pthread_mutex_lock(mutex)
    libc.creat(f"ready-{rank}".encode(), 0o600)
    libc.pthread_mutex_lock(mutex)

def handle(number, frame):
    time.sleep(1.5)  # longer than a handler may take to begin
    with open(f"handled-{rank}", "a") as file:
        print(number, file=file)
    if "early-handler" in habits:
        raise OSError("the handler has failed")

class Stuck(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        hold_gil()

if "early-handler" in habits:
    signal.signal(signal.SIGTERM, handle)
model = torch.nn.Linear(2, 2)
loader = torch.utils.data.DataLoader(range(10))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with Checkpointer(None, model, optimizer, loader=loader) as checkpointer:
    if "late-handler" in habits:
        signal.signal(signal.SIGTERM, handle)
    for epoch in checkpointer.epochs(1):
        for batch in loader:
            optimizer.step()
            if not (is_first and batch.item() == 5):
                continue
            if "killed" in habits:
                while not (Path("ready-0").exists() and Path("ready-1").exists()):
                    time.sleep(0.01)
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            elif "gil" in habits:
                hold_gil()
            elif "stuck-loader" in habits:
                stuck = torch.utils.data.DataLoader(Stuck(), num_workers=1, multiprocessing_context="fork")
                next(iter(stuck))
            Path(f"ready-{rank}").touch()
            time.sleep(3600)
dist.destroy_process_group()
"""


def run(job, survivors):
    """The restart's timeout exceeds the test's own deadline, so a restart that waits for it fails."""
    options = (
        "--nproc-per-node=3",
        "--checkpoint-dir=run",
        "--shutdown-timeout=1",
        "--workers-stop-timeout=3000",
    )
    output = job.launch(SCRIPT, *options, arguments=[f"{survivors} killed"]).finish()
    assert "rank 2" in output
    assert "1 failure" in output
    return output


def test_survivors_that_cannot_run_python_do_not_delay_the_restart(job):
    run(job, survivors="gil stuck-loader")


@pytest.mark.release
def test_survivors_that_cannot_run_python_do_not_delay_the_restart_for_a_handler(job):
    run(job, survivors="early-handler,gil late-handler,stuck-loader")
    assert job.lines("handled-1") == ["15"]


def test_the_scripts_own_handler_runs_once_and_to_its_end_as_under_torchrun(job):
    assert "OSError: the handler has failed" in run(job, survivors="early-handler late-handler")
    assert job.lines("handled-0") == job.lines("handled-1") == ["15"]
