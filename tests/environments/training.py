"""The quickstart's and the frameworks' scripts survive a kill and resume from their checkpoints.

``python -m tests.environments`` runs these tests against the installed wheel.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from tests.docs.pages import code_blocks
from tests.docs.test_scripts_survive_a_kill import (
    DRIVER,
    FRAMEWORKS,
    assert_survives,
    launched,
    shortened,
)
from tests.harness.job import Job
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S, until

QUICKSTART = "docs/getting-started/quickstart.md"
(QUICKSTART_SCRIPT,) = code_blocks(QUICKSTART, "python")
SETUP, *FRAMEWORK_SCRIPTS = code_blocks(FRAMEWORKS, "python")
SCRIPTS = {
    "quickstart": QUICKSTART_SCRIPT,
    **{re.search(r"procguard\.adapters\.(\w+)", script)[1]: SETUP + script for script in FRAMEWORK_SCRIPTS},
}


def epochs(launcher):
    """Return the epoch, the replica count and the accuracy of each line that the script printed."""
    lines = re.findall(r"epoch (\d+): accuracy ([\d.]+)%, replicas: (\d+)\n", launcher.output)
    return [(int(epoch), int(replicas), float(accuracy)) for epoch, accuracy, replicas in lines]


def await_epoch(launcher, replicas, after=-1):
    def later_epochs():
        assert launcher.poll() is None, launcher.output
        return [epoch for epoch, count, _ in epochs(launcher) if count == replicas and epoch > after]

    return until(later_epochs, launcher.tail, LONG_DEADLINE_S)[-1]


@contextmanager
def quickstart_job(clone):
    command = next(block for block in code_blocks(QUICKSTART, "bash") if block.startswith("procguard-run"))
    with Job(clone.parent) as job:
        yield job.spawn(*command.split(), cwd=clone, stop_signal=signal.SIGTERM)


def test_the_quickstart_works_literally_in_a_fresh_clone_through_a_kill_and_a_stop(tmp_path):
    clone = shutil.copytree(REPOSITORY, tmp_path / "clone")
    (clone / "train.py").write_text(QUICKSTART_SCRIPT)
    with quickstart_job(clone) as first:
        together = await_epoch(first, replicas=2)
        (kill,) = [block for block in code_blocks(QUICKSTART, "bash") if block.startswith("kill")]
        subprocess.run(["sh", "-c", kill], cwd=clone, check=True)
        alone = await_epoch(first, replicas=1, after=together)
        await_epoch(first, replicas=2, after=alone)
    assert epochs(first)[0][0] == 0
    stopped_in = max(epochs(first))[0]

    # All of the script's epochs would take a minute. The test below runs a shorter one to its end.
    with quickstart_job(clone) as second:
        await_epoch(second, replicas=2, after=stopped_in + 5)
    assert min(epochs(second))[0] in (stopped_in, stopped_in + 1)
    assert max(epochs(second))[2] > max(epochs(first))[2] > epochs(first)[0][2]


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
        launcher.finish()
    assert recorded("began") == saved
    first, second = recorded("left")
    assert first == second and first[0] > saved[0][0] and first[1] != saved[0][1]
