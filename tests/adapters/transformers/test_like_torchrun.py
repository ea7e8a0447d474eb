"""Replicas with ``_matches_torchrun`` end like plain ``Trainer`` ranks that use DDP, through failures."""

from __future__ import annotations

import importlib.util
from collections import Counter
from contextlib import closing

import pytest

from benchmarks import fleet
from tests.adapters.torch.jobs import ForkedReplicas
from tests.harness.forkserver import ForkServer

pytestmark = pytest.mark.integration

if None in map(importlib.util.find_spec, ("transformers", "accelerate")):
    pytest.skip("Transformers is not installed", allow_module_level=True)

MANAGER = {"proactive_recovery": False}


def needs(package):
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason=f"{package} is not installed")


@pytest.fixture(scope="module")
def servers():
    environ = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
    timeouts = "--heartbeat-timeout-ms", "60000", "--thread-heartbeat-timeout-ms", "60000"
    with (
        closing(ForkServer("tests.adapters.transformers.programs", **environ)) as server,
        fleet.lighthouse(*timeouts) as address,
    ):
        yield server, address


@pytest.fixture
def new_job(servers, tmp_path):
    def new(name):
        (tmp_path / name).mkdir(exist_ok=True)
        return ForkedReplicas(*servers, tmp_path / name)

    return new


def through_failures(new_job, program, ranks, **options):
    """Kill and restart a replica, preempt the job in mid-epoch, and resume it. Returns the ranks' results."""
    options["procguard"] = {"replicas": 2, "checkpoint_dir": "checkpoints", "manager": MANAGER}
    with new_job("replicas") as job:
        faults = {"together": 4, "stop": 5}
        survivor = job.start(program, 0, ranks, faults=faults, **options)
        killed = job.start(program, 1, ranks, faults=faults | {"kill": 1}, **options)
        job.wait(killed[:1])
        job.kill(killed)  # as a launcher would
        restarted = job.start(program, 1, ranks, 1, faults=faults, **options)
        (stopped,) = {each["steps"] for each in job.results(survivor + restarted)}
    options["procguard"]["min_replica_size"] = 2
    with new_job("replicas") as job:
        results = job.run(program, 2, ranks, **options)
    assert stopped < results[0]["steps"]
    return results


@pytest.mark.release
@pytest.mark.parametrize(
    ("program", "ranks", "options"),
    [
        ("distillation", 1, {}),
        ("distillation", 2, {"num_train_epochs": 4.2}),
        ("language_model", 1, {}),
        ("classifier", 1, {}),
        ("classifier", 1, {"has_own_loss": True}),
        pytest.param("language_model", 2, {"num_train_epochs": 5}, marks=pytest.mark.release),
        pytest.param(
            "language_model", 1, {"average_tokens_across_devices": False}, marks=pytest.mark.release
        ),
        pytest.param("distillation", 1, {"dataloader_num_workers": 1}, marks=pytest.mark.release),
        pytest.param("embeddings", 1, {}, marks=needs("sentence_transformers")),
    ],
    ids=str,
)
def test_the_weights_match_ddp_through_a_kill_and_a_preemption(new_job, program, ranks, options):
    with new_job("plain") as job:
        expected = job.run(program, 1, 2 * ranks, **options)[0]
    for result in through_failures(new_job, program, ranks, **options):
        assert result["steps"] == expected["steps"]
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5)


@pytest.mark.release
def test_replicas_that_the_script_has_not_declared_do_not_enlarge_the_step(new_job):
    options = {"max_steps": 2, "max_grad_norm": 0, "train_sampling_strategy": "sequential"}
    with new_job("plain") as job:
        expected = job.run("classifier", 1, 2, **options)[0]
    own = {"replicas": 1, "global_batch_size": 12, "min_replica_size": 2, "manager": MANAGER}
    with new_job("replicas") as job:
        results = job.run("classifier", 2, gradient_accumulation_steps=1, procguard=own, **options)
    assert results[0]["weights"] == pytest.approx(expected["weights"], abs=1e-5)


def lines(directory, name):
    return Counter(line for path in directory.glob(f"{name}-*.txt") for line in path.read_text().splitlines())


@pytest.mark.release
@needs("trl")
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.release)])
def test_grpo_scores_and_trains_on_each_prompt_as_often_as_with_ddp(new_job, tmp_path, ranks):
    with new_job("plain") as job:
        job.run("grpo", 1, 2 * ranks)
    with new_job("replicas") as job:
        first, *others = job.run("grpo", 2, ranks, procguard={"min_replica_size": 2, "manager": MANAGER})
    assert all(each == first for each in others)
    for name in ("scored", "trained"):
        assert lines(tmp_path / "replicas", name) == lines(tmp_path / "plain", name) != Counter()


@needs("trl")
@pytest.mark.release
def test_grpo_trains_on_the_same_prompts_in_each_step_through_a_kill_and_a_preemption(new_job, tmp_path):
    with new_job("plain") as job:
        job.run("grpo", 1, 2)
    first, second = through_failures(new_job, "grpo", 1)
    assert first == second
    assert set(lines(tmp_path / "replicas", "trained")) == set(lines(tmp_path / "plain", "trained"))
