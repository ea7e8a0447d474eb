"""Common training scripts give the same result with two replicas as in one process without ProcGuard.

The replica that writes checkpoints is killed and restarted during training.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.fleet import lighthouse
from tests.adapters.torch.jobs import Job
from tests.forkserver import ForkServer

for name in ("lightning", "transformers", "accelerate", "tensorboard"):
    pytest.importorskip(name)

from accelerate.state import AcceleratorState, GradientState  # noqa: E402
from tensorboard.backend.event_processing.event_multiplexer import EventMultiplexer  # noqa: E402

from tests.adapters import framework_scripts  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore")  # raised by the frameworks


@pytest.fixture(scope="module")
def cluster():
    long_timeouts = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")
    forkserver = ForkServer("tests.adapters.framework_programs", environ={"OMP_NUM_THREADS": "1"})
    with closing(forkserver), lighthouse(*long_timeouts) as address:
        yield forkserver, address


@pytest.fixture
def compare(cluster, tmp_path, monkeypatch):
    """Return the results of the plain process and of all ranks, after comparing their weights."""
    job = Job(*cluster, tmp_path)

    def compare(recipe, ranks, ported=True):
        victim, survivor = (job.start(recipe, replica, ranks, ported=ported) for replica in (0, 1))
        (tmp_path / "plain").mkdir()
        monkeypatch.chdir(tmp_path / "plain")
        plain = getattr(framework_scripts, recipe)(ported=False)
        job.wait(victim[:1])
        assert victim[0].code == -9, job.logs()
        job.kill(victim)
        results = job.results(survivor + job.start(recipe, 0, ranks, ported=ported))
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


def test_lightning_keeps_its_schedule_best_checkpoint_and_logs_through_a_kill(compare, tmp_path):
    plain, results = compare("lightning_recipe", ranks=2)
    for result in results:
        assert result["total"] == plain["total"] == 16
        assert Path(result["best"]).name == Path(plain["best"]).name
        assert (tmp_path / result["best"]).is_file()
    assert [each.name for each in (tmp_path / "logs" / "lightning_logs").iterdir()] == ["version_0"]
    steps = steps_of_the_only_run(tmp_path / "logs", "penalty")
    assert (steps[0], steps[-1]) == (0, 15)


@pytest.mark.parametrize("ranks", [1, 2])
def test_transformers_keeps_its_totals_callbacks_and_logs_through_a_kill(compare, tmp_path, ranks):
    """The token and FLOP counts match the run without ProcGuard, and each step is logged once."""
    plain, results = compare("transformers_recipe", ranks)
    assert all(result["totals"] == plain["totals"] for result in results), (plain, results)
    assert steps_of_the_only_run(tmp_path / "logs", "train/loss") == [*range(1, 17)]
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("recipe", ["lightning_recipe", "transformers_recipe"])
def test_hooks_run_for_the_step_that_follows_a_rehearsal(compare, tmp_path, recipe):
    """A rehearsal is the uncommitted warm-up step that a restarted replica runs before it rejoins."""
    plain, results = compare(recipe, ranks=1, ported="fixed")
    assert all(each.get("loss") == pytest.approx(plain.get("loss")) for each in results)
    assert not any("diverged" in log.read_text() for log in tmp_path.glob("*.log"))


def test_accelerate_keeps_its_schedule_and_trigger_through_a_kill(compare):
    """The final learning rate and the step of the early stop are the same as without ProcGuard."""
    plain, results = compare("accelerate_recipe", ranks=2)
    for result in results:
        assert result["stopped_at"] == plain["stopped_at"] == 14
        assert result["rate"] == pytest.approx(plain["rate"])
