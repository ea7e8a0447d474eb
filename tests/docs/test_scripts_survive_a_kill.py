"""The example scripts and the training scripts in the docs recover when one replica is killed.

They run with two replicas under ``procguard-run``, ProcGuard's replacement for ``torchrun``.
"""

from __future__ import annotations

import json
import re
import signal
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.docs.pages import code_blocks
from tests.harness.job import PROCGUARD_RUN, Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

DRIVER = Path(__file__).with_name("kill_once.py")
FRAMEWORKS = "docs/guides/frameworks.md"
EXAMPLES = {
    "ddp_proactive/train_ddp_proactive.py": "--how=none --steps=8 --step-time-ms=0 --progress-timeout=120",
    "slurm/train.py": "--steps=8",
    "train_digits.py": "--steps=8",
    "train_gpt_hsdp.py": "--steps=8 --length=8 --model=tiny",
    "train_with_accelerate.py": "--epochs=2",
    "train_with_dataloader.py": "--steps=8 --workers=1",
    "train_with_lightning.py": "--steps=8",
    "train_with_transformers.py": "--epochs=1",
}
# Defines the variables that the shorter scripts in the docs assume.
SETUP = """
import torch
from torch.utils.data import DataLoader, TensorDataset
from procguard.adapters.torch import prepare

features = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
dataset = TensorDataset(features, features.sum(1, keepdim=True))
loader, model, loss_fn = DataLoader(dataset, 16), torch.nn.Linear(4, 1), torch.nn.MSELoss()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
"""
NUMPY_SETUP = """
import itertools
import numpy as np

class Model:
    weights = np.ones((2, 2))
    def load(self, weights): self.weights = weights.copy()
    def gradients(self, batch): return self.weights / 10
    def apply(self, gradients): self.weights = self.weights - gradients

model, batches = Model(), itertools.count()
"""


def documented_scripts():
    """Yield each complete training script in the docs, preceded by the setup code that it assumes."""
    pages = [str(each.relative_to(REPOSITORY)) for each in (REPOSITORY / "docs").rglob("*.md")]
    for page in sorted(pages):
        blocks = code_blocks(page, "python")
        for index, block in enumerate(blocks):
            name = f"{Path(page).stem}-{index}"
            if page == FRAMEWORKS and re.search(r"\.fit\(|\.train\(\)|\.end_training\(\)", block):
                yield pytest.param(blocks[0] + block, id=name, marks=pytest.mark.integration)
            elif re.search(r"^manager.shutdown\(\)", block, re.MULTILINE) and "..." not in block:
                setup = (
                    NUMPY_SETUP if "RingProcessGroup" in block else "" if "import torch" in block else SETUP
                )
                yield pytest.param(setup + block, id=name)


def shortened(script):
    """Limit a script to two epochs or eight steps."""
    script = re.sub(r"(\.epochs\(|_epochs=)\d+", r"\g<1>2", script)
    script = re.sub(r"(current_step\(\) < |\.steps\()\d+", r"\g<1>8", script)
    return re.sub(r"(?m)^(STEPS, .*) = .*$", r"\1 = 8, 2, 4", script)


@contextmanager
def launched(directory, *command, ranks=1):
    variables = {
        "XDG_STATE_HOME": str(directory),
        # Wait for both replicas, because a short job could otherwise finish before the restart.
        "PROCGUARD_LIGHTHOUSE_MIN_REPLICAS": "2",
        # Use long heartbeat timeouts, because other tests compete for the CPU.
        "PROCGUARD_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS": "20000",
        "PROCGUARD_LIGHTHOUSE_THREAD_HEARTBEAT_TIMEOUT_MS": "20000",
    }
    options = ["--replicas=2", f"--nproc-per-node={ranks}", f"--master-port={reserve_ports()}"]
    with Job(directory, **variables) as job:
        yield job.spawn(*PROCGUARD_RUN, *options, *command, stop_signal=signal.SIGTERM)


def assert_survives(directory, *command, ranks=1, options=()):
    """Kill one replica once, and check that both finish at the same step with the same weights."""
    with launched(directory, *options, DRIVER, *command, ranks=ranks) as launcher:
        launcher.finish()
    assert (directory / "killed").exists()
    for rank in range(ranks):
        survivor, restarted = (json.loads((directory / f"left-{each}-{rank}").read_text()) for each in (0, 1))
        assert survivor == restarted and survivor[0] >= 8 and survivor[1] > 0


def save_tiny_gpt(directory):
    tokenizers, transformers = pytest.importorskip("tokenizers"), pytest.importorskip("transformers")
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {character: index for index, character in enumerate(alphabet)}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(directory)
    config = transformers.GPT2Config(vocab_size=257, n_embd=8, n_layer=1, n_head=1)
    transformers.GPT2LMHeadModel(config).save_pretrained(directory)


@pytest.mark.core
def test_every_script_in_the_examples_directory_has_a_test_case():
    found = {str(each.relative_to(REPOSITORY / "examples")) for each in REPOSITORY.glob("examples/**/*.py")}
    tested_separately = {
        "guarded_worker.py",
        "finetune_with_trl.py",
        "finetune.py",
        "train_with_checkpointer.py",
        "compare_with_torchrun.py",
    }
    assert found == {*EXAMPLES, *tested_separately}


@pytest.mark.release
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.integration] * bool(re.search("gpt|accel|lightn|transf", name)))
        for name in EXAMPLES
    ],
)
def test_example_script_finishes_with_equal_weights_on_both_replicas_after_one_is_killed(tmp_path, name):
    pytest.importorskip("torch")
    if is_sharded := "hsdp" in name:
        save_tiny_gpt(tmp_path / "tiny")
    assert_survives(tmp_path, REPOSITORY / "examples" / name, *EXAMPLES[name].split(), ranks=1 + is_sharded)


@pytest.mark.subset("quickstart-0")
@pytest.mark.parametrize("script", list(documented_scripts()))
def test_script_from_the_docs_finishes_with_equal_weights_on_both_replicas_after_one_is_killed(
    tmp_path, script
):
    pytest.importorskip("torch")
    (tmp_path / "train.py").write_text(shortened(script))
    assert_survives(tmp_path, "train.py")


def test_the_guarded_worker_example_is_restarted_after_it_is_killed(tmp_path):
    """The script is ``examples/guarded_worker.py``, a worker that processes tasks and sends heartbeats."""

    def start_count():
        return launcher.output.count("working on")

    with launched(tmp_path, REPOSITORY / "examples" / "guarded_worker.py") as launcher:
        until(lambda: start_count() == 2, "both workers run")
        children = psutil.Process(launcher.pid).children(recursive=True)
        next(each for each in children if each.cmdline()[1:2] == ["-u"]).kill()
        until(lambda: start_count() == 3, "the worker runs again")
