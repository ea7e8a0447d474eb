"""Huge gradients in a script that loads its own data, so that ProcGuard cannot repeat the step."""

from __future__ import annotations

import socket

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch import prepare  # noqa: E402
from tests.adapters.torch.repeat_programs import ODD_STEP, STEPS, reference  # noqa: E402

DISCARDED = "The step is discarded"
PROGRAM = "repeat_programs.train_on_own_data"


def clip_norm(parameters):
    torch.nn.utils.clip_grad_norm_(parameters, 10.0)


def clip_values(parameters):
    torch.nn.utils.clip_grad_value_(parameters, 10.0)


def drop_large(parameters):
    for each in parameters:
        each.grad = each.grad if each.grad.norm() < 100 else None


def train(factor_of, options=None, *, clip=lambda parameters: None, uses_iterator=False):
    """Return the weights and buffers after training, with plain PyTorch if there are no ``options``."""
    torch.manual_seed(0)
    data, layers = torch.randn(2 * STEPS, 8, 4), [torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2)]
    model = network = torch.nn.Sequential(*layers, torch.nn.Linear(4, 1))
    optimizer, batches, manager = torch.optim.Adam(network.parameters()), iter(data), None
    if options is not None:
        manager, model, optimizer, _ = prepare(network, optimizer, None, **options)
    torch.manual_seed(1)
    try:
        for step in manager.steps(STEPS) if manager else range(STEPS):
            optimizer.zero_grad()
            loss = (model(next(batches) if uses_iterator else data[step]) - 1).square().mean()
            (loss * factor_of(step)).backward()
            clip(list(network.parameters()))
            optimizer.step()
    finally:
        if manager:
            manager.shutdown()
    return [each.tolist() for each in network.state_dict().values()]


@pytest.mark.parametrize("factor", [1e8, 1e25])
def test_a_huge_error_is_discarded_and_its_replica_is_named(tmp_path, caplog, factor):
    faults = {ODD_STEP: factor}
    assert train(lambda step: faults.pop(step, 1), {"checkpoint_dir": tmp_path}) == train(lambda step: 1)
    (warning,) = [text for text in caplog.messages if DISCARDED in text]
    assert f"step {ODD_STEP}" in warning and f"replica 0 on {socket.gethostname()}" in warning


def test_a_huge_error_in_a_conjugated_gradient_is_discarded(tmp_path):
    def run(faults, options=None):
        torch.manual_seed(0)
        data = torch.randn(STEPS, 4, dtype=torch.cfloat)
        model = torch.nn.ParameterList([torch.randn(4, dtype=torch.cfloat)])
        optimizer, manager, weight = torch.optim.SGD(model.parameters(), 0.01), None, model[0]
        if options:
            manager, _, optimizer, _ = prepare(model, optimizer, None, **options)
        try:
            for step in manager.steps(STEPS) if manager else range(STEPS):
                optimizer.zero_grad()
                ((weight.conj() * data[step] - 1).abs().sum() * faults.pop(step, 1)).backward()
                assert weight.grad.is_conj()
                optimizer.step()
        finally:
            if manager:
                manager.shutdown()
        return weight.tolist()

    assert run({ODD_STEP: 1e8}, {"checkpoint_dir": tmp_path}) == run({})


@pytest.mark.parametrize(
    ("clip", "factor"), [(clip_norm, 1e8), (clip_norm, 1e25), (clip_values, 1e25), (drop_large, 1e8)]
)
def test_a_spike_that_the_script_handles_gives_the_result_of_plain_pytorch(tmp_path, caplog, clip, factor):
    def run(options):
        return train(lambda step: factor if step == ODD_STEP else 1, options, clip=clip, uses_iterator=True)

    assert run({"checkpoint_dir": tmp_path}) == run(None)
    assert DISCARDED not in caplog.text


@pytest.mark.parametrize("steps", [[ODD_STEP], range(ODD_STEP, STEPS)], ids=["spike", "new loss weight"])
def test_an_unclipped_outlier_that_recurs_gives_the_result_of_plain_pytorch(tmp_path, caplog, steps):
    def run(options):
        return train(lambda step: 1e8 if step in steps else 1, options)

    assert run({"checkpoint_dir": tmp_path}) == run(None)
    assert caplog.text.count(DISCARDED) == 1


def test_with_max_retries_of_zero_an_outlier_commits_instead_of_ending_the_job(tmp_path):
    def run(options):
        return train(lambda step: 1e8 if step == ODD_STEP else 1, options)

    assert run({"checkpoint_dir": tmp_path, "max_retries": 0}) == run(None)


def run_replicas(job, ranks, **options):
    """Return the states of all ranks of two replicas, and whether each replica has discarded a step."""
    groups = [job.start(PROGRAM, each, ranks, replicas=2, **options) for each in range(2)]
    states = [each["state"] for each in job.results([rank for group in groups for rank in group])]
    return states, [any(DISCARDED in rank.log.read_text() for rank in group) for group in groups]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (2, {"mode": "ddp"}),
        pytest.param(2, {"mode": "fsdp"}, marks=pytest.mark.release),
        pytest.param(1, {"use_async_quorum": True, "init_sync": False}, marks=pytest.mark.release),
    ],
)
def test_no_replica_applies_another_ones_huge_error(job, ranks, options):
    states, has_discarded = run_replicas(job, ranks, factor=1e25, checkpoint_dir="checkpoints", **options)
    assert states == [pytest.approx(reference(STEPS), rel=1e-9, abs=1e-12)] * 2 * ranks
    assert has_discarded == [False, True]


@pytest.mark.slow
def test_a_recurring_error_whose_norm_overflows_is_excluded(job):
    states, _ = run_replicas(job, 1, factor=1e200, is_stuck=True, checkpoint_dir="checkpoints")
    assert states == [pytest.approx(reference(STEPS), abs=0.01)] * 2
    assert "excluded from the average" in job.logs()


@pytest.mark.slow
def test_a_discarded_spike_in_the_data_leaves_no_trace_in_a_peers_dropout_or_batch_norm(job):
    options = {"factor": 1e8, "is_stuck": True, "is_random": True}
    expected, _ = run_replicas(job, 1, check_outliers=False, job_id=job.directory.name, **options)
    assert run_replicas(job, 1, checkpoint_dir="checkpoints", **options) == (expected, [False, True])
