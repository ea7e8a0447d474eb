"""End-to-end fault-tolerant training in real processes on emulated GPUs.

A replica is a group of ranks that holds one copy of the model. A replica that is behind heals by copying a
peer's state. A replica that stops making progress is evicted (removed from the job). ``mode`` selects how the
model is wrapped: DDP, FSDP2, or no wrapper ("plain").
"""

from __future__ import annotations

import pytest
import torch

from tests.adapters.torch import reference
from tests.cuda import audit
from tests.cuda.programs import GLOBAL_BATCH


def batches(steps):
    return [
        [(GLOBAL_BATCH * step + i) % reference.SAMPLES for i in range(GLOBAL_BATCH)] for step in range(steps)
    ]


def assert_weights(results, steps, tolerance=1e-5, train=reference.train):
    for result in results:
        assert result["weights"] == results[0]["weights"]
    expected = train(batches(steps))[0]
    torch.testing.assert_close(torch.tensor(results[0]["weights"]), expected, rtol=0, atol=tolerance)


def kill_and_rejoin(job, program, ranks=2, **options):
    survivor = job.start(program, 0, ranks, role="survivor", **options)
    victim = job.start(program, 1, ranks, role="victim", **options)
    job.wait(victim[-1:])
    assert victim[-1].returncode == -9, job.logs()
    job.kill(victim)
    return job.results(survivor + job.start(program, 1, ranks, role="restarted", **options))


ORDERED = {"NCCL_LAUNCH_ORDER_IMPLICIT": "1"}
"""With this setting, the emulator deadlocks unless all ranks use both communicators in the same order."""


@pytest.mark.subset("plain-scaled", "ddp", "fsdp-use_async_quorum-environ")
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "plain"},
        {"mode": "plain", "use_async_quorum": True, "environ": ORDERED},
        {"mode": "plain", "scaled": True},
        {"mode": "plain", "ranks": 1},
        {"mode": "plain", "backend": "gloo"},
        {"mode": "ddp"},
        {"mode": "fsdp", "use_async_quorum": True, "environ": ORDERED},
        {"mode": "fsdp-bf16"},
        {"mode": "fsdp-offload"},
    ],
    ids=lambda options: "-".join([options["mode"], *list(options)[1:]]),
)
def test_weights_match_single_process_training_after_a_replica_is_killed_and_rejoins(
    job, options, audit_directory
):
    results = kill_and_rejoin(job, "kill_and_rejoin", **options)
    assert_weights(results, results[0]["steps"], 1e-2 if "bf16" in options["mode"] else 1e-5)
    assert not any(each["diverged"] for each in results)
    if "scaled" in options:
        assert {each["scale"] for each in results} == {4 << results[0]["steps"] // 2}
    if options.get("backend") == "gloo":
        audit.expect_contexts_of_gloo(audit_directory)


@pytest.mark.parametrize("mode", ["plain", "fsdp", "fsdp-offload"])
def test_a_killed_job_resumes_from_its_checkpoint_and_matches_uninterrupted_training(job, mode):
    killed = job.start("with_checkpoints", 0, 2, mode=mode, steps=1000, dies_at=2)
    job.wait(killed[:1])
    job.kill(killed)
    job.wait(killed)
    first = job.run("with_checkpoints", ranks=2, mode=mode, steps=0)[0]["first"]
    results = job.run("with_checkpoints", ranks=2, mode=mode, steps=first + 2)
    assert results[0]["first"] == first >= 2
    assert_weights(results, first + 2)
    assert "could not pin" not in job.logs()


@pytest.mark.parametrize("mode", ["plain", "fsdp"])
def test_a_steady_state_step_has_one_host_sync_and_one_collective_per_gradient_bucket(job, mode):
    for result in job.run("costs", 2, 2, mode=mode):
        assert result["steps"][-3:] == [[1, result["buckets"]]] * 3


def test_a_stream_adds_four_host_syncs_for_its_position_and_four_for_its_state(job):
    for result in job.run("costs", 2, 1, mode="plain", streams=True):
        expected = [[1 + 4 * exchanges, result["buckets"] + exchanges] for exchanges in (1, 2)]
        assert all(each in expected for each in result["steps"][-3:]), result


def test_no_checkpoint_holds_weights_that_were_swapped_in_during_a_background_copy(job):
    (values,) = job.run("swapped_weights", 1, 1)
    assert len(values) > 1 and values == {step: [float(step)] for step in values}


def test_snapshots_use_pageable_memory_if_cuda_cannot_pin_it(job):
    job.run("with_checkpoints", mode="plain", steps=2, pinning_fails=True)
    results = job.run("with_checkpoints", mode="plain", steps=3)
    assert results[0]["first"] == 2 and "could not pin" in job.logs()
    assert_weights(results, 3)


@pytest.mark.parametrize(("style", "moment"), [("step", "after"), ("step_all", "peak")])
def test_two_optimizers_keep_no_copy_between_steps_and_step_all_takes_none(job, style, moment):
    (native,) = job.run("two_optimizers", 1, 1, style="native")
    for result in job.run("two_optimizers", 2, 1, style=style):
        assert result[moment] <= 1.1 * native[moment]
        assert result["weights"] == pytest.approx(native["weights"], abs=1e-6)


def test_the_outlier_check_adds_no_host_sync_and_no_collective(job):
    for result in job.run("costs", 2, 1, mode="plain", check_outliers=True):
        assert result["steps"][-3:] == [[1, result["buckets"]]] * 3


@pytest.mark.parametrize("factor", [1e6, 1e30], ids=["large", "squares overflow"])
def test_a_large_error_is_computed_again_on_the_peer(job, factor):
    assert_weights(job.run("large_error", 2, 2, factor=factor), 7)
    assert "computed wrong gradients in step 5" in job.logs()


@pytest.mark.parametrize("mode", ["plain", "fsdp"])
def test_a_replica_with_nan_gradients_is_excluded_from_the_gradient_average(job, mode):
    steps = [each[: GLOBAL_BATCH // 2] if step in (2, 3) else each for step, each in enumerate(batches(6))]
    results = job.run("nonfinite", 2, 2, mode=mode, poisoned=[2, 3])
    assert_weights(results, 6, train=lambda _: reference.train(steps))
    assert all(each["commits"].count(False) == 1 for each in results)


@pytest.mark.parametrize("mode", ["fsdp", "plain"])
def test_peak_gpu_memory_stays_within_20_percent_of_plain_pytorch_in_failed_and_healing_steps(job, mode):
    """In steady-state steps, peak memory must stay within 10% of training without ProcGuard."""
    native = job.run("peak_memory", 1, 2, mode=mode, is_native=True)[0]["peaks"]["steady"]
    results = job.run("peak_memory", 2, 2, mode=mode)
    ratios = {kind: max(each["peaks"][kind] for each in results) / native for kind in results[0]["peaks"]}
    print(f"Peak device memory over native PyTorch's {native:,} bytes: {ratios}")
    assert ratios["steady"] <= 1.1 and ratios["steady again"] <= 1.1 and max(ratios.values()) <= 1.2, ratios
    assert len({each["weights"] for each in results}) == 1


def test_a_replica_that_waits_for_a_slowly_healing_peer_is_not_evicted(job):
    for result in job.run("slow_peer", 2, 2, fault="heals"):
        assert result == {"attempts": [[True, 2]] * 4, "failed": []}


def test_a_replica_that_hangs_in_backward_is_evicted_and_its_waiting_peer_continues_alone(job):
    job.start("slow_peer", 1, 2, fault="hangs")
    for result in job.results(job.start("slow_peer", 0, 2, fault="hangs")):
        assert result["failed"] == ["1"] and result["attempts"][-3:] == [[False, 2], [True, 1], [True, 1]]


def test_a_stop_signal_stops_a_replica_whose_gpu_is_waiting_for_a_peer(job):
    job.start("stops_while_waiting", 1)
    assert job.results(job.start("stops_while_waiting", 0)) == [4]
