"""Training jobs with one process per rank: their numerical results and their errors for invalid setups.

A replica is a copy of the model on one or more ranks. A step commits if the replicas apply its update, and is
discarded otherwise. "One process" is the reference: plain PyTorch training on the same samples. ``prepare()``
wraps a script's model, optimizer and loader for fault tolerance.
"""

from __future__ import annotations

import json
import math
from itertools import pairwise, product

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.adapters.torch import reference  # noqa: E402
from tests.adapters.torch.jobs import require_fsdp2  # noqa: E402

pytestmark = pytest.mark.slow

PARAMETER_GRID = {
    "mode": ["plain", "ddp", "fsdp", "tp"],
    "ranks": [2, 1],
    "asynchronous": [False, True],
    "order": ["zero_grad first", "zero_grad last"],
    "accumulation": [1, 2],
    "checkpointing": ["none", "reentrant", "non-reentrant"],
}
EXTRA_CASES = [
    ("fsdp-bf16", 2, False, "zero_grad first", 2, "none"),
    ("fsdp-groups", 2, True, "zero_grad first", 1, "none"),
    ("fsdp+tp", 4, False, "zero_grad last", 1, "none"),
]


def assert_weights(actual, expected, tolerance=1e-5):
    assert isinstance(actual, list), actual
    torch.testing.assert_close(torch.tensor(actual), expected, rtol=0, atol=tolerance)


def in_order(steps):
    """Return the reference weights after ``steps`` steps of six consecutive samples each."""
    return reference.train([list(range(6 * step, 6 * step + 6)) for step in range(steps)])[0]


@pytest.mark.subset(
    "plain-2-False-zero_grad first-1-none",
    "ddp-1-True-zero_grad last-2-reentrant",
    "fsdp-bf16-2-False-zero_grad first-2-none",
    "tp-1-True-zero_grad first-2-reentrant",
)
@pytest.mark.parametrize(tuple(PARAMETER_GRID), [*product(*PARAMETER_GRID.values()), *EXTRA_CASES])
def test_weights_match_one_process_after_a_replica_is_killed_and_rejoins(
    job, mode, ranks, asynchronous, order, accumulation, checkpointing
):
    options = dict(
        zip(PARAMETER_GRID, (mode, ranks, asynchronous, order, accumulation, checkpointing), strict=True)
    )
    survivor = job.start("kill_and_rejoin", 0, **options)
    victim = job.start("kill_and_rejoin", 1, dies=True, **options)
    job.wait(victim[-1:])
    assert victim[-1].returncode == -9, job.logs()
    job.kill(victim)
    results = job.results(survivor + job.start("kill_and_rejoin", 1, **options))

    participants, norms = zip(*results[0]["commits"], strict=True)
    steps = []
    for step, count in enumerate(participants):
        files = [job.directory / f"samples-{step}-{i}-{rank}" for i in range(count) for rank in range(ranks)]
        batches = [json.loads(file.read_text()) for file in files]
        if "tp" in mode and ranks > 1:
            assert batches[::2] == batches[1::2]
            batches = batches[::2]
        steps.append([sample for batch in batches for sample in batch])
    first_epoch = [sample for step in steps for sample in step][: reference.SAMPLES]
    assert len(set(first_epoch)) == len(first_epoch)
    expected, expected_norms = reference.train(steps)
    tolerance = 1e-2 if "bf16" in mode else 1e-5
    assert_weights(results[0]["weights"], expected, tolerance)
    assert norms == pytest.approx(expected_norms, rel=10 * tolerance), "clipping could hide a wrong scale"
    assert all(each["weights"] == results[0]["weights"] and not each["diverged"] for each in results)


@pytest.mark.subset("fsdp-2-3-True-False")
@pytest.mark.parametrize(
    ("mode", "ranks", "micro_batches_per_step", "per_token_loss", "asynchronous"),
    [
        ("plain", 1, 5, False, True),
        # With one micro-batch per step, one of the two replicas gets no samples
        ("plain", 1, 1, True, False),
        ("fsdp", 2, 3, True, False),
        ("plain", 2, 3, True, True),
        ("ddp", 2, 3, False, False),
        ("tp", 2, 3, True, False),
    ],
)
def test_with_a_fixed_global_batch_size_weights_match_one_process_after_a_kill_and_a_rejoin(
    job, mode, ranks, micro_batches_per_step, per_token_loss, asynchronous
):
    options = {
        "mode": mode,
        "shares": micro_batches_per_step,
        "tokens": per_token_loss,
        "asynchronous": asynchronous,
    }
    survivor = job.start("fixed_batch", 0, ranks, **options)
    victim = job.start("fixed_batch", 1, ranks, dies=True, **options)
    job.wait(victim[-1:])
    assert victim[-1].returncode == -9, job.logs()
    job.kill(victim)
    results = job.results(survivor + job.start("fixed_batch", 1, ranks, **options))

    size, losses = 2 * micro_batches_per_step * (1 if mode == "tp" else ranks), results[0]["losses"]
    steps = [[(size * step + i) % reference.SAMPLES for i in range(size)] for step in range(len(losses))]
    if per_token_loss:
        expected, expected_losses = reference.train_on_tokens(steps, 2)
        assert losses == pytest.approx(expected_losses, rel=1e-4)
    else:
        expected = reference.train(steps)[0]
    for result in results:
        assert_weights(result["weights"], expected)


@pytest.mark.release
@pytest.mark.integration
@pytest.mark.parametrize(
    ("mode", "ranks"),
    [
        ("plain", 1),
        ("fsdp", 2),
        ("tp", 2),
    ],
)
def test_parquet_shards_train_on_each_sample_once_although_a_replica_is_killed_and_rejoins(job, mode, ranks):
    """The final weights also match one process."""
    pytest.importorskip("datasets")
    from pyarrow import parquet, table

    bounds = [0, 70, 75, 130, 161, 200, 233, 240, 288]
    for first, end in pairwise(bounds):
        parquet.write_table(table({"id": range(first, end)}), job.directory / f"{first}.parquet", 16)
    survivor = job.start("parquet_stream", 0, ranks, mode=mode)
    victim = job.start("parquet_stream", 1, ranks, mode=mode, dies=True)
    job.wait(victim[-1:])
    assert victim[-1].returncode == -9, job.logs()
    job.kill(victim)
    results = job.results(survivor + job.start("parquet_stream", 1, ranks, mode=mode))

    steps = []
    for step in range(results[0]["steps"]):
        files = job.directory.glob(f"samples-{step}-*-{'0' if mode == 'tp' else '*'}")
        steps.append([sample for file in files for sample in json.loads(file.read_text())])
    assert sorted(sample for step in steps[:12] for sample in step) == list(range(288))
    expected = reference.train([[sample % reference.SAMPLES for sample in step] for step in steps])[0]
    for result in results:
        assert_weights(result["weights"], expected)


def commits_of(result):
    return [attempt["committed"] for attempt in result["attempts"]]


@pytest.mark.subset("plain-2")
@pytest.mark.parametrize(
    ("mode", "ranks"),
    [
        ("plain", 2),
        ("fsdp", 2),
        ("ddp", 2),
        ("plain", 1),
    ],
)
def test_a_replica_with_nonfinite_gradients_is_left_out_of_the_average(job, mode, ranks):
    results = job.run("nonfinite", 2, ranks, mode=mode, poisoned=[1, 2])
    taken = [[each["samples"] for each in result["attempts"] if each["committed"]] for result in results]
    steps = [
        [sample for rank in (taken[:ranks] if step in (1, 2) else taken) for sample in rank[step]]
        for step in range(4)
    ]
    for result in results:
        assert commits_of(result) == [True, False, True, True, True]
        assert_weights(result["weights"], reference.train(steps)[0])
    assert "Replica 1 has non-finite gradients in step 2" in job.logs()


def test_with_a_fixed_global_batch_size_a_step_with_nan_gradients_is_retried_on_the_same_samples(job):
    for result in job.run("nonfinite", 2, mode="plain", poisoned=[1], global_batch_size=6):
        assert commits_of(result) == [True, False, True, True, True]
        assert_weights(result["weights"], in_order(4))


def test_nan_gradients_are_logged_but_still_applied_if_on_nonfinite_is_set_to_warn(job):
    for result in job.run("nonfinite", 2, mode="plain", poisoned=[1], steps=2, on_nonfinite="warn"):
        assert commits_of(result) == [True, True] and torch.tensor(result["weights"]).isnan().any()
    assert "Replica 1 has non-finite gradients in step 1" in job.logs()


def test_gradient_overflows_lower_the_grad_scalers_scale_unless_one_replica_keeps_overflowing(job):
    """A step with an overflow normally commits, so that the GradScaler skips the update and halves its scale.

    If the same replica overflows in many consecutive steps, one step is discarded and the scale stops
    falling.
    """
    first, second = job.run("nonfinite", 2, mode="plain", poisoned=[1, *range(3, 11)], steps=11, scaled=True)
    halvings = [16 - int(math.log2(each["scale"])) for each in first["attempts"]]
    assert halvings == [0, 1, 1, 2, 3, 4, 5, 6, 7, 7, 7, 7]
    assert commits_of(first) == commits_of(second) == [True] * 9 + [False, True, True]
    assert first["weights"] == second["weights"] and torch.tensor(first["weights"]).isfinite().all()


def test_nonfinite_inputs_discard_the_step_and_do_not_corrupt_batch_norm_statistics(job):
    assert job.run("nonfinite_batch_norm") == [[[True, False, False, True], True, [1.0, 0.0]]]


def test_a_batch_that_always_gives_nan_gradients_raises_an_error_that_lists_its_sample_indices(job):
    message = job.run("bad_sample", skips=False)[0]["rejected"]
    assert all(part in message for part in ("8", "11", "non-finite", "skip_bad_batches"))


def test_skip_bad_batches_skips_a_batch_that_always_gives_nan_gradients(job):
    assert job.run("bad_sample", skips=True) == [[*range(8), *range(12, 24)]]


@pytest.mark.release
@pytest.mark.parametrize("with_loader", [True, False])
def test_a_job_resumed_from_a_sharded_checkpoint_matches_one_process(job, with_loader):
    require_fsdp2()
    for steps in (2, 4):
        for weights in job.run("resumable", ranks=2, steps=steps, with_loader=with_loader):
            assert_weights(weights, in_order(steps))


@pytest.mark.parametrize("when", ["forward", "backward"])
def test_an_out_of_memory_error_on_one_rank_discards_one_step_and_weights_match_one_process(job, when):
    for weights, steps_begun in job.run("error_on_one_rank", ranks=2, when=when):
        assert_weights(weights, in_order(4))
        assert steps_begun == 5


def test_weight_decay_skips_a_parameter_that_has_no_gradient_on_any_rank(job):
    assert job.run("sometimes_unused", replicas=2, ranks=2) == [[-0.5, 0.25, 1.0]] * 4


@pytest.mark.parametrize("conjugates", [False, True])
def test_a_complex_parameter_trains_as_in_one_process(job, conjugates):
    model, sgd = reference.complex_model()
    for _ in range(3):
        sgd.zero_grad()
        (sum(reference.complex_loss(model, rank, conjugates) for rank in range(4)) / 4).backward()
        sgd.step()
    for pairs, reals in job.run("complex_parameter", replicas=2, ranks=2, steps=3, conjugates=conjugates):
        assert_weights(pairs, torch.view_as_real(model[0].detach()))
        assert_weights(reals, model[1].detach())


def test_an_extra_backward_on_one_replica_discards_the_step_on_all_replicas(job):
    for commits, weights in job.run("extra_backward", replicas=2):
        assert commits == [True, False, True]
        assert_weights(weights, in_order(2))


def test_prepare_initializes_the_default_process_group_again_after_a_restart_with_the_same_store(job):
    """As under torchrun, the ``TCPStore`` still holds the keys of the previous attempt."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    for attempt in range(2):
        assert job.run("uninitialized", ranks=2, port=store.port, attempt=attempt) == [[-0.5, 1.0, 1.0]] * 2


def test_unevenly_sharded_dtensors_are_loaded_from_a_peer_and_averaged_across_replicas(job):
    assert job.run("raw_dtensors", 2, 2, dims=[0, 0]) == [[list(range(15)), list(range(1, 16))]] * 4


def test_loading_a_peers_dtensor_with_different_sharding_raises_an_error_that_names_it(job):
    job.start("raw_dtensors", 0, 2, dims=[0, 1])
    for result in job.results(job.start("raw_dtensors", 1, 2, dims=[0, 1])):
        assert all(part in result["rejected"] for part in ("table", "Shard(dim=0)", "Shard(dim=1)"))


def test_prepare_raises_an_error_that_names_a_parameter_that_replicas_shard_differently(job):
    job.start("misprepared", 0, 2, error_case="replicas differ")
    for result in job.results(job.start("misprepared", 1, 2, error_case="replicas differ")):
        assert "blocks.0.down.weight" in result["rejected"] and "Shard(dim=1)" in result["rejected"]


@pytest.mark.parametrize(
    ("error_case", "expected_message"),
    [
        ("root not sharded", "blocks.1.up.weight"),
        ("ranks differ", "rank 1"),
        ("optimizer first", "[6, 7]"),
        ("scheduler stepped twice", "scheduler.step()"),
    ],
)
def test_prepare_rejects_setups_that_would_change_the_training_result(job, error_case, expected_message):
    """Each of these errors raises a ``UsageError`` that names its cause.

    The root module is not sharded, ranks have different models, the optimizer was created before sharding, or
    the scheduler is stepped twice.
    """
    if error_case == "scheduler stepped twice":
        require_fsdp2()
    for result in job.run("misprepared", ranks=2, error_case=error_case):
        assert expected_message in result["rejected"]


@pytest.mark.parametrize("variant", ["ddp", "fsdp", "by hand"])
def test_the_ddp_wrapper_matches_one_process_if_the_ranks_within_a_replica_average_gradients(job, variant):
    """ProcGuard's DDP wrapper averages only across replicas.

    Within the replica, the script averages with torch's DDP, with FSDP, or with an explicit ``all_reduce``.
    """
    for weights in job.run("rank_by_rank", ranks=2, variant=variant):
        assert_weights(weights, in_order(2))


@pytest.mark.parametrize(
    ("variant", "expected_message"),
    [
        ("alone", "2 ranks"),
        ("sharded later", "replaced"),
        ("outer", "overwrote"),
        ("outer with views", "overwrote"),
    ],
)
def test_the_ddp_wrapper_rejects_unsupported_multi_rank_setups_and_suggests_prepare(
    job, variant, expected_message
):
    if variant == "sharded later":
        require_fsdp2()
    for result in job.run("rank_by_rank", ranks=2, variant=variant):
        assert expected_message in result["rejected"] and "prepare()" in result["rejected"]


def test_all_gather_values_gives_every_rank_the_python_values_of_all_ranks_even_if_sizes_differ(job):
    expected = [["é" * 300 * rank, rank == 0, [0.1, float("inf")], None] for rank in range(2)]
    assert job.run("gathered_values", ranks=2) == [expected] * 2
