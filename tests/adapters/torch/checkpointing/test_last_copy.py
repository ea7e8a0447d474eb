"""Replicas that were started by hand save an intact state before they exit, and leave no diverged one."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from benchmarks.fleet import lighthouse
from tests.adapters.torch.checkpointing.test_ranks import forkserver, runs  # noqa: F401
from tests.lighthouse.running import PATIENT

# ruff: noqa: F811
pytestmark = pytest.mark.slow


def start(runs, address, words_by_replica, environ=None, **options):
    job = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": len(words_by_replica)} | (environ or {})
    return [
        runs.start(*words, environ=job | {"REPLICA_GROUP_ID": replica}, **options)
        for replica, words in enumerate(words_by_replica)
    ]


def lose_the_peer(runs, address, *words, **options):
    """Kill the writer of the checkpoints after step 5, and return the ranks of the other replica."""
    replicas = [[*words, "--faults=5:*:SIGKILL"], words]
    lost, survivor = start(runs, address, replicas, {"PROCGUARD_QUORUM_TIMEOUT_SEC": 8}, **options)
    runs.wait(lost)
    return survivor


def last_step_of_survivor(runs):
    return max(event["step"] for event in runs.events("step") if event["replica"] == "1")


@pytest.mark.subset("one rank")
@pytest.mark.parametrize(
    ("words", "options"),
    [([], {"ranks": 1}), ([], {}), (["--fsdp"], {}), ([], {"use_async_quorum": True})],
    ids=["one rank", "ddp", "fsdp", "async"],
)
def test_a_replica_that_loses_its_peer_and_the_lighthouse_saves_its_last_commit(runs, words, options):
    with lighthouse(*PATIENT) as address:
        survivor = lose_the_peer(runs, address, *words, **options)
    assert all(runs.wait(survivor))
    assert last_step_of_survivor(runs) >= 4
    runs.assert_trained(last_step_of_survivor(runs))
    runs.run(*words)
    runs.assert_trained(12)


@pytest.mark.release
def test_a_stranded_replica_leaves_a_newer_checkpoint_alone(runs):
    runs.run("--steps=9", ranks=1)
    newer = runs.checkpoints.dir_of(9)
    hidden = newer.parent.rename(runs.directory / "hidden")
    with lighthouse(*PATIENT) as address:
        survivor = lose_the_peer(runs, address, ranks=1, keep_checkpoints=1)
        (hidden / newer.name).rename(newer)
        assert all(runs.wait(survivor))
    assert "saving step" in survivor[0].output
    runs.assert_trained(9)


@pytest.mark.subset("report")
@pytest.mark.parametrize("policy", [{}, {"on_divergence": "heal"}], ids=["report", "heal"])
def test_a_diverged_writer_retracts_its_checkpoints_since_the_last_comparison(runs, policy):
    words = ["--faults=9:*:hang", "--pause=0.2"]
    options = {"check_state_every": 4, "checkpoint_every": 2, "keep_checkpoints": 9} | policy
    with lighthouse(*PATIENT) as address:
        start(runs, address, [[*words, "--corrupt-at=5"], words, words], ranks=1, **options)
        runs.until(lambda: len(runs.events("hang")) == 3)
        runs.kill()
    assert runs.checkpoints.steps()[0] <= 4
    runs.run(ranks=1)
    runs.assert_trained(12)


@pytest.mark.release
def test_the_majority_saves_the_final_weights_from_which_the_writer_differs(runs):
    with lighthouse(*PATIENT) as address:
        replicas = start(runs, address, [["--corrupt-at=11"], [], []], ranks=1, checkpoint_every=11)
        assert all(runs.wait([ranks[0] for ranks in replicas]))
    assert runs.checkpoints.steps() == [12]
    runs.assert_trained(12)
