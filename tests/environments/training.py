"""The README's and the frameworks' scripts survive a kill and resume from their checkpoints.

``python -m tests.environments`` runs these tests against the installed wheel.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
from contextlib import contextmanager

import pytest

from tests.docs.pages import code_blocks
from tests.docs.test_scripts_survive_a_kill import (
    DEADLINE_S,
    DRIVER,
    FRAMEWORKS,
    assert_survives,
    launched,
    shortened,
)
from tests.lighthouse.running import REPOSITORY

(README_SCRIPT,) = code_blocks("README.md", "python")
SETUP, *FRAMEWORK_SCRIPTS = code_blocks(FRAMEWORKS, "python")
SCRIPTS = {
    "readme": README_SCRIPT,
    **{re.search(r"procguard\.adapters\.(\w+)", script)[1]: SETUP + script for script in FRAMEWORK_SCRIPTS},
}


class ReadmeJob:
    def __init__(self, launcher, log):
        self.launcher, self.log = launcher, log

    def epochs(self):
        """Return the epoch, the replica count and the accuracy of each line that the script printed."""
        lines = re.findall(r"epoch (\d+): accuracy ([\d.]+)%, replicas: (\d+)\n", self.log.read_text())
        return [(int(epoch), int(replicas), float(accuracy)) for epoch, accuracy, replicas in lines]

    def await_epoch(self, replicas, after=-1):
        deadline = time.monotonic() + DEADLINE_S
        while not (found := [each for each, count, _ in self.epochs() if count == replicas and each > after]):
            assert self.launcher.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.05)
        return found[-1]


@contextmanager
def readme_job(clone, log):
    command = next(block for block in code_blocks("README.md", "bash") if block.startswith("procguard-run"))
    with log.open("w") as output:
        launcher = subprocess.Popen(command.split(), cwd=clone, stdout=output, stderr=output)
    try:
        yield ReadmeJob(launcher, log)
    finally:
        launcher.terminate()
        launcher.wait(DEADLINE_S)


def test_the_readme_works_literally_in_a_fresh_clone_through_a_kill_and_a_stop(tmp_path):
    clone = shutil.copytree(REPOSITORY, tmp_path / "clone")
    (clone / "train.py").write_text(README_SCRIPT)
    with readme_job(clone, tmp_path / "first.log") as first:
        together = first.await_epoch(replicas=2)
        (kill,) = [block for block in code_blocks("README.md", "bash") if block.startswith("kill")]
        subprocess.run(["sh", "-c", kill], cwd=clone, check=True)
        alone = first.await_epoch(replicas=1, after=together)
        first.await_epoch(replicas=2, after=alone)
    assert first.epochs()[0][0] == 0
    stopped_in = max(first.epochs())[0]

    # All of the script's epochs would take a minute. The test below runs a shorter one to its end.
    with readme_job(clone, tmp_path / "second.log") as second:
        second.await_epoch(replicas=2, after=stopped_in + 5)
    assert min(second.epochs())[0] in (stopped_in, stopped_in + 1)
    assert max(second.epochs())[2] > max(first.epochs())[2] > first.epochs()[0][2]


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_survives_a_kill_and_a_second_run_continues_with_its_weights(tmp_path, name):
    def recorded(event):
        return [json.loads((tmp_path / f"{event}-{replica}-0").read_text()) for replica in (0, 1)]

    script = shortened(SCRIPTS[name])
    (tmp_path / "train.py").write_text(script)
    assert_survives(tmp_path, "train.py")
    saved = recorded("left")

    (tmp_path / "train.py").write_text(re.sub(r"(\.epochs\(|_epochs=)2", r"\g<1>3", script))
    with launched(tmp_path, DRIVER, "train.py") as launcher:
        assert launcher.wait(DEADLINE_S) == 0, (tmp_path / "log").read_text()
    assert recorded("began") == saved
    first, second = recorded("left")
    assert first == second and first[0] > saved[0][0] and first[1] != saved[0][1]
