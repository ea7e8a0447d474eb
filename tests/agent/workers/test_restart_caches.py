"""Warm and cold restarts reuse what ``torch.compile`` and ``datasets`` have cached on disk."""

from __future__ import annotations

import json
import shutil
import sys

import pytest

from tests.agent.workers.test_warm_default import LAUNCHER

pytestmark = [pytest.mark.release, pytest.mark.alone]

SCRIPT = """
import glob, json, os, sys, time
is_warm, attempt = "datasets" in sys.modules, int(os.environ["TORCHELASTIC_RESTART_COUNT"])
import datasets, torch
from torch._dynamo.utils import counters
from transformers import Trainer, TrainerCallback, TrainingArguments

def encode(row):
    with open("mapped", "a") as file:
        print(os.environ["TORCHELASTIC_RESTART_COUNT"], file=file)
    return {"x": [float(row["n"])] * 4}

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Crash(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step != 3 * (attempt + 1):
            return
        cache = [counters["inductor"][f"fxgraph_cache_{name}"] > 0 for name in ("hit", "miss")]
        with open("attempts", "a") as file:
            print(json.dumps([is_warm, *cache]), file=file)
        while "standby ready" not in open(glob.glob("logs/*/events.jsonl")[0]).read():
            time.sleep(0.1)
        if attempt == 1:
            open("datasets", "w").close()  # looks like a new package, so the next start is cold
        if attempt < 2:
            raise RuntimeError("injected")

torch.manual_seed(0)
rows = datasets.Dataset.from_json("rows.json").map(encode)
arguments = TrainingArguments(
    "output", max_steps=10, use_cpu=True, save_strategy="no", report_to=[], torch_compile=True
)
Trainer(Model(4, 4), arguments, train_dataset=rows, callbacks=[Crash()]).train()
"""


def test_a_restart_neither_compiles_nor_maps_again(job):
    pytest.importorskip("transformers")
    pytest.importorskip("datasets")
    if not shutil.which("g++"):
        pytest.skip("Inductor needs a C++ compiler")
    job.write("rows.json", "\n".join(json.dumps({"n": n}) for n in range(128)))
    caches = {name: str(job.directory / name) for name in ("HF_HOME", "TORCHINDUCTOR_CACHE_DIR")}
    options = "--checkpoint-dir=run1", "--auto-prepare", "--log-dir=logs"
    launcher = job.launch(
        SCRIPT, *options, launcher=(sys.executable, "-c", LAUNCHER), HF_HUB_OFFLINE="1", **caches
    )
    assert launcher.wait(900) == 0, job.logs()
    assert set(job.lines("mapped")) == {"0"}
    is_warm, has_hits, has_misses = zip(*map(json.loads, job.lines("attempts")), strict=True)
    assert is_warm == (False, True, False), job.logs()
    assert (has_hits, has_misses) == ((False, True, True), (True, False, False))
