"""The exit code of ``procguard-run --replicas`` if a real process fails after training."""

from __future__ import annotations

import pytest

from tests.harness.ports import reserve_ports

pytestmark = [pytest.mark.slow, pytest.mark.chaos]

SCRIPT = """\
import os, sys, time
from pathlib import Path
import torch
from procguard.adapters.torch import prepare

model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(80, 4), batch_size=4)
manager, model, optimizer, loader = prepare(
    model, torch.optim.SGD(model.parameters(), lr=0.01), loader, global_batch_size=8
)
last = Path("last")
while not (last.exists() and manager.current_step() >= int(last.read_text())):
    optimizer.zero_grad()
    for inputs in loader.micro_batches():
        model(inputs).sum().backward()
    time.sleep(0.05)
    if optimizer.step() and manager.num_participants() == 2 and manager.is_main_process and not last.exists():
        Path("partial").write_text(str(manager.current_step() + 5))
        Path("partial").rename(last)
manager.shutdown()
if not manager.is_main_process:
    sys.exit(OTHER_CODE)
if not Path("tried").exists():
    Path("tried").touch()
    time.sleep(8)  # the other replica exits first
    FIRST_SAVE
Path("model").touch()
"""


@pytest.mark.parametrize(
    ("first_save", "other_code", "expected"),
    [("sys.exit(93)", 0, 93), ("os.kill(os.getpid(), 9)", 0, 0), ("pass", 93, 0)],
    ids=["the main process fails", "the main process restarts", "the other replica fails"],
)
def test_the_job_succeeds_only_with_its_model(run, tmp_path, first_save, other_code, expected):
    script = SCRIPT.replace("FIRST_SAVE", first_save).replace("OTHER_CODE", str(other_code))
    launcher = run(
        script, "--replicas=2", f"--master-port={reserve_ports()}", f"--checkpoint-dir={tmp_path}/run"
    )
    _, errors = launcher.communicate()
    assert (launcher.returncode, (tmp_path / "model").exists()) == (expected, not expected), errors
    assert ("Run the command again" in errors) is bool(expected)
