"""Fault tolerance of the example that trains GPT-2 with HSDP (hybrid sharded data parallel).

Each replica has two ranks. A restarted replica heals, which means that it loads the current state from a
peer. The tests download distilgpt2 or its tokenizer.
"""

from __future__ import annotations

import re
import shutil
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec

import psutil
import pytest

from benchmarks.fleet import lighthouse
from tests.harness.job import TORCHRUN
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.lighthouse.running import PATIENT

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Transformers"),
]
EXAMPLE = REPOSITORY / "examples" / "train_gpt_hsdp.py"
SLOW_DEADLINE_S = 600
"""The model has 82 million parameters, and may have to be downloaded."""


@contextmanager
def replicas(job, count, *options):
    """Start ``count`` replicas of the example, each under its own torchrun."""
    with lighthouse(*PATIENT) as address:
        torchrun = *TORCHRUN, "--standalone", "--nproc-per-node=2", "--max-restarts=1"
        arguments = "--length=16", "--steps=14", f"--min-replicas={count}", *options
        start = partial(
            job.launch, EXAMPLE, arguments=arguments, launcher=torchrun, PROCGUARD_LIGHTHOUSE=address
        )
        started = [start(REPLICA_GROUP_ID=replica) for replica in range(count)]
        try:
            yield started
        finally:
            for replica in started:
                if replica.poll() is None:
                    replica.lose()


def test_a_killed_job_resumes_from_its_checkpoint_and_a_replica_heals_after_one_rank_is_killed(job, tmp_path):
    """Both replicas must finish with identical weights, and the survivor may lose at most one step."""
    with replicas(job, 1, "--save-every=4"):
        job.until((tmp_path / "checkpoints" / "step-000000004.dcp").exists, "a checkpoint", SLOW_DEADLINE_S)
    with replicas(job, 2) as (survivor, victim):
        step = int(survivor.expect(r"step (\d+): resumed")[1])
        victim.expect(f"step {step + 2}: loss")
        psutil.Process(victim.pid).children()[-1].kill()
        victim.expect(f"step ({step + 2}|{step + 3}): (?:healed|resumed)")
        assert [each.wait(SLOW_DEADLINE_S) for each in (survivor, victim)] == [0, 0]
        assert len({each.expect(r"step 14: finished, weights (\w+)")[1] for each in (survivor, victim)}) == 1
        assert survivor.output.count("not committed") <= 1
    shutil.rmtree(tmp_path / "checkpoints")


def save_small_model(directory):
    from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

    AutoTokenizer.from_pretrained("distilbert/distilgpt2").save_pretrained(directory)
    GPT2LMHeadModel(GPT2Config(n_embd=16, n_layer=2, n_head=2)).save_pretrained(directory)


def worker_of(launcher, replica, rank):
    for process in launcher.family()[1:]:
        with suppress(psutil.NoSuchProcess):
            place = [process.environ().get(key) for key in ("REPLICA_GROUP_ID", "RANK")]
            is_worker = "--length=16" in process.cmdline() and process.name() != "procguard-warm"
            if is_worker and place == [replica, rank]:
                return process
    raise AssertionError(f"replica {replica} has no rank {rank}")


@pytest.mark.filterwarnings("ignore")  # warnings from Transformers
def test_replicas_heal_and_finish_with_identical_weights_when_each_rank_is_killed_in_turn(job, tmp_path):
    """The two replicas run under ``procguard-run``, ProcGuard's replacement for torchrun."""
    save_small_model(tmp_path / "model")
    options = ["--replicas=2", "--nproc-per-node=2", "--warm-restart", f"--master-port={reserve_ports()}"]
    launcher = job.launch(
        EXAMPLE,
        *options,
        arguments=("--length=16", "--model=model", "--steps=40", "--min-replicas=2"),
        PROCGUARD_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS="20000",
        PROCGUARD_LIGHTHOUSE_THREAD_HEARTBEAT_TIMEOUT_MS="20000",
    )
    step = 0
    for replica, rank in "00", "11", "01", "10":
        launcher.expect(rf"\[replica {replica}\] .* step {step + 2}: loss")
        worker_of(launcher, replica, rank).kill()
        later = "|".join(map(str, range(step + 1, 41)))
        step = int(launcher.expect(rf"\[replica {replica}\] .* step ({later}): (?:healed|resumed)")[1])
    output = launcher.finish()
    first, second = re.findall(r"step 40: finished, weights (\w+)", output)
    assert first == second
    assert output.count("was killed by SIGKILL") == 4
    assert output.count("not committed") <= 8, "at most one step per replica and kill"
