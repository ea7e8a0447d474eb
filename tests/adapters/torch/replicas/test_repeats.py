"""Outliers and audits, with real replicas. See ``repeat_programs.train`` for the options."""

from __future__ import annotations

import socket
import threading

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch import prepare  # noqa: E402
from procguard.errors import UsageError  # noqa: E402
from procguard.snapshots.directory import CheckpointDirectory  # noqa: E402
from tests.adapters.torch.repeat_programs import ODD_SAMPLE, ODD_STEP, STEPS, reference  # noqa: E402
from tests.harness.waiting import until  # noqa: E402

slow = pytest.mark.slow
BLAME = "computed wrong gradients"


def start(job, replicas, ranks=1, **options):
    program = "repeat_programs.train"
    return [job.start(program, each, ranks, replicas=replicas, **options) for each in range(replicas)]


def run(job, replicas, ranks=1, **options):
    """Return the results of all ranks, and each replica's log."""
    groups = start(job, replicas, ranks, **options)
    results = job.results([rank for group in groups for rank in group])
    return results, ["".join(rank.log.read_text() for rank in group) for group in groups]


def assert_state(results, expected):
    for result in results:
        assert result["state"] == pytest.approx(expected, rel=1e-9, abs=1e-12)


@pytest.mark.subset("2-1-plain")
@pytest.mark.parametrize(
    ("replicas", "ranks", "mode"),
    [
        (2, 1, "plain"),
        pytest.param(1, 2, "ddp", marks=slow),
        pytest.param(2, 2, "fsdp", marks=slow),
        pytest.param(3, 2, "plain", marks=slow),
    ],
)
def test_a_large_error_is_blamed_on_its_replica_and_never_applied(job, replicas, ranks, mode):
    options = {"check_outliers": None, "checkpoint_dir": "checkpoints", "factor": 1e8}
    results, logs = run(job, replicas, ranks, mode=mode, faults=[8], **options)
    assert_state(results, reference(STEPS))
    assert [log.count(f"{BLAME} in step 8") for log in logs] == [0] * (replicas - 1) + [1]
    assert results[0]["repeats"] == {"8": 1 if replicas > 1 else 2}


@pytest.mark.release
@pytest.mark.parametrize(("ranks", "mode"), [(1, "plain"), pytest.param(2, "fsdp", marks=slow)])
def test_an_error_whose_norm_overflows_is_blamed_on_its_replica_and_never_applied(job, ranks, mode):
    options = {"check_outliers": None, "checkpoint_dir": "checkpoints", "factor": 1e200}
    results, logs = run(job, 2, ranks, mode=mode, faults=[8], **options)
    assert_state(results, reference(STEPS))
    assert [log.count(f"{BLAME} in step 8") for log in logs] == [0, 1]


@pytest.mark.subset("1-1-0-None")
@slow
@pytest.mark.parametrize(
    ("replicas", "ranks", "workers", "audit_every"), [(1, 1, 0, None), (2, 1, 1, 5), (2, 2, 0, 3)]
)
def test_repeats_do_not_change_a_healthy_job_with_dropout_augmentation_and_batch_norm(
    job, replicas, ranks, workers, audit_every
):
    options = {"is_random": True, "has_odd_sample": True, "workers": workers}
    unchecked, _ = run(job, replicas, ranks, check_outliers=False, job_id=f"{job.directory.name}", **options)
    results, logs = run(job, replicas, ranks, audit_every=audit_every, **options)
    for result, expected in zip(results, unchecked, strict=True):
        assert_state([result], expected["state"])
    audited = range(audit_every - 1, STEPS, audit_every) if audit_every else ()
    assert results[0]["repeats"] == {str(step): 1 for step in (ODD_STEP, *audited)}
    (warning,) = [line for line in "".join(logs).splitlines() if "the data is the cause" in line]
    assert f" {ODD_SAMPLE}" in warning and BLAME not in "".join(logs)


@pytest.mark.release
@pytest.mark.parametrize(
    ("repairs", "ranks", "mode"),
    [
        (True, 1, "plain"),
        pytest.param(True, 2, "fsdp", marks=slow),
        pytest.param(False, 2, "plain", marks=slow),
    ],
)
def test_a_nan_on_one_replica_discards_the_step_only_if_the_script_leaves_it(job, repairs, ranks, mode):
    results, _ = run(job, 2, ranks, mode=mode, faults=[8], factor="nan", repairs=repairs)
    assert_state(results, reference(STEPS, zeroed=8 if repairs else None))
    assert results[0]["repeats"] == ({} if repairs else {"8": 1})


@slow
def test_a_replica_that_is_always_wrong_is_quarantined(job):
    healthy, _ = start(job, 2, faults=[8], is_stuck=True, min_replica_size=1)
    results = job.results(healthy)
    assert_state(results, reference(STEPS))
    assert results[0]["replicas"][7:9] == [2, 1]


@pytest.mark.release
@slow
def test_a_replica_that_is_always_wrong_exits_if_it_cannot_be_quarantined(job):
    options = {"faults": [8], "is_stuck": True}
    healthy, faulty = start(job, 2, **options)
    for next_options in (options, {}):  # a restart on the same device, and then a replacement
        job.wait(faulty)
        assert faulty[0].returncode == 94, job.logs()
        faulty = job.start("repeat_programs.train", 1, replicas=2, **next_options)
    assert_state(job.results(healthy + faulty), reference(STEPS))


@slow
@pytest.mark.parametrize("replicas", [1, 2])
def test_an_audit_finds_an_error_of_one_percent(job, replicas):
    results, logs = run(job, replicas, faults=[5], factor=1.01, audit_every=6)
    assert_state(results, reference(STEPS))
    assert [BLAME in log for log in logs] == [False] * (replicas - 1) + [True]
    assert results[0]["repeats"] == {"5": 2, "11": 1}


@slow
def test_a_script_with_its_own_generator_gets_a_warning_instead_of_blame(job):
    _, logs = run(job, 2, own_noise=True, audit_every=6)
    assert all(log.count("cannot be checked") == 1 and BLAME not in log for log in logs), logs


@slow
def test_a_job_in_which_only_one_replica_checks_keeps_training(job):
    options = {"replicas": 2, "has_odd_sample": True}
    ranks = [job.start("repeat_programs.train", i, check_outliers=not i, **options)[0] for i in range(2)]
    assert [each["repeats"] for each in job.results(ranks)] == [{}, {}]
    assert "another replica has no gradient checks" in job.logs()


def prepared(loader=None, **options):
    model = torch.nn.Linear(2, 1)
    return prepare(model, torch.optim.SGD(model.parameters(), 1e-6), loader, **options)


@pytest.mark.parametrize(
    ("has_loader", "options", "why"), [(False, {}, "its own data"), (True, {"max_retries": 0}, "max_retries")]
)
def test_a_step_that_cannot_be_repeated_commits_with_a_warning(caplog, has_loader, options, why):
    data = torch.utils.data.DataLoader(torch.ones(9, 2)) if has_loader else None
    manager, model, optimizer, loader = prepared(data, check_outliers=True, **options)
    try:
        for step in manager.steps(9):
            optimizer.zero_grad()
            (model(loader.take() if loader else torch.ones(2)) * (1000 if step == 7 else 1)).backward()
            assert optimizer.step()
    finally:
        manager.shutdown()
    (warning,) = [text for text in caplog.messages if "gradient norm" in text]
    assert "step 7" in warning and why in warning


def test_by_default_a_run_of_outliers_commits_is_reported_once_and_keeps_an_earlier_checkpoint(
    caplog, tmp_path
):
    data = torch.utils.data.DataLoader(torch.ones(60, 2))
    manager, model, optimizer, loader = prepared(data, checkpoint_dir=tmp_path, checkpoint_every=5)
    try:
        for step in manager.steps(60):
            optimizer.zero_grad()
            (model(loader.take()) * (1000 if step in (22, 24, 26) else 1)).backward()
            assert optimizer.step()
            if step % 5 == 0:  # a checkpoint is skipped while another one is being written
                until(lambda step=step: not step or (tmp_path / f"step-{step:09d}.dcp").exists())
                until(lambda: not any(each.name == "procguard-writer" for each in threading.enumerate()))
    finally:
        manager.shutdown()
    (warning,) = [text for text in caplog.messages if "gradient norm" in text]
    assert all(each in warning for each in ("step 22", "replica 0", socket.gethostname(), "samples 22"))
    steps = CheckpointDirectory(tmp_path).steps()
    assert len(steps) == 4 and min(steps[:3]) > 26 and 15 <= steps[3] <= 22


def test_an_error_whose_norm_overflows_is_not_taken_for_a_grad_scalers_overflow():
    data, factors = torch.utils.data.DataLoader(torch.ones(9, 2)), {7: 1e25}
    manager, model, optimizer, loader = prepared(data, check_outliers=True)
    scaler, initial = torch.amp.GradScaler("cpu"), model.bias.item()
    try:
        for step in manager.steps(9):
            optimizer.zero_grad()
            scaler.scale(model(loader.take()) * factors.pop(step, 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    finally:
        manager.shutdown()
    assert model.bias.item() == pytest.approx(initial - 9e-6, abs=5e-7)


@pytest.mark.parametrize("max_norm", [None, 10.0])
def test_an_error_whose_norm_overflows_is_not_taken_for_repaired_gradients(tmp_path, max_norm):
    """Its gradients are finite without any repair, and clipping by an infinite norm turns them into zeros."""
    data, factors = torch.utils.data.DataLoader(torch.ones(9, 2)), {7: 1e25}
    manager, model, optimizer, loader = prepared(data, checkpoint_dir=tmp_path)
    initial = model.bias.item()
    try:
        for step in manager.steps(9):
            optimizer.zero_grad()
            (model(loader.take()) * factors.pop(step, 1)).backward()
            if max_norm:
                torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
            optimizer.step()
    finally:
        manager.shutdown()
    assert model.bias.item() == pytest.approx(initial - 9e-6, abs=5e-7)


@pytest.mark.parametrize("faulty_step", [1, 7])
def test_an_explicit_exclusion_discards_an_overflowing_norm_that_cannot_be_repeated(tmp_path, faulty_step):
    manager, model, optimizer, _ = prepared(checkpoint_dir=tmp_path, on_nonfinite="exclude")
    initial, factors = model.bias.item(), {faulty_step: 1e25}
    try:
        for step in manager.steps(9):
            optimizer.zero_grad()
            (model(torch.ones(2)) * factors.pop(step, 1)).backward()
            optimizer.step()
    finally:
        manager.shutdown()
    assert model.bias.item() == pytest.approx(initial - 9e-6, abs=5e-7)


@pytest.mark.parametrize("counts_attempts", [False, True])
def test_infinite_gradients_that_the_script_clips_give_the_result_of_plain_pytorch(tmp_path, counts_attempts):
    data = torch.utils.data.DataLoader(torch.ones(9, 2))
    manager, model, optimizer, loader = prepared(data, checkpoint_dir=tmp_path)
    initial = model.bias.item()
    try:
        for step in range(9) if counts_attempts else manager.steps(9):
            optimizer.zero_grad()
            (model(loader.take()) * (float("inf") if step == 7 else 1)).backward()
            torch.nn.utils.clip_grad_value_(model.parameters(), 5.0)
            optimizer.step()
    finally:
        manager.shutdown()
    assert model.bias.item() == pytest.approx(initial - 13e-6, abs=5e-7)


@pytest.mark.parametrize("stops", [[6], [6, 7]])
@pytest.mark.parametrize(("factor", "repeats"), [(1e12, 1), (1e3, 0)])
def test_right_after_a_resume_only_an_unexplained_outlier_is_repeated(tmp_path, stops, factor, repeats):
    factors, attempts, initial = {stops[-1]: factor}, 0, None
    for stop in [*stops, 9]:
        data = torch.utils.data.DataLoader(torch.ones(9, 2))
        manager, model, optimizer, loader = prepared(data, checkpoint_dir=tmp_path)
        initial = model.bias.item() if initial is None else initial
        try:
            for step in manager.steps(stop):
                attempts += 1
                optimizer.zero_grad()
                (model(loader.take()) * factors.pop(step, 1)).backward()
                optimizer.step()
        finally:
            manager.shutdown()
    assert attempts == 9 + 2 * repeats
    assert model.bias.item() == pytest.approx(initial - 8e-6 - (1 if repeats else factor) * 1e-6, abs=5e-7)


def test_a_loss_scale_that_grows_until_the_norm_overflows_repeats_no_step(tmp_path):
    data = torch.utils.data.DataLoader(torch.ones(24, 2))
    manager, model, optimizer, loader = prepared(data, checkpoint_dir=tmp_path)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**60, growth_interval=3)
    initial = model.bias.item()
    try:
        for _ in range(24):
            optimizer.zero_grad()
            scaler.scale(model(loader.take())).backward()
            scaler.step(optimizer)
            scaler.update()
        assert (manager.current_step(), scaler.get_scale()) == (24, 2.0**68)
    finally:
        manager.shutdown()
    assert model.bias.item() == pytest.approx(initial - 24e-6, abs=9e-7)


@pytest.mark.parametrize(
    "options",
    [
        {"audit_every": 0},
        {"audit_every": 1.5},
        {"check_outliers": "no"},
        {"audit_every": 5, "use_async_quorum": True},
        {"check_outliers": True, "on_nonfinite": "ignore"},
    ],
)
def test_invalid_options_are_rejected_by_name(options):
    with pytest.raises(UsageError, match=next(iter(options))):
        prepared(**options)
