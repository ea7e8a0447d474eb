"""Typical Lightning, Transformers and Accelerate scripts give the same results despite a killed replica.

Each test runs a script on two data-parallel replicas with ProcGuard. The replica that writes checkpoints is
killed and restarted during training. The ``compare`` fixture checks that the final weights match a baseline:
the same script in one process, without ProcGuard.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.adapters.torch.jobs import ForkedReplicas
from tests.harness.forkserver import ForkServer

for name in ("lightning", "transformers", "accelerate", "tensorboard"):
    pytest.importorskip(name)

from accelerate.state import AcceleratorState, GradientState  # noqa: E402
from tensorboard.backend.event_processing.event_multiplexer import EventMultiplexer  # noqa: E402

from tests.adapters import framework_scripts  # noqa: E402

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # raised by the frameworks


@pytest.fixture(scope="module")
def cluster(patient_lighthouse):
    with closing(ForkServer("tests.adapters.framework_programs")) as forkserver:
        yield forkserver, patient_lighthouse


@pytest.fixture
def compare(cluster, tmp_path, monkeypatch):
    """Yield a function that runs a script with and without ProcGuard, and checks that the weights match.

    The function returns the result of the run without ProcGuard, and the results of all ranks.
    """
    job = ForkedReplicas(*cluster, tmp_path)

    def compare(recipe, ranks, use_procguard=True):
        victim, survivor = (
            job.start(recipe, replica, ranks, use_procguard=use_procguard) for replica in (0, 1)
        )
        (tmp_path / "plain").mkdir()
        monkeypatch.chdir(tmp_path / "plain")
        plain = getattr(framework_scripts, recipe)(use_procguard=False)
        job.wait(victim[:1])
        assert victim[0].returncode == -9, job.logs()
        job.kill(victim)
        results = job.results(survivor + job.start(recipe, 0, ranks, use_procguard=use_procguard))
        for result in results:
            assert result["weights"] == pytest.approx(plain["weights"], abs=1e-5)
        return plain, results

    yield compare
    job.kill()
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def steps_of_the_only_run(directory, tag):
    runs = EventMultiplexer().AddRunsFromDirectory(str(directory)).Reload()
    (run,) = runs.Runs()
    return sorted({event.step for event in runs.Scalars(run, tag)})


@pytest.mark.release
def test_lightning_step_count_best_checkpoint_and_logs_are_unaffected_by_a_killed_replica(compare, tmp_path):
    """``estimated_stepping_batches`` and the best checkpoint's file name match the baseline.

    TensorBoard has a single run, which covers the first step through the last.
    """
    plain, results = compare("lightning_recipe", ranks=2)
    for result in results:
        assert result["total"] == plain["total"] == 16
        assert Path(result["best"]).name == Path(plain["best"]).name
        assert (tmp_path / result["best"]).is_file()
    assert [each.name for each in (tmp_path / "logs" / "lightning_logs").iterdir()] == ["version_0"]
    steps = steps_of_the_only_run(tmp_path / "logs", "penalty")
    assert (steps[0], steps[-1]) == (0, 15)


@pytest.mark.subset("1")
@pytest.mark.parametrize("ranks", [1, 2])
def test_transformers_counters_callback_state_and_logs_are_unaffected_by_a_killed_replica(
    compare, tmp_path, ranks
):
    """The token count, the FLOP count and a callback's step counter match the baseline.

    TensorBoard has a single run, which contains the loss of every step.
    """
    plain, results = compare("transformers_recipe", ranks)
    assert all(result["totals"] == plain["totals"] for result in results), (plain, results)
    assert steps_of_the_only_run(tmp_path / "logs", "train/loss") == [*range(1, 17)]
    assert not (tmp_path / "runs").exists()


@pytest.mark.release
@pytest.mark.parametrize("recipe", ["lightning_recipe", "transformers_recipe"])
def test_step_and_epoch_hooks_still_apply_after_a_restarted_replicas_warm_up_step(compare, tmp_path, recipe):
    """A restarted replica runs one throwaway warm-up step before it rejoins training.

    The script's hooks change hyperparameters at the start of each step and epoch. They must also run for the
    first real step, so that the replicas do not diverge and the weights match the baseline.
    """
    plain, results = compare(recipe, ranks=1, use_procguard="fixed")
    if recipe == "transformers_recipe":  # the Lightning script returns no loss
        assert all(each["loss"] == pytest.approx(plain["loss"]) for each in results), (plain, results)
    assert not any("diverged" in log.read_text() for log in tmp_path.glob("*.log"))


@pytest.mark.release
def test_accelerate_lr_schedule_and_early_stopping_are_unaffected_by_a_killed_replica(compare):
    """The final learning rate and the step at which ``set_trigger()`` stops training match the baseline."""
    plain, results = compare("accelerate_recipe", ranks=2)
    for result in results:
        assert result["stopped_at"] == plain["stopped_at"] == 14
        assert result["rate"] == pytest.approx(plain["rate"])


@pytest.mark.release
def test_replicas_whose_clocks_differ_keep_the_same_time_based_checkpoints(compare, tmp_path):
    plain, results = compare("timed_checkpoints_recipe", ranks=2)
    assert len(plain["kept"]) == 2
    assert [each["kept"] for each in results] == [plain["kept"]] * 4
    assert sorted(each.name for each in (tmp_path / "timed").iterdir()) == plain["kept"]


@pytest.mark.release
def test_should_epoch_stop_continues_with_the_next_epoch_despite_a_killed_replica(compare):
    plain, results = compare("short_epochs_recipe", ranks=2)
    assert plain["totals"][-1] == 11
    assert [each["totals"] for each in results] == [plain["totals"]] * 4
