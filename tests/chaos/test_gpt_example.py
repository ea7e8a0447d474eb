"""The HSDP example with distilgpt2 under torchrun, two replicas of two ranks. Downloads the model."""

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
from tests.lighthouse.running import REPOSITORY

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Transformers"),
]
DEADLINE_S = 600


class Replica:
    def __init__(self, directory, address, index, options):
        self._log = directory / f"{index}.log"
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1"]
        script = [REPOSITORY / "examples" / "train_gpt_hsdp.py", "--steps=10", "--length=16", *options]
        environ = os.environ | {"PROCGUARD_LIGHTHOUSE": address, "REPLICA_GROUP_ID": str(index)}
        with self._log.open("w") as log:
            self.process = psutil.Popen(
                [sys.executable, *torchrun, *script],
                cwd=directory,
                env=environ,
                stdout=log,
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
    with lighthouse("--heartbeat-timeout-ms=20000", "--thread-heartbeat-timeout-ms=20000") as address:
        replicas = [
            Replica(directory, address, i, [f"--min-replicas={count}", *options]) for i in range(count)
        ]
        try:
            yield replicas
        finally:
            for replica in replicas:
                replica.kill()


def test_resume_after_a_total_loss_and_heal_after_a_killed_rank(tmp_path):
    with job(tmp_path, 1, "--save-every=4") as (only,):
        only.wait_for("step 4: saved")
    with job(tmp_path, 2) as (survivor, victim):
        survivor.wait_for("step 4: resumed")
        victim.wait_for("step 6: loss")
        victim.process.children()[-1].kill()
        victim.wait_for("step [67]: healed")
        checksums = {each.wait_for(r"step 10: finished, weights (\w+)") for each in (survivor, victim)}
        assert len(checksums) == 1
        assert len(survivor.find("not committed")) <= 1
        assert [each.process.wait(DEADLINE_S) for each in (survivor, victim)] == [0, 0]
    shutil.rmtree(tmp_path / "checkpoints")
