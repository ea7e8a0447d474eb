"""Ordinary training scripts (see ``scripts.py``), each run under ProcGuard with two replicas.

A kill means that one replica gets SIGKILL during training, restarts, and loads the state of the other
replica. Replicas diverge if their training states differ. ``prepare()`` wraps a script's model, optimizer and
loader for fault tolerance.
"""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.adapters.torch import scripts  # noqa: E402
from tests.harness.waiting import until  # noqa: E402

pytestmark = pytest.mark.slow

release = pytest.mark.release


def with_kill(job, script, ranks=1, **options):
    """Start two replicas, and restart replica 1 after it kills itself.

    Return the processes of the survivor and of the restarted replica.
    """
    survivor, victim = (job.start(f"scripts.{script}", each, ranks, **options) for each in (0, 1))
    job.wait(victim[:1])
    assert victim[0].returncode == -9, job.logs()
    job.kill(victim)
    restarted = job.start(f"scripts.{script}", 1, ranks, **options)
    return survivor, restarted


def assert_matches(job, script, ranks=1, **options):
    """Check that a run with a kill gives the same weights and loss scale as a run without ProcGuard."""
    survivor, restarted = with_kill(job, script, ranks, **options)
    results = job.results(survivor + restarted)
    expected = getattr(scripts, script)(
        use_procguard=False, **{k: v for k, v in options.items() if k == "mode"}
    )
    for result in results:
        assert not result.get("diverged", 1), (result, job.logs())
        torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=2e-5)
        assert result.get("scale") == expected.get("scale")
    return results


@pytest.mark.subset("ddp-2-options2")
@pytest.mark.parametrize(
    ("mode", "ranks", "options"),
    [
        ("plain", 1, {}),
        ("plain", 1, {"loop": "range", "dies_at": 12}),
        ("ddp", 2, {"checkpoint_dir": "checkpoints"}),
        ("fsdp", 2, {"loop": "range"}),
        pytest.param("plain", 2, {"loop": "range", "checkpoint_dir": "checkpoints"}, marks=release),
    ],
)
def test_training_with_a_scheduler_grad_scaler_and_swa_matches_plain_pytorch_after_a_kill(
    job, mode, ranks, options
):
    results = assert_matches(job, "classifier", ranks, mode=mode, **options)
    assert [each["is_main"] for each in results] == [True] + [False] * (2 * ranks - 1)


def test_a_script_that_adds_a_scheduler_and_param_group_late_matches_plain_pytorch_after_a_kill(job):
    """The script creates the scheduler and the parameter group after it calls ``prepare()``."""
    assert_matches(job, "language_model")


@pytest.mark.release
@pytest.mark.parametrize(
    ("mode", "ranks", "options"),
    [
        ("plain", 1, {}),
        ("fsdp", 2, {"checkpoint_dir": "checkpoints"}),
        pytest.param("plain", 2, {}, marks=release),
    ],
)
def test_a_gan_matches_plain_pytorch_after_a_kill_between_the_critic_and_generator_updates(
    job, mode, ranks, options
):
    assert_matches(job, "gan", ranks, mode=mode, **options)


@pytest.mark.release
@pytest.mark.parametrize(("mode", "ranks"), [("plain", 1), ("fsdp", 2)])
def test_peers_keep_training_during_a_joining_replicas_setup_and_first_forward_pass(job, mode, ranks):
    results = job.run("scripts.slow_joiner", 2, ranks, mode=mode)
    peer, joiner = results[0], results[-1]
    assert joiner["first"] >= 3 and (peer["discarded"], joiner["discarded"]) == (0, 1), job.logs()
    assert joiner["weights"] == peer["weights"] and not joiner["stale"] and not joiner["diverged"]


def test_a_restarted_replica_that_counts_epochs_with_range_stops_at_the_same_step_as_its_peer(job):
    survivor, restarted = with_kill(job, "surplus_passes")
    assert job.results(survivor + restarted) == [scripts.STEPS] * 2


@pytest.mark.parametrize("slow_peer", [False, True])
def test_both_replicas_raise_an_error_that_names_the_state_key_if_one_keeps_diverging(job, slow_peer):
    """After a kill, the script's own epoch counter restarts at 0 and gives the wrong learning rate."""
    survivor, restarted = with_kill(job, "faulty", fault="own epoch counter", slow_peer=slow_peer)
    peer, result = job.results(survivor + restarted)
    assert peer == result
    assert "'optimizer.param_groups.0.lr'" in result["error"] and "loader.epochs" in result["error"]
    assert "heals again" in restarted[0].log.read_text()


@pytest.mark.core
@pytest.mark.parametrize("fault", ["own rate", "own noise"])
def test_all_replicas_raise_if_their_final_weights_differ(job, fault):
    for result in job.run("scripts.faulty", 2, fault=fault):
        assert "'head.weight'" in result["error"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("fault", "reported"),
    [("rounding", "rounding errors"), ("own state", "'default.seen'"), ("best weights", None)],
)
def test_harmless_state_differences_between_replicas_do_not_raise_a_divergence_error(job, fault, reported):
    """Rounding errors and a per-replica counter are only logged.

    One replica may also change its weights after the last step.
    """
    survivor, restarted = with_kill(job, "faulty", fault=fault)
    assert [each["error"] for each in job.results(survivor + restarted)] == [None, None]
    if reported is not None:
        assert reported in restarted[0].log.read_text()


def test_reduce_lr_on_plateau_keeps_replicas_in_sync_even_if_they_pass_different_metrics(job):
    survivor, restarted = with_kill(job, "faulty", fault="own metric")
    first, second = job.results(survivor + restarted)
    assert first["weights"] == second["weights"] and first["rate"] == 0.05 / 2 ** (scripts.EPOCHS - 1)
    assert "diverged" not in job.logs()


@pytest.mark.parametrize(("seeded_by", "warnings"), [("RANK", 1), ("dropout only", 1), ("job_rank", 0)])
def test_each_replica_warns_once_if_seeding_gives_all_replicas_identical_batches(job, seeded_by, warnings):
    """There is no warning if each replica seeds its data with its job-wide rank."""
    job.run("scripts.own_batches", 2, seeded_by=seeded_by)
    assert job.logs().count("identical batches") == 2 * warnings


@pytest.mark.release
@pytest.mark.parametrize("widths", [[3, 3], [3, 4]])
def test_two_models_trained_in_alternating_steps_do_not_mix_their_gradients_after_a_kill(job, widths):
    """The models have opposite targets, and each must converge to its own target on both replicas."""
    survivor, restarted = with_kill(job, "models_in_turns", widths=widths)
    first, second = job.results(survivor + restarted)
    assert first == second == pytest.approx([1, -1], abs=1e-3)


def test_a_gan_that_schedules_updates_with_builtin_enumerate_warns_and_then_raises_after_a_kill(job):
    """The index of ``enumerate(loader)`` restarts at 0 on the restarted replica, so the replicas diverge.

    The error suggests ``loader.enumerate()``.
    """
    survivor, restarted = with_kill(job, "gan", index="own")
    until(lambda: any(each.returncode == 0 for each in survivor + restarted), "a replica has exited")
    (result,) = job.results([each for each in survivor + restarted if each.returncode == 0][:1])
    assert "loader.enumerate()" in result["rejected"] and "enumerate(loader) begins again" in job.logs()


@pytest.mark.subset("True-0-2-options0")
@pytest.mark.parametrize(
    ("averages_metric", "stopping_replica", "ranks", "options"),
    [
        (True, 0, 2, {}),
        (False, 0, 1, {}),
        (False, 1, 1, {"min_replica_size": 2, "checkpoint_dir": "checkpoints"}),
    ],
)
def test_early_stopping_on_one_replica_stops_both_at_the_same_epoch_with_equal_weights(
    job, averages_metric, stopping_replica, ranks, options
):
    """This holds whether or not the script averages its stopping metric across the replicas."""
    results = job.run(
        "scripts.early_stop", 2, ranks, is_shared=averages_metric, first=stopping_replica, **options
    )
    assert results[0]["weights"] == results[-1]["weights"] and results[-1]["epoch"] == 3
    assert sum(each["is_main"] for each in results) == 1 and ("ends too" in job.logs()) != averages_metric
