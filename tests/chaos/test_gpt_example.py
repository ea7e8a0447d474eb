"""Fault tolerance of the example that trains GPT-2 with HSDP (hybrid sharded data parallel).

Each replica has two ranks. A restarted replica heals, which means that it loads the current state from a
peer. The tests download distilgpt2 or its tokenizer.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from importlib.util import find_spec

import psutil
import pytest

from benchmarks.fleet import lighthouse
from tests.lighthouse.running import REPOSITORY, free_ports

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Transformers"),
]
DEADLINE_S = 600


EXAMPLE = [REPOSITORY / "examples" / "train_gpt_hsdp.py", "--length=16"]


class Launcher:
    """A launcher process (torchrun or ``procguard-run``) whose output goes to a log file."""

    def __init__(self, log, arguments, **variables):
        self._log = log
        with log.open("w") as file:
            self.process = psutil.Popen(
                [sys.executable, "-m", *arguments],
                cwd=log.parent,
                env=os.environ | variables,
                stdout=file,
                stderr=subprocess.STDOUT,
            )

    def find(self, pattern):
        return re.findall(pattern, self._log.read_text())

    def wait_for(self, pattern):
        deadline = time.monotonic() + DEADLINE_S
        while True:
            is_running = self.process.poll() is None
            if found := self.find(pattern):
                return found[0]
            assert is_running and time.monotonic() < deadline, self._log.read_text()[-5000:]
            time.sleep(0.05)

    def kill(self):
        if self.process.poll() is None:
            for process in [self.process, *self.process.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            self.process.wait()


@contextmanager
def job(directory, count, *options):
    """Start ``count`` replicas of the example, each under its own torchrun."""
    with lighthouse("--heartbeat-timeout-ms=20000", "--thread-heartbeat-timeout-ms=20000") as address:
        torchrun = ["torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1"]
        command = [*torchrun, *EXAMPLE, "--steps=14", f"--min-replicas={count}", *options]
        replicas = [
            Launcher(directory / f"{i}.log", command, PROCGUARD_LIGHTHOUSE=address, REPLICA_GROUP_ID=str(i))
            for i in range(count)
        ]
        try:
            yield replicas
        finally:
            for replica in replicas:
                replica.kill()


def test_a_killed_job_resumes_from_its_checkpoint_and_a_replica_heals_after_one_rank_is_killed(tmp_path):
    """Both replicas must finish with identical weights, and the survivor may lose at most one step."""
    with job(tmp_path, 1, "--save-every=4"):
        deadline = time.monotonic() + DEADLINE_S
        while not (tmp_path / "checkpoints" / "step-000000004.dcp").exists():
            assert time.monotonic() < deadline, (tmp_path / "0.log").read_text()[-5000:]
            time.sleep(0.05)
    with job(tmp_path, 2) as (survivor, victim):
        step = int(survivor.wait_for(r"step (\d+): resumed"))
        victim.wait_for(f"step {step + 2}: loss")
        victim.process.children()[-1].kill()
        victim.wait_for(f"step ({step + 2}|{step + 3}): (?:healed|resumed)")
        checksums = {each.wait_for(r"step 14: finished, weights (\w+)") for each in (survivor, victim)}
        assert len(checksums) == 1
        assert len(survivor.find("not committed")) <= 1
        assert [each.process.wait(DEADLINE_S) for each in (survivor, victim)] == [0, 0]
    shutil.rmtree(tmp_path / "checkpoints")


def save_small_model(directory):
    from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

    AutoTokenizer.from_pretrained("distilbert/distilgpt2").save_pretrained(directory)
    GPT2LMHeadModel(GPT2Config(n_embd=16, n_layer=2, n_head=2)).save_pretrained(directory)


def worker_of(launcher, replica, rank):
    for process in launcher.process.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            place = [process.environ().get(key) for key in ("REPLICA_GROUP_ID", "RANK")]
            is_worker = EXAMPLE[1] in process.cmdline() and process.name() != "procguard-warm"
            if is_worker and place == [replica, rank]:
                return process
    raise AssertionError(f"replica {replica} has no rank {rank}")


@pytest.mark.filterwarnings("ignore")  # warnings from Transformers
def test_replicas_heal_and_finish_with_identical_weights_when_each_rank_is_killed_in_turn(tmp_path):
    """The two replicas run under ``procguard-run``, ProcGuard's replacement for torchrun."""
    save_small_model(tmp_path / "model")
    options = ["--replicas=2", "--nproc-per-node=2", "--warm-restart", f"--master-port={free_ports()}"]
    launcher = Launcher(
        tmp_path / "job.log",
        ["procguard.agent", *options, *EXAMPLE, "--model=model", "--steps=40", "--min-replicas=2"],
        PROCGUARD_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS="20000",
        PROCGUARD_LIGHTHOUSE_THREAD_HEARTBEAT_TIMEOUT_MS="20000",
    )
    try:
        step = 0
        for replica, rank in "00", "11", "01", "10":
            launcher.wait_for(rf"\[replica {replica}\] .* step {step + 2}: loss")
            worker_of(launcher, replica, rank).kill()
            later = "|".join(map(str, range(step + 1, 41)))
            step = int(launcher.wait_for(rf"\[replica {replica}\] .* step ({later}): (?:healed|resumed)"))
        assert launcher.process.wait(DEADLINE_S) == 0
        first, second = launcher.find(r"step 40: finished, weights (\w+)")
        assert first == second
        assert len(launcher.find("was killed by SIGKILL")) == 4
        assert len(launcher.find("not committed")) <= 8, "at most one step per replica and kill"
    finally:
        launcher.kill()
