"""With ``checkpoint_dir``, each framework continues its job and ends like one plain PyTorch process."""

from __future__ import annotations

from contextlib import closing

import pytest

pytest.importorskip("lightning")
pytest.importorskip("transformers")
pytest.importorskip("accelerate")

from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters import framework_checkpoints
from tests.adapters.torch.checkpointing.runs import Runs, assert_equals_reference
from tests.nursery import Nursery

pytestmark = pytest.mark.filterwarnings("ignore")  # raised by the frameworks
FRAMEWORKS = pytest.mark.parametrize("framework", ["lightning", "transformers", "accelerate"])


class Crash(Exception):
    pass


def at(step, action):
    return lambda manager: manager.current_step() == step and action(manager)


def crash(manager):
    raise Crash


def assert_trained(directory, steps):
    assert_equals_reference(CheckpointDirectory(directory / "checkpoints").place(steps), steps, prefix="net")


@FRAMEWORKS
def test_a_finished_job_trains_nothing_until_its_limit_is_raised(tmp_path, framework):
    train, first = getattr(framework_checkpoints, f"with_{framework}"), 1
    for steps in (3, 3, 5, 5, 7, 15):
        assert train(tmp_path, steps, lambda manager: None) == list(range(first, steps + 1))
        assert_trained(tmp_path, steps)
        first = steps + 1


@FRAMEWORKS
@pytest.mark.parametrize("step", [4, 6, 8])
def test_a_crashed_job_resumes_from_memory(tmp_path, monkeypatch, framework, step):
    train = getattr(framework_checkpoints, f"with_{framework}")
    with closing(keeper.SnapshotKeeper()) as node:
        monkeypatch.setenv(keeper.VARIABLE, node.environment[keeper.VARIABLE])
        with pytest.raises(Crash):
            train(tmp_path, 12, at(step, crash), snapshot_every=1)
        assert train(tmp_path, 12, lambda manager: None, snapshot_every=1) == list(range(step, 13))
    assert_trained(tmp_path, 12)


@pytest.fixture(scope="module")
def nursery():
    with closing(Nursery(framework_checkpoints.__name__, environ={"OMP_NUM_THREADS": "1"})) as nursery:
        yield nursery


@pytest.mark.parametrize(
    ("framework", "options"),
    [("lightning", {"fsdp": True}), ("transformers", {}), ("accelerate", {"fsdp": True})],
)
def test_two_ranks_stop_on_sigterm_and_three_continue(nursery, tmp_path, framework, options):
    runs = Runs(nursery, tmp_path)
    try:
        runs.run(framework, "12", "2", code=143, **options)
        (stopped,) = runs.checkpoints.steps()
        assert_trained(tmp_path, stopped)
        runs.run(framework, "12", "0", ranks=3, **options)
    finally:
        runs.kill()
    assert_trained(tmp_path, 12)
