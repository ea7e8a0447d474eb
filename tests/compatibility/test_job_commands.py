"""The commands and launchers of one release find a job of another through its directory and its job key.

The release generates the key at test time, so that the repository contains no secrets.
"""

from __future__ import annotations

import json
import sys

import pytest

from tests.compatibility.release import NEWEST, RC1, WITH_JOB_KEY
from tests.compatibility.tiers import cases
from tests.harness.ports import reserve_ports

pytestmark = pytest.mark.slow

PAIRS = [pair for old in (NEWEST, RC1, WITH_JOB_KEY) for pair in (("current", old), (old, "current"))]
KEY_FILE = "run/.procguard-lease/job.key"
WORKER = """
import os, time
with open("started", "a") as file:
    print(os.environ["RANK"], file=file)
while not os.path.exists("finish"):
    time.sleep(0.05)
"""


@pytest.fixture
def launch(job, source):
    """Return a function that starts one of the two nodes of a job without replicas."""
    options = "--nnodes=2", "--checkpoint-dir=run", "--local-addr=127.0.0.1"
    options += (f"--rdzv-conf=lighthouse_port={reserve_ports()}",)
    return lambda release: job.launch(WORKER, *options, PYTHONPATH=source(release))


@pytest.mark.parametrize(("job_release", "other_release"), cases(PAIRS, in_ci=[(NEWEST, "current")]))
def test_status_and_drain_reach_a_job_of_another_release_which_then_relaunches_it(
    job_release, other_release, launch, job, source
):
    def procguard(*words):
        command = sys.executable, "-m", "procguard.main", *words, "--checkpoint-dir=run"
        return job.spawn(*command, PYTHONPATH=source(other_release)).finish()

    nodes = [launch(job_release) for _ in range(2)]
    job.until(lambda: len(job.lines("started")) == 2 and (job.directory / KEY_FILE).exists())
    (status,) = json.loads(procguard("status", "--json"))["jobs"]
    pids = {rank["process"]["pid"] for member in status["members"] for rank in member["ranks"]}
    assert pids == {node.pid for node in nodes}
    assert "2 of 2 nodes" in procguard("status")

    procguard("drain", "--whole-job", "--reason=an upgrade")
    assert job.wait(nodes) == [143, 143], job.logs()
    for node in nodes:
        node.expect("an upgrade")

    assert (job.directory / KEY_FILE).exists()
    job.write("finish")
    assert job.wait([launch(other_release) for _ in range(2)]) == [0, 0], job.logs()
    assert sorted(job.lines("started")) == ["0", "0", "1", "1"]


@pytest.mark.parametrize(("job_release", "other_release"), cases(PAIRS, in_ci=[("current", NEWEST)]))
def test_a_node_joins_with_the_key_that_another_release_has_stored(job_release, other_release, launch, job):
    host = launch(job_release)
    job.until((job.directory / KEY_FILE).exists)
    key, joining = (job.directory / KEY_FILE).read_bytes(), launch(other_release)
    job.until(lambda: len(job.lines("started")) == 2)
    assert (job.directory / KEY_FILE).read_bytes() == key
    job.write("finish")
    assert job.wait([host, joining]) == [0, 0], job.logs()
