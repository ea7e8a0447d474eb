"""Scripts that use ``trainer.manager`` keep working under ``--auto-prepare`` without replicas."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from procguard.client import progress
from procguard.errors import UsageError
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.one_world.trainers import EVALUATION_BATCHES, FRAMEWORKS, STEPS
from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore"), FRAMEWORKS]


@pytest.mark.parametrize("has_directory", [True, False])
def test_the_manager_answers_as_the_only_replica(train, has_directory, tmp_path):
    seen = []

    def after_step(manager, step):
        with manager.pause_progress("export"):
            seen.append(manager.current_step())
        assert manager.is_main_process and manager.num_participants() == 1 and manager.average(step) == step
        assert (manager.checkpoint_status() is not None) == has_directory

    with auto_prepared(tmp_path / "run" if has_directory else None):
        train(tmp_path, after_step)
    assert seen == list(range(1, STEPS + 1))


def test_a_member_for_replicas_names_the_option_that_gives_a_full_manager(train, tmp_path):
    def after_step(manager, step):
        assert not hasattr(manager, "allreduce")
        manager.start_quorum()

    with auto_prepared(tmp_path / "run"), pytest.raises(UsageError, match=r"start_quorum.*min_replica_size"):
        train(tmp_path, after_step)


def test_a_requested_stop_saves_the_registered_state(train, tmp_path):
    def run(stop_at):
        steps, is_registered = [], False

        def after_step(manager, step):
            nonlocal is_registered
            if not is_registered:
                manager.register_state_dict_fn("steps", steps.extend, lambda: set(steps))
                is_registered = True
            steps.append(step)
            if step == stop_at:
                manager.request_stop(reason="a test")

        with auto_prepared(tmp_path / "run"):
            train(tmp_path, after_step)
        return steps

    with pytest.raises(SystemExit, match="143"):
        run(stop_at=2)
    assert CheckpointDirectory(tmp_path / "run").steps() in ([2], [3])
    assert run(stop_at=None) == list(range(1, STEPS + 1))


def test_each_batch_of_an_evaluation_reports_progress(train, tmp_path, monkeypatch):
    """Otherwise, a long evaluation would be taken for a hang."""
    reports, counts = [], []
    monkeypatch.setattr(progress.Reporter, "report", lambda *arguments, **_: reports.append(arguments))
    with auto_prepared(tmp_path / "run"):
        train(tmp_path, in_evaluation=lambda: counts.append(len(reports)))
    assert len(counts) == len(set(counts)) == EVALUATION_BATCHES
