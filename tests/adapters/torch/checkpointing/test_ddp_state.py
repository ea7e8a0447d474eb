"""Three DDP ranks store what they share once, and keep what is their own even if their node is lost."""

from __future__ import annotations

from contextlib import closing

import pytest

pytest.importorskip("torch")

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from procguard.snapshots import summaries
from procguard.snapshots.mirrors import store
from procguard.snapshots.server.writer import GRACE_S
from procguard.snapshots.slots import snapshots_in
from tests.adapters.torch.checkpointing import ddp_trainer, test_ranks
from tests.adapters.torch.checkpointing.test_lost_nodes import lose, until_saved
from tests.harness.forkserver import ForkServer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)"),
]

runs, make_keeper = test_ranks.runs, test_ranks.make_keeper
RANKS = 3


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(ddp_trainer.__name__)) as forkserver:
        yield forkserver


def assert_finishes_like_plain_pytorch(runs, *words, **options):
    runs.run(*words, ranks=RANKS, **options)
    runs.run(*words, "--plain", ranks=RANKS)
    for rank in range(RANKS):
        final, plain = (torch.load(runs.directory / f"{name}-{rank}.pt") for name in ("final", "plain"))
        torch.testing.assert_close(final, plain, rtol=1e-9, atol=1e-12)


def stored_keys(runs, step):
    return [chunk.key for part in runs.checkpoints.read(step)[0] for chunk in part.chunks]


def test_equal_tensors_are_stored_once_and_views_of_the_weights_not_at_all(runs):
    runs.run("--steps=4", ranks=RANKS)
    keys, parts = stored_keys(runs, 4), runs.checkpoints.read(4)[0]
    for key in ("model.0.weight", "optimizer.state.0.weight.momentum", "state.average.weight"):
        assert keys.count(key) == 1, key
    assert keys.count("state.noise.weight") == RANKS
    assert not [key for key in keys if key.startswith("state.views.")]
    assert summaries.proves_complete(
        {each.rank: summaries.summarize(each, 0) for each in parts}, parts.__getitem__
    )

    dcp_to_torch_save(runs.checkpoints.dir_of(4), runs.directory / "whole.pt")
    whole, final = (torch.load(runs.directory / name) for name in ("whole.pt", "final-1.pt"))
    for name in ("average", "views"):
        torch.testing.assert_close(whole["state"][name], final[name], rtol=0, atol=0)

    assert_finishes_like_plain_pytorch(runs)
    assert runs.starts() == [0, 4]
    runs.run("--steps=15", ranks=1)
    assert "state of another rank" not in runs.logs()


@pytest.mark.subset("snapshot")
@pytest.mark.parametrize("saved_by", ["snapshot", "close"])
def test_one_weight_that_differs_on_one_rank_returns_to_that_rank(runs, make_keeper, saved_by):
    keepers = [make_keeper()] * RANKS if saved_by == "snapshot" else None
    words = ["--faults=13:*:SIGKILL"] if keepers else ["--steps=12"]
    runs.wait(runs.start("--diverge-at=10", *words, ranks=RANKS, keepers=keepers, snapshot_every=1))
    assert_finishes_like_plain_pytorch(runs, "--diverge-at=10", keepers=keepers)
    assert runs.starts()[1] >= 11


@pytest.mark.subset("10-3")
@pytest.mark.parametrize(("diverge_at", "ranks"), [(99, RANKS), (10, RANKS), (10, 2)])
def test_an_exit_handler_stores_one_copy_and_a_resume_warns_if_the_ranks_had_differed(
    runs, diverge_at, ranks
):
    runs.run("--steps=12", "--exit-handler", f"--diverge-at={diverge_at}", ranks=RANKS)
    assert stored_keys(runs, 12).count("model.0.weight") == 1
    runs.run(ranks=ranks)
    assert runs.logs().count("differed at step 12, but were saved only once") == (diverge_at == 10)


def train_until_hung(runs, keepers):
    """Kill the job in step 8, and return the ``mirror_step`` that its status had last shown."""
    runs.start("--pause=0.05", "--faults=8:*:hang", ranks=RANKS, keepers=keepers, snapshot_every=1)
    runs.until(lambda: len(runs.events("hang")) == RANKS)
    runs.kill()
    return runs.events("step")[-1]["mirror_step"]


def newest_step(keeper):
    return snapshots_in(*keeper._store._slots.values())[0].step


def forget_newest_mirror(keepers):
    """Leave the nodes as if the mirrors of their newest snapshot had not arrived yet."""
    for keeper in keepers:
        (path,) = keeper._store.paths
        for mirror in keeper._store.mirrors(path).values():
            for held in mirror.by_rank.values() if mirror.step == newest_step(keeper) else ():
                held.slot.clear()


@pytest.mark.subset("2-launchers")
@pytest.mark.parametrize("route", ["memory", "launchers", "other nodes"])
@pytest.mark.parametrize("lost", [0, 2])
def test_a_lost_nodes_rank_resumes_with_its_own_rng_state_from_a_mirror_without_weights(
    runs, make_keeper, route, lost, monkeypatch
):
    # With the fixture's short wait, a busy machine makes one survivor save without the other.
    monkeypatch.setattr("procguard.snapshots.server.writer.GRACE_S", GRACE_S)
    keepers = [make_keeper() for _ in range(RANKS)]
    for each in keepers if route != "launchers" else ():
        each._writer._save = lambda *_: None
    mirror_step = train_until_hung(runs, keepers)
    (path,) = keepers[0]._store.paths
    mirrors = [mirror for each in keepers for mirror in each._store.mirrors(path).values()]
    keys = {chunk.key for mirror in mirrors for part in mirror.parts for chunk in part.chunks}
    assert "state.noise.weight" in keys
    assert not [key for key in keys if key.startswith(("model.", "optimizer.", "state.average."))]

    forget_newest_mirror(keepers)
    lose(keepers[lost])
    keepers[lost] = make_keeper()
    if route == "launchers":
        until_saved(runs)
    assert_finishes_like_plain_pytorch(runs, keepers=keepers if route == "memory" else keepers[::-1])
    assert 0 < mirror_step <= runs.starts()[1] < 7
    assert (f"snapshot of step {runs.starts()[1]} in memory" in runs.logs()) == (route == "memory")


@pytest.mark.subset("launcher")
@pytest.mark.parametrize("writer", ["launcher", "resume"])
def test_the_only_survivor_of_three_nodes_saves_its_newest_snapshot(runs, make_keeper, writer):
    keepers = [make_keeper() for _ in range(RANKS)]
    for each in keepers[writer == "launcher" :]:
        each._writer._save = lambda *_: None
    train_until_hung(runs, keepers)
    forget_newest_mirror(keepers)
    newest = newest_step(keepers[0])
    for each in keepers[1:]:
        lose(each)
    if writer == "launcher":
        assert until_saved(runs) == [newest]
    runs.run(ranks=RANKS, keepers=[keepers[0], make_keeper(), make_keeper()])
    assert runs.starts() == [0, newest]
    assert "generators of rank 1 were not saved" in runs.logs()


def test_an_old_mirror_does_not_take_the_job_back_if_mirroring_keeps_failing(runs, make_keeper, monkeypatch):
    receive = store.MirrorStore._receive

    def fail_later(self, connection, offer, *arguments):
        is_late = int(offer.snapshot.partition("-")[2]) > 3
        return store.Reply("the link is down") if is_late else receive(self, connection, offer, *arguments)

    monkeypatch.setattr(store.MirrorStore, "_receive", fail_later)
    keepers = [make_keeper() for _ in range(RANKS)]
    words = "--pause=0.05", "--steps=100000", "--no-retry-delay"
    runs.start(*words, ranks=RANKS, keepers=keepers, snapshot_every=1)
    runs.until(lambda: any((each["mirror_step"] or 0) > 4 for each in runs.events("step")))
    runs.kill()
    lose(keepers[0])
    assert until_saved(runs)[0] > 4
