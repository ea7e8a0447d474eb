"""The exit code of ``procguard-run --replicas`` if a real process fails after training."""

from __future__ import annotations

import pytest

from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.release]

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
    Path("tried").write_text(str(model.module.weight.tolist()))
    time.sleep(8)  # the other replica exits first
    FIRST_SAVE
Path("model").write_text(str(model.module.weight.tolist()))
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
    assert ("1 failure" in errors) or "kill" not in first_save, errors


def test_a_spare_saves_the_model_if_the_main_processs_node_is_lost(run, tmp_path):
    first_save = 'Path("saving." + os.environ["NODE"]).touch(); time.sleep(600)'
    script = SCRIPT.replace("FIRST_SAVE", first_save).replace("OTHER_CODE", "0")
    options = "--replicas=2", "--nnodes=2", f"--checkpoint-dir={tmp_path}/run", "--local-addr=127.0.0.1"
    nodes = {name: run(script, *options, f"--master-port={reserve_ports()}", NODE=name) for name in "abc"}
    until(lambda: any(tmp_path.glob("saving.*")), "the main process to save", 300)
    nodes.pop(next(tmp_path.glob("saving.*")).suffix[1:]).lose()
    assert [node.wait(timeout=300) for node in nodes.values()] == [0, 0]
    assert (tmp_path / "model").read_text() == (tmp_path / "tried").read_text()
