"""The recommended command, with default settings and three ranks, ends with torchrun's result after a fault.

Each script combines loader workers, augmentation, dropout, accumulation, a loss scale, an epoch hook and an
evaluation. Every commit runs all of these, so do not mark them ``release``.
"""

from __future__ import annotations

import json
import re
from functools import cache
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.one_world.scenarios.common import EARLIEST_RESUME, EPOCHS, RANKS, STEPS_PER_EPOCH
from tests.harness.job import TORCHRUN, Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S, lines

ONE_NODE = "--standalone", f"--nproc-per-node={RANKS}"


def script_of(front_end):
    if front_end != "checkpointer":
        pytest.importorskip(front_end)
    return Path(__file__).with_name(f"{front_end}_script.py")


def options_of(front_end):
    return ["--checkpoint-dir=run", *([] if front_end == "checkpointer" else ["--auto-prepare"])]


def results_in(directory):
    return [json.loads((directory / f"result-{rank}.json").read_text()) for rank in range(RANKS)]


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory):
    @cache
    def results(front_end):
        with Job(tmp_path_factory.mktemp("torchrun"), PYTHONPATH=REPOSITORY) as job:
            job.launch(script_of(front_end), *ONE_NODE, "--local-addr=127.0.0.1", launcher=TORCHRUN).finish()
            return results_in(job.directory)

    return results


def resumed_step(job):
    """Return the step of the only resume, and check that it came from memory and repeated no other step."""
    output = "".join(each.output for each in job.processes)
    (source,) = re.findall(r"Resuming from (.*)", output)
    found = re.fullmatch(r"the snapshot of step (\d+) in memory", source)
    step = int(found[1]) if found else 0
    assert EARLIEST_RESUME <= step < 2 * STEPS_PER_EPOCH, job.logs()
    trained = list(map(int, lines(job.directory / "steps-after-the-fault")))
    assert trained == list(range(step, EPOCHS * STEPS_PER_EPOCH))
    assert "cannot be restored" not in output and "another order" not in output, job.logs()
    assert "matches the first attempt" in output and "differs" not in output, job.logs()
    assert "The job is protected" in output and "unprotected" not in output, job.logs()
    return step


@pytest.mark.parametrize(
    "front_end",
    [
        "checkpointer",
        pytest.param("lightning", marks=pytest.mark.integration),
        pytest.param("transformers", marks=pytest.mark.integration),
    ],
)
def test_a_killed_rank_resumes_from_the_newest_snapshot(front_end, job, under_torchrun):
    job.launch(script_of(front_end), *ONE_NODE, *options_of(front_end), FAULT="kill").finish()
    _, newest = json.loads((job.directory / "fault.json").read_text())
    assert resumed_step(job) == newest
    assert results_in(job.directory) == under_torchrun(front_end)


@pytest.mark.parametrize(
    "front_end",
    [
        pytest.param("checkpointer", marks=pytest.mark.slow),
        pytest.param("lightning", marks=pytest.mark.integration),
    ],
)
def test_a_new_node_resumes_from_the_mirror_of_a_lost_one(front_end, job, under_torchrun):
    options = f"--nnodes={RANKS}", "--local-addr=127.0.0.1", f"--rdzv-conf=lighthouse_port={reserve_ports()}"

    def start_node(rank):
        own = *options, *options_of(front_end), f"--node-rank={rank}"
        return job.launch(script_of(front_end), *own, FAULT="node")

    *survivors, lost = map(start_node, range(RANKS))
    fault = job.directory / "fault.json"
    job.until(
        lambda: (fault.exists() and fault.read_text()) or lost.poll() is not None, within_s=LONG_DEADLINE_S
    )
    mirrored, newest = json.loads(fault.read_text())
    lost.lose()
    assert job.wait([*survivors, start_node(RANKS - 1)]) == [0] * RANKS, job.logs()
    assert mirrored <= resumed_step(job) <= newest
    assert results_in(job.directory) == under_torchrun(front_end)
