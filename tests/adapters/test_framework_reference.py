"""Fault-tolerant training with Lightning, Transformers and Accelerate, compared with plain PyTorch.

A replica is one data-parallel copy of the model. Here, each replica is a group of two processes.
"""

from __future__ import annotations

import json
import re
from contextlib import closing
from itertools import product

import pytest

from tests.adapters.torch.jobs import ForkedReplicas
from tests.harness.forkserver import ForkServer

for name in ("lightning", "transformers", "accelerate"):
    pytest.importorskip(name)

import torch  # noqa: E402
import transformers  # noqa: E402

from tests.adapters import framework_reference  # noqa: E402
from tests.adapters.torch import reference  # noqa: E402

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # raised by the frameworks

TABLE = (
    ("lightning", "transformers", "accelerate"),
    ("ddp", "fsdp"),
    ("indexed", "fixed", "stream", "fixed stream"),
)
DEFAULT = [
    ("lightning", "fsdp", "fixed stream"),
    ("transformers", "ddp", "fixed"),
    ("accelerate", "fsdp", "stream"),
]


@pytest.fixture(scope="module")
def cluster(patient_lighthouse):
    with closing(ForkServer("tests.adapters.framework_programs")) as forkserver:
        yield forkserver, patient_lighthouse


@pytest.fixture
def jobs(cluster, tmp_path):
    jobs = ForkedReplicas(*cluster, tmp_path), ForkedReplicas(*cluster, tmp_path)
    yield jobs
    for job in jobs:
        job.kill()


def committed_samples(directory):
    """Return, for each committed step, the samples that all ranks trained on."""
    steps = []
    while members := next(directory.glob(f"members-{len(steps)}-*"), None):
        names = sorted(re.search(r"\d+", name)[0] for name in json.loads(members.read_text()))
        files = [directory / f"samples-{len(steps)}-{name}-{rank}" for name in names for rank in range(2)]
        steps.append([sample for file in files for sample in json.loads(file.read_text())])
    return steps


def assert_matches_reference(framework, data, directory, results):
    steps = committed_samples(directory)
    start = 0
    for samples in steps:  # without shuffling, each step's samples follow those of the previous step
        assert len(samples) == 12 if "fixed" in data else len(samples) in (8, 16)
        assert sorted(samples) == sorted((start + i) % reference.SAMPLES for i in range(len(samples)))
        start += len(samples)
    weights, norms = (framework_reference if framework == "transformers" else reference).train(steps)
    for result in results:
        torch.testing.assert_close(torch.tensor(result["weights"]), weights, rtol=0, atol=2e-5)
        expected = {step: norms[int(step)] for step in result["norms"]}
        assert result["norms"] == pytest.approx(expected, rel=1e-4), "clipping could hide a wrong scale"
        assert not result["diverged"]
    if framework == "transformers" and "fixed" in data:
        losses = []
        framework_reference.train(steps, losses.append)
        assert results[0]["losses"] == pytest.approx(losses[: len(results[0]["losses"])], rel=1e-4)
        assert len(results[0]["losses"]) >= len(results[0]["norms"])
    return len(steps)


@pytest.mark.parametrize(
    ("framework", "mode", "data"),
    [pytest.param(*row, marks=() if row in DEFAULT else pytest.mark.release) for row in product(*TABLE)],
)
def test_weights_match_single_process_training_after_a_replica_is_killed_and_after_a_resume(
    jobs, tmp_path, framework, mode, data
):
    """One of two replicas is killed and restarts. Afterward, a new job resumes from the last checkpoint.

    After each phase, the weights and gradient norms must match those of one plain PyTorch process that trains
    on the same samples. ``mode`` selects DDP or FSDP. ``data`` selects a map-style or iterable dataset, with
    or without a fixed global batch size.
    """
    is_model_only = (framework, mode) == ("transformers", "fsdp")
    if is_model_only and not hasattr(transformers.PreTrainedModel, "is_distributed_loading_by_transformers"):
        pytest.skip("this version of Transformers cannot shard a model on CPU")
    job, program, options = jobs[0], f"with_{framework}", {"mode": mode, "data": data}
    victim = job.start(program, 0, 2, role="victim", **options)
    survivor = job.start(program, 1, 2, role="survivor", **options)
    job.wait(victim[-1:])
    assert victim[-1].returncode == -9, job.logs()
    job.kill(victim)
    results = job.results(survivor + job.start(program, 0, 2, role="restarted", **options))

    steps = assert_matches_reference(framework, data, tmp_path, results)
    for step in results[2]["mains"]:
        assert sum(each["mains"][step] for each in results) == 1
    saved = {int(re.search(r"\d+", path.name)[0]) for path in (tmp_path / "saved").glob("[!.]*")}
    assert saved == {*range(1, steps + 1)}
    if not is_model_only:
        resumed = jobs[1].results(jobs[1].start(program, 2, 2, role="resumed", **options))
        assert assert_matches_reference(framework, data, tmp_path, resumed) == steps + 3
