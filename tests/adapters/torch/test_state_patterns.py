"""With ``prepare()``, one world's ways of keeping state survive a resume and a heal too."""

from __future__ import annotations

import signal
from contextlib import closing, suppress

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import prepare
from tests.adapters.torch import pattern_replica
from tests.adapters.torch.one_world.patterns import PATTERNS, OwnGenerators
from tests.adapters.torch.one_world.test_patterns import ROWS, STEPS, run, with_checkpointer
from tests.harness.forkserver import ForkServer

pytestmark = pytest.mark.slow


def with_prepare(module, after_step, directory, scratch):
    manager, model, optimizer, _ = prepare(
        module,
        module.optimizer(),
        None,
        checkpoint_dir=directory,
        **pattern_replica.options_for(type(module)),
    )
    try:
        for step in manager.steps(STEPS):
            optimizer.zero_grad()
            model(**ROWS[step])["loss"].backward()
            if optimizer.step():
                after_step(step + 1, lambda: manager)
    finally:
        manager.shutdown()


@pytest.mark.parametrize("pattern", PATTERNS)
def test_a_pattern_survives_two_resumes(pattern, tmp_path):
    expected, _ = run(with_checkpointer, pattern, None, tmp_path)
    steps = []
    for stop_at in (3, 6, None):
        weights, trained = run(with_prepare, pattern, tmp_path / "run", tmp_path, stop_at)
        steps += trained
    assert steps == list(range(1, STEPS + 1))
    assert weights == expected


@pytest.fixture(scope="module")
def forkserver():
    modules = "torch._dynamo", pattern_replica.__name__
    with closing(ForkServer("tests.harness.script_forkserver", *modules, OMP_NUM_THREADS="1")) as forkserver:
        yield forkserver


# A heal never copies random numbers, which a test below checks.
@pytest.mark.subset("ConvertedTensors", "ChangingBuffers", "Pruned", "Teacher")
@pytest.mark.parametrize("pattern", [pattern for pattern in PATTERNS if pattern is not OwnGenerators])
def test_a_pattern_survives_a_heal(job, forkserver, patient_lighthouse, pattern):
    def start(replica, role):
        script = job.directory, pattern_replica.__file__, pattern.__name__, role
        place = {"PROCGUARD_LIGHTHOUSE": patient_lighthouse, "PROCGUARD_JOB_ID": pattern.__name__}
        return job.fork(forkserver, *script, REPLICA_GROUP_ID=replica, **place)

    survivor = start(0, "survivor")
    assert start(1, "victim").wait() == -signal.SIGKILL, job.logs()
    replicas = survivor, start(1, "restart")
    job.write("restarted")
    assert job.wait(replicas) == [0, 0], job.logs()
    expected = pattern_replica.train_plainly(pattern)
    assert [replica.events_of("ended")[0]["weights"] for replica in replicas] == [expected] * 2


def train(directory, steps, **options):
    """Train a model whose attribute ``scale`` halves in each step, and return the model."""
    module = nn.Linear(1, 1)
    module.scale = 1.0
    module.constant = torch.tensor(steps)
    module.generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    manager, model, optimizer, _ = prepare(module, optimizer, None, checkpoint_dir=directory, **options)
    for _ in manager.steps(steps):
        optimizer.zero_grad()
        model(torch.rand(1, generator=module.generator)).backward()
        optimizer.step()
        module.scale /= 2
    manager.shutdown()
    return module


def test_by_default_a_resume_leaves_the_attributes_to_the_script(tmp_path):
    train(tmp_path, 3)
    assert train(tmp_path, 5).scale == 1 / 4


def test_another_replicas_state_replaces_no_generator_and_no_constant(tmp_path, patient_lighthouse):
    options = {"lighthouse_addr": patient_lighthouse, "job_id": tmp_path.name, "restore_attributes": True}
    train(tmp_path, 3, replica_id="a", **options)
    model = train(tmp_path, 4, replica_id="b", **options)
    torch.rand(1, generator=(fresh := torch.Generator().manual_seed(0)))
    assert (model.scale, model.constant) == (1 / 16, 4)
    assert torch.equal(model.generator.get_state(), fresh.get_state())


def test_a_replica_can_unfreeze_a_layer_of_another_size_in_its_first_steps(patient_lighthouse, tmp_path):
    module = nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 9))
    module[0].requires_grad_(False)
    before = module[0].bias.item()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    job = {"lighthouse_addr": patient_lighthouse, "job_id": tmp_path.name, "replica_id": "a"}
    manager, model, optimizer, _ = prepare(module, optimizer, None, **job)
    for _ in manager.steps(3):
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        module[0].requires_grad_(True)
    manager.shutdown()
    assert module[0].bias.item() != before


@pytest.mark.parametrize("stop_at", [None, 3])
def test_the_code_at_the_top_of_an_epoch_counts_once(tmp_path, stop_at):
    def train_epochs(epochs, stop_at=None):
        module = nn.Linear(1, 1)
        module.scale = 1.0
        module.batches = 0
        loader = torch.utils.data.DataLoader(torch.ones(2, 1))
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        manager, model, optimizer, loader = prepare(
            module, optimizer, loader, checkpoint_dir=tmp_path, restore_attributes=True
        )
        for _ in loader.epochs(epochs):
            module.scale /= 2
            module.batches = 0
            for batch in loader:
                module.batches += 1
                optimizer.zero_grad()
                model(batch).backward()
                if manager.current_step() + 1 == stop_at:
                    manager.request_stop()
                optimizer.step()
        manager.shutdown()
        return module.scale, module.batches

    with suppress(SystemExit):
        train_epochs(2, stop_at)
    assert train_epochs(3) == (1 / 8, 2)
