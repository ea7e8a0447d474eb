"""ProcGuard's replacement for Hugging Face's ``Accelerator``, tested in one process.

A replica is one data-parallel copy of the model. A replica that is behind heals: it loads the training state
of an up-to-date replica. ``test_framework_reference`` covers several ranks and real process failures.
"""

from __future__ import annotations

import copy
import json
import uuid
from types import SimpleNamespace

import pytest

from procguard.errors import UsageError
from tests.adapters.first_replica import KILLED, FirstReplica

accelerate = pytest.importorskip("accelerate")

import torch  # noqa: E402
from accelerate.state import AcceleratorState, GradientState  # noqa: E402
from accelerate.utils import ProjectConfiguration  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

from procguard.adapters.accelerate import Accelerator, seeding, set_seed  # noqa: E402
from procguard.adapters.torch.replicas.loop.guesses import schedule_counts_batches  # noqa: E402

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by Accelerate and torch


def exponential(sgd):
    return torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9)


@pytest.fixture
def setup(lighthouse_address, monkeypatch):
    """Return a function that prepares a linear model on 12 samples in batches of 2, in a new job."""
    made = []

    def setup(kind=Accelerator, data=None, schedule=exponential, **options):
        monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", lighthouse_address)
        monkeypatch.setenv("PROCGUARD_JOB_ID", uuid.uuid4().hex)
        accelerator = kind(cpu=True, **options)
        made.append(accelerator)
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        parts = model, sgd, data or DataLoader(range(12), 2), schedule(sgd)
        names = "model", "optimizer", "loader", "scheduler"
        return SimpleNamespace(
            accelerator=accelerator, **dict(zip(names, accelerator.prepare(*parts), strict=True))
        )

    AcceleratorState._reset_state(reset_partial_state=True)
    yield setup
    for each in made:
        each.end_training()
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    vars(seeding.last_seed).update(vars(seeding.Seed()))


def train(run, epochs, before_backward=lambda: None, after_epoch=lambda epoch: None):
    """Run Accelerate's standard loop and return the number of steps that it counts."""
    steps, accelerator = 0, run.accelerator
    for epoch in epochs:
        for batch in run.loader:
            with accelerator.accumulate(run.model):
                loss = (run.model(batch[:, None] / 12) - 1).square().mean()
                before_backward()
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(run.model.parameters(), 2.0)
                run.optimizer.step()
                run.scheduler.step()
                run.optimizer.zero_grad()
            steps += accelerator.sync_gradients
        after_epoch(epoch)
    return steps


def assert_same(run, other):
    torch.testing.assert_close(run.model.state_dict(), other.model.state_dict())
    assert run.scheduler.get_last_lr() == pytest.approx(other.scheduler.get_last_lr())


@pytest.mark.parametrize("options", [{"gradient_accumulation_steps": 3}, {"global_batch_size": 6}])
def test_training_with_failed_and_retried_steps_gives_the_same_weights_as_plain_accelerate(setup, options):
    plain = setup(accelerate.Accelerator, gradient_accumulation_steps=3)
    assert train(plain, range(2)) == 4
    GradientState._reset_state()
    run = setup(**options)

    def fail():
        if run.accelerator.manager.steps_begun() % 2:
            run.accelerator.manager.report_error(RuntimeError("injected"))

    assert train(run, range(2), fail) == 4
    assert run.accelerator.manager.steps_begun() == 8
    assert_same(run, plain)


def test_a_replica_that_heals_into_the_last_epoch_trains_and_checkpoints_only_that_epoch(
    setup, tmp_path, monkeypatch
):
    """The loop is a plain ``for epoch in range(3)``. It ends with the same weights as the other replica."""

    def after_epoch(run, epoch):
        run.scheduler.step()
        run.accelerator.save_state(tmp_path / str(id(run)) / str(epoch))

    ahead = setup()
    train(ahead, range(2), after_epoch=lambda epoch: after_epoch(ahead, epoch))
    state = copy.deepcopy(ahead.accelerator.manager._state.save())
    train(ahead, [2], after_epoch=lambda epoch: after_epoch(ahead, epoch))

    behind = setup()
    manager = behind.accelerator.manager
    start_quorum = manager.start_quorum

    def heal():
        monkeypatch.setattr(manager, "start_quorum", start_quorum)
        manager._state.load(state)
        start_quorum()

    monkeypatch.setattr(manager, "start_quorum", heal)
    assert train(behind, range(3), after_epoch=lambda epoch: after_epoch(behind, epoch)) == 6
    assert_same(behind, ahead)
    assert [path.name for path in (tmp_path / str(id(behind))).iterdir()] == ["2"]


@pytest.mark.parametrize("accumulation_steps", [1, 2])
def test_loader_epochs_skips_the_completed_epochs_after_a_replica_heals(
    setup, monkeypatch, accumulation_steps
):
    """``loader.epochs()`` jumps to the job's current epoch instead of yielding epochs without batches."""
    ahead = setup(gradient_accumulation_steps=accumulation_steps)
    train(ahead, range(2))
    state = copy.deepcopy(ahead.accelerator.manager._state.save())
    train(ahead, [2])

    behind, batches = setup(gradient_accumulation_steps=accumulation_steps), [0]
    manager = behind.accelerator.manager
    start_quorum = manager.start_quorum

    def heal():
        monkeypatch.setattr(manager, "start_quorum", start_quorum)
        manager._state.load(state)
        start_quorum()

    def count():
        batches[-1] += 1

    monkeypatch.setattr(manager, "start_quorum", heal)
    train(behind, behind.loader.epochs(3), count, lambda epoch: batches.append(0))
    assert batches[:-1] == [accumulation_steps, 6]
    assert_same(behind, ahead)


def test_automatically_named_checkpoints_respect_total_limit_and_can_be_resumed(setup, tmp_path):
    """A resumed run ends with the weights of the original run, and only the newest checkpoints are kept.

    Saving over an existing numbered checkpoint raises ``UsageError``.
    """

    def new_run():
        config = ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True, total_limit=2)
        return setup(project_config=config)

    first = new_run()
    train(first, range(3), after_epoch=lambda _: first.accelerator.save_state())
    train(first, [3])
    second = new_run()
    second.accelerator.project_configuration.iteration = 2
    with pytest.raises(UsageError, match="checkpoint_2"):
        second.accelerator.save_state()
    second.accelerator.load_state()
    assert second.accelerator.skip_first_batches(second.loader, 3) is second.loader
    assert train(second, second.loader.epochs(4), after_epoch=lambda _: second.accelerator.save_state()) == 6
    assert_same(second, first)
    assert {path.name for path in (tmp_path / "checkpoints").iterdir()} == {"checkpoint_2", "checkpoint_3"}


def test_save_state_does_not_delete_unrelated_files_in_the_output_directory(setup, tmp_path):
    notes, run = tmp_path / "run" / "notes.txt", setup()
    notes.parent.mkdir()
    notes.write_text("kept")
    train(run, range(2), after_epoch=lambda _: run.accelerator.save_state(notes.parent))
    assert notes.read_text() == "kept"
    assert json.loads((notes.parent / "procguard_state.json").read_text())["step"] == 12


def test_a_replica_becomes_the_main_process_when_the_main_replica_is_killed(setup, tmp_path, monkeypatch):
    """Before the kill, this replica writes no files. Afterward, it writes the checkpoint that it skipped."""
    first, run = FirstReplica(monkeypatch), setup()
    accelerator = run.accelerator
    on_main = accelerator.on_main_process(lambda: "called")
    train(run, [0])
    accelerator.save_state(tmp_path / "state")
    accelerator.save({}, tmp_path / "file")
    assert (accelerator.is_main_process, on_main(), [*tmp_path.iterdir()]) == (False, None, [])
    first.ends(KILLED)
    assert (accelerator.is_main_process, on_main()) == (True, "called")
    accelerator.end_training()
    assert (tmp_path / "state" / "model.safetensors").exists()


def test_request_stop_ends_a_multi_epoch_training_loop_during_the_first_epoch(setup):
    run = setup()
    assert 0 < train(run, run.loader.epochs(5), run.accelerator.manager.request_stop) < 6


def test_set_seed_gives_replicas_different_random_numbers_only_if_device_specific(setup, monkeypatch):
    def first_random_number(replica, device_specific):
        monkeypatch.setenv("REPLICA_GROUP_ID", str(replica))
        set_seed(7, device_specific)
        return torch.rand(()).item()

    assert first_random_number(0, False) == first_random_number(1, False)
    assert first_random_number(0, True) == first_random_number(0, True) != first_random_number(1, True)


def test_only_the_first_prepared_data_loader_is_sharded_across_replicas(setup):
    """A second loader yields all of its batches, and calling ``backward`` on them raises ``UsageError``."""
    run = setup(replicas=2)
    evaluation = run.accelerator.prepare(DataLoader(range(4), 2))
    assert len(run.loader) == 3
    assert [batch.tolist() for batch in evaluation] == [[0, 1], [2, 3]]
    with pytest.raises(UsageError, match="first DataLoader"):
        run.accelerator.backward(run.model(torch.ones(1)))


def test_unsupported_training_loops_raise_a_usage_error(setup):
    """Three kinds of incorrect usage each raise ``UsageError``.

    They are ``optimizer.step()`` without a backward pass, a scheduler that was not passed to ``prepare()``,
    and ``gradient_accumulation_steps`` combined with ``global_batch_size``.
    """
    run = setup()
    next(iter(run.loader))
    with pytest.raises(UsageError, match="backward"):
        run.optimizer.step()
    run = setup()
    run.accelerator._prepared_schedulers.clear()
    with pytest.raises(UsageError, match="scheduler"):
        train(run, [0])
    with pytest.raises(UsageError, match=r"gradient_accumulation_steps=2.*global_batch_size=4"):
        setup(gradient_accumulation_steps=2, global_batch_size=4)


def test_a_prepared_loader_with_a_seeded_generator_shuffles_like_the_original_data_loader(setup):
    def shuffled():
        return DataLoader(range(12), 2, shuffle=True, generator=torch.Generator().manual_seed(5))

    run = setup(data=shuffled())
    assert next(iter(run.loader)).tolist() == next(iter(shuffled())).tolist()


def test_model_zero_grad_between_micro_batches_does_not_lose_accumulated_gradients(setup):
    """With ``global_batch_size``, calling ``model.zero_grad()`` before each backward pass changes nothing.

    Calling it with ``set_to_none=False`` raises ``UsageError``.
    """
    plain, run, zeroing = (setup(global_batch_size=6) for _ in range(3))
    train(plain, range(2))
    train(run, range(2), run.model.zero_grad)
    assert_same(run, plain)
    with pytest.raises(UsageError, match="zero_grad"):
        train(zeroing, range(2), lambda: zeroing.model.zero_grad(set_to_none=False))


def linear(length):
    return lambda sgd: torch.optim.lr_scheduler.LambdaLR(sgd, lambda count: max(0.0, 1 - count / length))


TWO_REPLICAS = {"replicas": 2, "global_batch_size": 4}
"""One replica then trains the steps of two: three per epoch, of the unprepared loader's six batches."""


@pytest.mark.parametrize(
    ("length", "counts", "assumed", "steps"),
    [(12, None, "batches", 6), (9, None, "steps", 9), (12, "steps", None, 12), (12, "batches", None, 6)],
)
def test_a_schedule_gives_the_rates_of_plain_pytorch_and_ends_with_training(
    setup, caplog, length, counts, assumed, steps
):
    run, rates = setup(schedule=linear(length), schedule_counts=counts, **TWO_REPLICAS), []
    run.optimizer.optimizer.register_step_pre_hook(lambda sgd, *_: rates.append(sgd.param_groups[0]["lr"]))
    train(run, run.loader.epochs(steps // 3))
    run.accelerator.end_training()
    assert rates == pytest.approx([0.1 * (1 - step / steps) for step in range(steps)])
    logged = [text for text in caplog.messages if "schedule_counts" in text]
    assert [f"schedule_counts={assumed!r}" in text for text in logged] == [True] * bool(assumed)


@pytest.mark.parametrize(("counts", "rate"), [(None, 1), ("batches", 2)])
def test_a_scheduler_that_is_prepared_later_counts_steps_unless_specified(setup, counts, rate):
    run = setup(schedule_counts=counts, **TWO_REPLICAS)
    run.scheduler = run.accelerator.prepare(linear(12)(run.optimizer.optimizer))
    train(run, [0])
    assert run.scheduler.scheduler.last_epoch == 3 * rate


def test_a_schedule_of_unreadable_length_counts_batches(setup):
    run = setup(**TWO_REPLICAS)
    train(run, [0])
    assert run.scheduler.get_last_lr() == pytest.approx([0.1 * 0.9**6])


@pytest.mark.parametrize(
    ("length", "problem"), [(6, "long before"), (11, None), (13, None), (24, "only at 12")]
)
@pytest.mark.parametrize("kind", ["lambda", "one cycle"])
def test_a_schedule_that_misses_the_end_of_training_by_far_warns_once(setup, caplog, kind, length, problem):
    def one_cycle(sgd):
        return torch.optim.lr_scheduler.OneCycleLR(sgd, 0.1, length)

    run = setup(schedule=linear(length) if kind == "lambda" else one_cycle)
    train(run, run.loader.epochs(2))
    run.accelerator.end_training()
    logged = [text for text in caplog.messages if "schedule_counts" in text]
    assert [problem in text for text in logged] == [True] * bool(problem)


def test_an_unknown_value_of_schedule_counts_is_rejected(setup):
    with pytest.raises(UsageError, match="schedule_counts is 'epochs'"):
        setup(schedule_counts="epochs")


@pytest.mark.parametrize(
    ("length", "batches", "batches_per_step", "expected"),
    [
        *((length, 101, 4, True) for length in (3 * 25, 3 * 26, 303 // 4, 303 // 4 + 1, 303, None)),
        *((length, 101, 4, False) for length in (20, 80, 990)),
        (20, 40, 1, False),
        (20, None, 1, False),
    ],
)
def test_a_length_fits_whole_epochs_however_the_script_rounded_it(
    length, batches, batches_per_step, expected
):
    assert schedule_counts_batches(length, batches, batches_per_step) == expected


@pytest.mark.parametrize(("resumes_with", "warnings"), [("range", 1), ("epochs", 0), ("load_state", 0)])
def test_a_loop_that_may_count_its_own_steps_warns_on_resume(setup, tmp_path, caplog, resumes_with, warnings):
    def start():
        return setup(checkpoint_dir=tmp_path / "checkpoints", manager={"job_id": tmp_path.name})

    first = start()
    train(first, range(1))
    first.accelerator.save_state(tmp_path / "state")
    first.accelerator.end_training()
    assert not caplog.messages
    second = start()
    if resumes_with == "load_state":
        second.accelerator.load_state(tmp_path / "state")
    epochs = {"range": range(3), "epochs": second.loader.epochs(3), "load_state": range(1, 3)}
    assert train(second, epochs[resumes_with]) == 12
    assert sum("current_step()" in text and "loader.epochs(" in text for text in caplog.messages) == warnings


@pytest.mark.parametrize(("options", "batches"), [({}, 6), ({"replicas": None}, 3), ({"replicas": 3}, 2)])
def test_the_loaders_length_assumes_the_launched_replicas_on_request(setup, monkeypatch, options, batches):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    run = setup(**options)
    assert len(run.loader) == batches
    assert run.scheduler.repeat_per_replica == bool(options)
