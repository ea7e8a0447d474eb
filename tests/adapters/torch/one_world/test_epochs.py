"""``Checkpointer(loader=...)`` gives each kind of loop the result that it has without ProcGuard."""

from __future__ import annotations

import copy
import logging
import os
from contextlib import suppress
from itertools import pairwise

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.state.data.other_loaders import OtherLoaders
from procguard.adapters.torch.state.script import wrappers
from procguard.errors import UsageError
from tests.adapters.torch.one_world import loops
from tests.adapters.torch.one_world.loops import Loop

pytestmark = pytest.mark.filterwarnings("ignore")
EPOCHS = 2
KINDS = [
    *(pytest.param(each, marks=pytest.mark.slow) for each in loops.LOOPS),
    *(pytest.param(each, marks=pytest.mark.integration) for each in loops.LIBRARY_LOOPS),
]


class Crash(Exception):
    pass


@pytest.fixture(autouse=True)
def own_loader_records(monkeypatch):
    """A resumed job keeps the states of unread loaders after its end, and a reference must not get them."""
    monkeypatch.setattr(OtherLoaders, "current", None)


def plain_result(kind, epochs=EPOCHS):
    loop = kind(lambda place: None)
    loop.run(range(epochs))
    return loop.result()


def saved(kind, directory, reach=lambda place: None, **options):
    loop = kind(reach)
    loaders = [each for each in (loop.loader, *loop.others) if each is not None]
    loop.saver = Checkpointer(directory, loop.model, loop.optimizer, loop.state, loader=loaders, **options)
    return loop


def finish(kind, directory, epochs=EPOCHS):
    loop = saved(kind, directory)
    loop.run(loop.saver.epochs(epochs))
    return loop.result()


def alarms(caplog):
    warnings = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    return [each for each in warnings if not each.startswith(("Resum", "The job in")) or ", but" in each]


@pytest.mark.parametrize("kind", KINDS)
def test_a_loop_keeps_its_result_without_a_fault_and_when_its_limit_is_raised(kind, tmp_path, caplog):
    assert finish(kind, tmp_path) == plain_result(kind)
    assert finish(kind, tmp_path, EPOCHS + 1) == plain_result(kind, EPOCHS + 1)
    assert not alarms(caplog)


def check_crashes_at_every_place(kind, directory, caplog, epochs=EPOCHS):
    places, resumed_steps, result = set(), [], None

    def crash_once(place):
        if place not in places:
            places.add(place)
            raise Crash

    while result is None:
        loop = saved(kind, directory, crash_once, checkpoint_every=1)
        resumed_steps.append(loop.saver.step)
        with suppress(Crash), loop.saver:
            loop.run(loop.saver.epochs(epochs))
            result = loop.result()
    assert result == plain_result(kind, epochs)
    assert all(0 <= after - before <= 2 for before, after in pairwise([*resumed_steps, loop.saver.step]))
    assert not alarms(caplog)


@pytest.mark.parametrize("kind", KINDS)
def test_a_loop_keeps_its_result_with_a_crash_at_every_place(kind, tmp_path, caplog):
    check_crashes_at_every_place(kind, tmp_path, caplog)


class ShufflesToCount(torch.utils.data.SequentialSampler):
    def __len__(self):
        return len(torch.randperm(len(self.data_source)))


class HasNoLength(torch.utils.data.SequentialSampler):
    def __len__(self):
        raise NotImplementedError


@pytest.mark.slow
@pytest.mark.parametrize("sampler", [ShufflesToCount, HasNoLength])
def test_measuring_a_loader_with_persistent_workers_does_not_affect_training(sampler, tmp_path):
    class Validates(Loop):
        def set_up(self):
            rows = loops.Noisy(2)
            workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
            self.validation = DataLoader(rows, 2, sampler=sampler(rows), **workers)

    expected = plain_result(Validates)  # first, because a finished job still follows such loaders
    assert finish(Validates, tmp_path) == expected


class RenewsValidationWorkers(Loop):
    def validate(self):
        self.validation = loops.with_forked_workers()
        super().validate()


@pytest.mark.slow
@pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="After its first pass, a loader that the script will replace looks like one that it will reuse.",
)
def test_a_loop_that_holds_each_epochs_new_persistent_workers_keeps_its_result(tmp_path, caplog):
    check_crashes_at_every_place(RenewsValidationWorkers, tmp_path, caplog)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "resumed_epoch", "warns"),
    [
        (RenewsValidationWorkers, 1, True),
        (RenewsValidationWorkers, 2, False),
        (loops.DropsValidationWorkers, 1, False),
        (loops.PersistentWorkers, 1, False),
    ],
)
def test_a_resume_warns_if_restored_workers_change_the_result(kind, resumed_epoch, warns, tmp_path, caplog):
    expected = plain_result(kind, epochs=4)
    finish(kind, tmp_path, resumed_epoch)
    assert (finish(kind, tmp_path, epochs=4) != expected) == warns
    assert ["has replaced a loader of Noisy" in each for each in alarms(caplog)] == [True] * warns


class Rotating(torch.utils.data.IterableDataset):
    epoch = loaded = 0

    def __iter__(self):
        for index in range(6):
            Rotating.loaded += 1
            yield torch.full((4,), (index + self.epoch) % 6 / 6)

    def set_epoch(self, epoch):
        self.epoch = epoch


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_job_that_resumes_after_its_last_epoch_reads_the_same_batches_afterward(
    is_stream, tmp_path, caplog
):
    class Ordered(Loop):
        def set_up(self):
            sampler = torch.utils.data.DistributedSampler(dataset := loops.Noisy(), 1, 0)
            self.loader = DataLoader(Rotating(), 2) if is_stream else DataLoader(dataset, 2, sampler=sampler)

        def begin_epoch(self, epoch):
            (self.loader.dataset if is_stream else self.loader.sampler).set_epoch(epoch)

    def statistics(loop, epochs):
        loop.run(epochs)
        torch.optim.swa_utils.update_bn(loop.loader, loop.model)
        return loop.result()

    expected = statistics(Ordered(lambda place: None), range(EPOCHS))
    for is_resumed in (False, True):
        Rotating.loaded, loop = 0, saved(Ordered, tmp_path)
        assert statistics(loop, loop.saver.epochs(EPOCHS)) == expected
        assert ("the loop assigns no variables" in caplog.text) == is_resumed
    assert Rotating.loaded == 6 * is_stream
    assert not alarms(caplog)


@pytest.mark.parametrize("kind", KINDS)
def test_running_a_finished_job_again_changes_neither_its_result_nor_its_next_pass(kind, tmp_path, caplog):
    def run(loop, epochs):
        loop.run(epochs)
        return loop.result(), [] if loop.loader is None else list(map(repr, loop.loader))

    expected = run(kind(lambda place: None), range(EPOCHS))
    for _ in range(2):
        loop = saved(kind, tmp_path)
        assert run(loop, loop.saver.epochs(EPOCHS)) == expected
    assert not alarms(caplog)


def test_a_stop_during_validation_repeats_no_batch(tmp_path):
    places = []
    first = saved(Loop, tmp_path, lambda place: place == ("bottom", 0) and first.saver.request_stop())
    with pytest.raises(SystemExit, match="143"):
        first.run(first.saver.epochs(EPOCHS))
    second = saved(Loop, tmp_path, places.append)
    second.run(second.saver.epochs(EPOCHS))
    assert places[:2] == [("top", 1), ("batch", 5)]
    assert second.result() == plain_result(Loop)


def leave_after_an_epoch(loop):
    for epoch in loop.saver.epochs(EPOCHS):
        loop.run([epoch])
        break


def leave_after_a_step(loop):
    for epoch in loop.saver.epochs(EPOCHS):
        for index, batch in enumerate(loop.loader):
            loop.train_batch(epoch, index, batch)
            if loop.saver.step == 3:
                return


def leave_before_a_step(loop):
    for epoch in (each for each in loop.saver.epochs(EPOCHS)):
        for index, batch in enumerate(loop.loader):
            if loop.saver.step == 3:
                return
            loop.train_batch(epoch, index, batch)


@pytest.mark.parametrize(
    ("leave", "step"), [(leave_after_an_epoch, 5), (leave_after_a_step, 3), (leave_before_a_step, 3)]
)
def test_leaving_the_loop_early_saves_without_close(leave, step, tmp_path):
    leave(loop := saved(Loop, tmp_path))
    assert loop.saver.status().checkpoint_step == step
    assert finish(Loop, tmp_path) == plain_result(Loop)


def test_an_error_in_the_loop_is_not_taken_for_a_break(tmp_path):
    loop = saved(Loop, tmp_path)
    with pytest.raises(Crash), loop.saver:
        for epoch in loop.saver.epochs(EPOCHS):
            loop.train(epoch)
            raise Crash
    assert finish(Loop, tmp_path) == plain_result(Loop)


def test_a_restart_after_early_stopping_trains_no_further(tmp_path, monkeypatch):
    monkeypatch.setenv("PROCGUARD_LAUNCH_DIRECTORY", str(tmp_path))
    leave_after_an_epoch(saved(Loop, tmp_path / "run"))
    monkeypatch.setattr(os, "getpid", os.getppid)
    assert finish(Loop, tmp_path / "run") == plain_result(Loop, 1)


def test_a_hyperparameter_that_is_assigned_before_the_loop_stays_in_force(tmp_path):
    leave_after_a_step(saved(Loop, tmp_path))
    loop = saved(Loop, tmp_path)
    loop.optimizer.param_groups[0]["lr"], loop.scheduler.gamma = 0.001, 0.25
    loop.run(loop.saver.epochs(1))
    assert loop.scheduler.get_last_lr() == [0.00025]


def test_another_batch_size_continues_at_the_same_sample(tmp_path):
    seen = []
    for size, last_step in ((2, 2), (4, None)):
        loader = DataLoader(range(12), size)
        saver = Checkpointer(tmp_path, state={"seen": seen}, loader=loader)
        for epoch in saver.epochs(1, 2):
            for index, batch in enumerate(loader, saver.first_batch):
                seen.append((epoch, index, batch[0].item()))
                saver.end_step()
                if saver.step == last_step:
                    saver.close()
                    break
    assert seen == [(1, 0, 0), (1, 1, 2), (1, 1, 4), (1, 2, 8)]


def test_a_loop_over_another_loader_is_saved_between_epochs_with_a_warning(tmp_path, caplog):
    class Unfollowed(Loop):
        def batches(self):
            return loops.shuffled()

    loop = saved(Unfollowed, tmp_path)
    loop.saver.request_stop()
    with pytest.raises(SystemExit, match="143"):
        loop.run(loop.saver.epochs(EPOCHS))
    assert "follow()" in caplog.text
    assert finish(Unfollowed, tmp_path) == plain_result(Unfollowed)


@pytest.mark.slow
def test_a_compiled_update_ends_its_step_and_is_not_compiled_again(tmp_path):
    loop, compiled_at = saved(Loop, tmp_path), []

    def backend(graph, inputs):
        compiled_at.append(len(loop.variables["trained"]))
        return graph

    loop.update = torch.compile(lambda index: loop.optimizer.step(), backend=backend)
    loop.run(loop.saver.epochs(1))
    assert loop.saver.step == 5
    assert max(compiled_at) < 3


@pytest.mark.integration
def test_a_directory_with_the_names_of_fabrics_wrapper_is_resumed(tmp_path, monkeypatch):
    """Release 13b36b59 did not look inside the wrappers."""
    first, second = (loops.Fabric(lambda place: None) for _ in range(2))
    with monkeypatch.context() as patches:
        patches.setattr(wrappers, "inner_model", lambda model: model)
        patches.setattr(wrappers, "inner_optimizer", lambda optimizer: optimizer)
        with Checkpointer(tmp_path, first.model, first.optimizer) as saver:
            first.train(0)
            saver.end_step()
    Checkpointer(tmp_path, second.model, second.optimizer).close()
    saved_state, loaded = (
        [each.model.state_dict(), each.optimizer.state_dict()["state"]] for each in (first, second)
    )
    torch.testing.assert_close(loaded, saved_state, rtol=0, atol=0)


def test_misuse_is_rejected(tmp_path):
    model = torch.nn.Linear(1, 1)
    for loader in (iter([]), [[1, 2]], [torch.ones(2)], 3):
        with pytest.raises(UsageError, match="loader"):
            Checkpointer(tmp_path, model, loader=loader)
    with Checkpointer(tmp_path, model) as saver:
        saver.end_step()
        with pytest.raises(UsageError, match="loader="):
            saver.epochs(1)
    with pytest.raises(UsageError, match="without loader="):
        Checkpointer(tmp_path, model, loader=[])
    loop = saved(Loop, tmp_path / "other")
    with pytest.raises(UsageError, match=r"1\.5"):
        loop.saver.epochs(1.5)
    with pytest.raises(UsageError, match="epochs"), loop.saver:
        loop.run(range(1))


@pytest.mark.slow
@pytest.mark.parametrize("is_forgotten", [False, True])
def test_an_index_that_starts_over_is_mentioned_although_no_step_is_repeated(tmp_path, caplog, is_forgotten):
    leave_after_a_step(saved(Loop, tmp_path))
    loop = saved(Loop, tmp_path)
    for epoch in loop.saver.epochs(1):
        for index, batch in enumerate(loop.loader, 0 if is_forgotten else loop.saver.first_batch):
            loop.train_batch(epoch, index, batch)
    assert ("batch 3, which enumerate() numbers 0" in caplog.text) == is_forgotten


@pytest.mark.slow
@pytest.mark.parametrize("is_custom", [False, True])
def test_another_split_of_a_bare_tensor_is_reported_and_left_unchanged(tmp_path, caplog, is_custom):
    class Custom:
        def __iter__(self):
            return iter(rows.split(2))

    class Bare(Loop):
        def set_up(self):
            self.loader = Custom() if is_custom else DataLoader(rows, 2)

    rows = torch.zeros(10, 4)
    leave_after_a_step(saved(Bare, tmp_path))
    rows = torch.ones(10, 4)
    finish(Bare, tmp_path)
    assert "rank 0 got other data" in caplog.text and rows.all()


@pytest.mark.slow
def test_an_average_that_begins_late_is_named_in_that_epoch(tmp_path, caplog):
    loop = saved(Loop, tmp_path)
    average = torch.optim.swa_utils.AveragedModel(loop.model)
    for epoch in loop.saver.epochs(5):
        loop.run([epoch])
        if epoch == 4:
            average.update_parameters(loop.model)
    assert "Training changes average" in caplog.text


@pytest.mark.slow
def test_a_model_that_each_epoch_copies_is_named(tmp_path, caplog):
    loop = saved(Loop, tmp_path)
    for epoch in loop.saver.epochs(3):
        teacher = copy.deepcopy(loop.model)  # noqa: F841
        loop.run([epoch])
    assert caplog.text.count("Training changes teacher") == 1


EARLY_STOP = """
import os, signal, sys, time, torch
from procguard.adapters.torch import Checkpointer

def preempt_once(place):
    if place == sys.argv[1] and not os.path.exists("preempted"):
        os.mkdir("preempted")
        os.kill(os.getppid(), signal.SIGTERM)
        while place == "after":
            time.sleep(1)
        signal.raise_signal(signal.SIGTERM)

model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(3, 1))
optimizer = torch.optim.SGD(model.parameters())
saver = Checkpointer(None, model, optimizer, loader=loader)
for epoch in saver.epochs(4):
    for batch in loader:
        optimizer.step()
    if epoch == 1:
        preempt_once("before")
        break
preempt_once("after")
print("trained", saver.step)
"""


@pytest.mark.subset("before")
@pytest.mark.slow
@pytest.mark.parametrize("place", ["before", "after"])
def test_a_preemption_around_an_early_stop_does_not_undo_it(job, place):
    def launch():
        return job.launch(EARLY_STOP, "--checkpoint-dir=run", arguments=[place])

    assert launch().wait() == 143
    assert "trained 6" in launch().finish()
    assert "trained 12" in launch().finish()
