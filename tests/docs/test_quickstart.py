"""Runs the quickstart, the README's Manager loop and the loops of the training guide."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.docs.pages import code_blocks
from tests.harness.job import Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, LONG_DEADLINE_S, until
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")

QUICKSTART = "docs/getting-started/quickstart.md"


@pytest.fixture
def terminal(tmp_path):
    """Return a function that starts a documented command on a free port."""
    port = str(reserve_ports())
    environ = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(REPOSITORY),
        "XDG_STATE_HOME": str(tmp_path),
    }
    with Job(tmp_path, **environ) as job:
        yield lambda command: job.spawn("env", *command.replace("29510", port).split())


@pytest.fixture
def lighthouse(monkeypatch):
    with Lighthouse("--port=0").listening() as running:
        monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", f"127.0.0.1:{running.port}")
        yield


def epochs(launcher, replica, replicas, after=-1):
    """Return the accuracy in each epoch after ``after`` that ended with ``replicas`` participants."""
    line = rf"\[replica {replica}\] epoch (\d+): accuracy ([\d.]+)%, replicas: {replicas}"
    printed = re.findall(line, launcher.output)
    return {int(epoch): float(accuracy) for epoch, accuracy in printed if int(epoch) > after}


def test_quickstart_job_continues_after_a_replica_is_killed_and_the_replica_then_rejoins(terminal, tmp_path):
    (script,) = code_blocks(QUICKSTART, "python")
    (tmp_path / "train.py").write_text(script)
    launch, kill, inspect = code_blocks(QUICKSTART, "bash")
    status, failures = inspect.splitlines()

    launcher = terminal(f"PET_MASTER_PORT=29510 {launch}")
    together = max(until(lambda: epochs(launcher, 1, 2), "both replicas train", LONG_DEADLINE_S))
    processes = psutil.Process(launcher.pid).children(recursive=True)
    workers = [each for each in processes if each.cmdline()[1:] == ["-u", "train.py"]]
    (victim,) = [each for each in workers if each.environ()["REPLICA_GROUP_ID"] == "1"]
    assert str(victim.pid) in terminal(status).finish()

    subprocess.run(["sh", "-c", kill], cwd=tmp_path, check=True)
    alone = max(until(lambda: epochs(launcher, 0, 1, after=together), "the survivor continues"))
    assert "SIGKILL" in terminal(failures).finish()

    healed = min(
        until(lambda: epochs(launcher, 1, 2, after=alone), "the restarted replica trains", LONG_DEADLINE_S)
    )
    until(lambda: healed in epochs(launcher, 0, 2), "the survivor ends the same epoch")
    assert epochs(launcher, 1, 2)[healed] == epochs(launcher, 0, 2)[healed] > epochs(launcher, 1, 2)[together]
    assert [each for each in workers if not each.is_running()] == [victim]
    launcher.terminate()
    launcher.wait(DEADLINE_S)


def test_the_accuracy_of_the_quickstart_script_rises_gradually(lighthouse, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (script,) = code_blocks(QUICKSTART, "python")
    script, count = re.subn(r"loader\.epochs\(\d+\)", "loader.epochs(4)", script)
    assert count == 1
    exec(script, {})
    first, second, third, last = map(float, re.findall(r"accuracy ([\d.]+)%", capsys.readouterr().out))
    assert first < second < third < last and 2 * first < last < 50


def test_the_manager_loop_of_the_readme_converges_although_a_replica_is_killed(terminal, tmp_path):
    (script,) = code_blocks("README.md", "python")
    (tmp_path / "loop.py").write_text(script.replace("< 20_000", "< 200"))
    (commands,) = [each for each in code_blocks("README.md", "bash") if "procguard-lighthouse" in each]
    server, replica = (line.partition("#")[0] for line in commands.splitlines())

    # Without a minimum, one replica could finish this short job before its peer has started.
    terminal(f"{server} --min-replicas 2")
    survivor = terminal(replica)
    driver = Path(__file__).with_name("kill_once.py")
    victim = terminal("REPLICA_GROUP_ID=1 RANK=0 " + replica.replace("loop.py", f"{driver} loop.py"))
    assert victim.wait(LONG_DEADLINE_S) == -signal.SIGKILL, victim.output
    replacement = terminal(replica)

    results = []
    for process in (survivor, replacement):
        process.finish()  # in its combined output, a log line can interrupt the result
        results.append(re.findall(r"(?m)^\[([\d. ]+)\]$", process.stdout.text)[-1])
    assert results[0] == results[1]
    assert list(map(float, results[0].split())) == pytest.approx([3] * 4, abs=1)


@pytest.mark.parametrize(
    ("keyword", "step_count"), [("loader.epoch", 80), ("batches_per_step", 100), ("global_batch_size", 100)]
)
def test_each_training_guide_loop_runs_the_expected_steps_and_reaches_the_expected_weights(
    lighthouse, keyword, step_count, tmp_path, monkeypatch
):
    """The model learns to predict the sum of its inputs, so every weight must be close to 1.

    ``keyword`` selects the guide's code block that contains it.
    """
    from procguard.adapters.torch import prepare

    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    features, model = torch.randn(256, 4), torch.nn.Linear(4, 1)
    dataset = torch.utils.data.TensorDataset(features, features.sum(1, keepdim=True))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    names = {
        "prepare": prepare,
        "model": model,
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999),
        "loader": torch.utils.data.DataLoader(dataset, 32),
        "DataLoader": torch.utils.data.DataLoader,
        "dataset": dataset,
        "loss_fn": torch.nn.MSELoss(),
    }
    (block,) = [each for each in code_blocks("docs/guides/training.md", "python") if keyword in each]
    exec(block.replace("steps(1000)", "steps(100)").replace("=512", "=32"), names)
    assert names["manager"].current_step() == step_count
    torch.testing.assert_close(model.weight, torch.ones(1, 4), atol=0.01, rtol=0)
