"""Loops that count for themselves resume like plain PyTorch, or warn once in their first run."""

from __future__ import annotations

import logging
from contextlib import suppress
from itertools import count, cycle, islice
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from torch.utils.data import DataLoader  # noqa: E402

from procguard.adapters.torch import prepare  # noqa: E402
from tests.adapters.torch.reference import Net, loss_of  # noqa: E402

pytestmark = pytest.mark.slow

EPOCHS, BATCHES = 4, 3
STEPS = EPOCHS * BATCHES


def data():
    return DataLoader(range(2 * BATCHES), 2)


def update(model, optimizer, batch):
    optimizer.zero_grad()
    loss_of(model, batch).backward()
    optimizer.step()


def plain():
    net = Net()
    sgd = torch.optim.SGD(net.parameters(), 0.01)
    for batch in [*data()] * EPOCHS:
        update(net, sgd, batch)
    return net.state_dict()


def run(loop, directory, stop_at=None):
    net = Net()
    sgd = torch.optim.SGD(net.parameters(), 0.01)
    manager, model, optimizer, loader = prepare(net, sgd, data(), checkpoint_dir=directory)

    def train(batch):
        update(model, optimizer, batch)
        if manager.batches_committed() == stop_at:
            manager.request_stop()

    with suppress(SystemExit):
        try:
            loop(manager, loader, train)
        finally:
            manager.shutdown()
    return net.state_dict()


def logs_inside_range(manager, loader, train):
    for _ in range(EPOCHS):
        for batch in loader:
            train(batch)
        if loader.epoch >= 2:
            print(manager.current_step())


def next_with_default(manager, loader, train):
    for _ in range(EPOCHS):
        batches = iter(loader)
        while (batch := next(batches, None)) is not None:
            train(batch)


def next_with_except(manager, loader, train):
    for _ in range(EPOCHS):
        batches = iter(loader)
        while True:
            try:
                batch = next(batches)
            except StopIteration:
                break
            train(batch)


def peeks(manager, loader, train):
    batches = iter(loader)
    assert next(batches, None) is not None
    for _ in range(EPOCHS):
        assert next(iter(loader), None) is not None
        for batch in loader:
            train(batch)


def checks_epoch_first(manager, loader, train):
    while loader.epoch < EPOCHS:
        assert [train(batch) for batch in loader]


def peeks_until_a_step(manager, loader, train):
    while manager.current_step() < STEPS:
        train(next(iter(loader)))


def checks_epoch_last(manager, loader, train):
    while True:
        assert [train(batch) for batch in loader]
        if loader.epoch >= EPOCHS:
            break


def checks_step_last(manager, loader, train):
    for _ in count():
        assert [train(batch) for batch in loader]
        if manager.current_step() == STEPS:
            return


def checks_own_epoch_last(manager, loader, train):
    own = SimpleNamespace(epoch=0)
    while True:
        for batch in loader:
            train(batch)
        own.epoch += 1
        if own.epoch >= EPOCHS:
            break


def starts_at_the_step(manager, loader, train):
    for _ in range(manager.current_step() // len(loader), EPOCHS):
        assert [train(batch) for batch in loader]


def registers_its_epoch(manager, loader, train):
    own = {"epoch": 0}
    manager.register_state_dict_fn("own", own.update, own.copy)
    for epoch in range(own["epoch"], EPOCHS):
        assert [train(batch) for batch in loader]
        own["epoch"] = epoch + 1


def restarts_its_iterator(manager, loader, train):
    own, batches = {"step": 0}, iter(loader)
    manager.register_state_dict_fn("own", own.update, own.copy)
    while own["step"] < STEPS:
        try:
            batch = next(batches)
        except StopIteration:
            assert manager.steps_begun(), "the first pass was empty"
            batches = iter(loader)
            batch = next(batches)
        train(batch)
        own["step"] += 1


def stores_before_range(manager, loader, train):
    print(_step := manager.current_step())
    logs_inside_range(manager, loader, train)


def prints_more_before_range(manager, loader, train):
    print(f"{manager.current_step()}, {len(loader)}")
    done = 0
    while done < EPOCHS:
        for batch in loader:
            train(batch)
        done += 1


def counts_from_one(manager, loader, train):
    print(f"{100 * manager.current_step() / STEPS:.0f}% done".upper())
    for _ in range(1, EPOCHS + 1):
        for batch in loader:
            train(batch)


def counts_from_one_at_the_epoch(manager, loader, train):
    for _ in range(loader.epoch + 1, EPOCHS + 1):
        assert [train(batch) for batch in loader]


def subtracts_the_epoch(manager, loader, train):
    for _ in range(EPOCHS - loader.epoch):
        assert [train(batch) for batch in loader]


def counts_the_remaining_epochs(manager, loader, train):
    remaining = EPOCHS - loader.epoch
    for _ in range(remaining):
        assert [train(batch) for batch in loader]


def has_phases(manager, loader, train):
    assert loader.epoch < EPOCHS
    for _, _epoch in enumerate(range(EPOCHS)):
        for phase in ["train", "validate"]:
            for batch in loader if phase == "train" else ():
                train(batch)


def continues_in_a_comprehension(manager, loader, train):
    def train_epoch():
        for batch in loader:
            train(batch)
        return True

    for _seed in range(1):
        trained = [train_epoch() for _ in range(loader.epoch, EPOCHS)]
    assert trained


def logs_before_range(manager, loader, train):
    log = logging.getLogger(__name__)
    log.info("epoch %d", loader.epoch)
    print(manager.current_step())
    logs_inside_range(manager, loader, train)


def leaves_epochs_early(manager, loader, train):
    for _ in range(STEPS):
        for batch in islice(loader, 1):
            train(batch)


def counts_its_batches(manager, loader, train):
    for _ in range(EPOCHS):
        batches = iter(loader)
        for _ in range(len(loader)):
            train(next(batches))


def counts_its_steps(manager, loader, train):
    step = 0
    for _ in range(EPOCHS):
        for batch in loader:
            train(batch)
            step += 1


def peeks_with_break(manager, loader, train):
    for _ in loader:
        break
    logs_inside_range(manager, loader, train)


def takes_in_range(manager, loader, train):
    for _ in range(STEPS):
        train(loader.take())


def warnings(caplog):
    return [each for each in caplog.messages if "loader.epochs(n)" in each and "assumes" in each]


@pytest.mark.parametrize(
    ("loop", "num_warnings"),
    [
        *[(each, 0) for each in (logs_inside_range, next_with_default, next_with_except, peeks)],
        *[(each, 0) for each in (checks_epoch_first, peeks_until_a_step, logs_before_range)],
        *[(each, 1) for each in (checks_epoch_last, checks_step_last, checks_own_epoch_last)],
        *[(each, 0) for each in (starts_at_the_step, registers_its_epoch, stores_before_range)],
        *[(each, 0) for each in (counts_from_one, counts_from_one_at_the_epoch, counts_the_remaining_epochs)],
        *[(has_phases, 0), (continues_in_a_comprehension, 1)],
        *[(each, 1) for each in (restarts_its_iterator, prints_more_before_range, subtracts_the_epoch)],
    ],
)
def test_a_resumed_loop_ends_with_the_weights_of_plain_pytorch(loop, num_warnings, tmp_path, caplog):
    run(loop, tmp_path, stop_at=2 * BATCHES)
    assert len(warnings(caplog)) == num_warnings
    torch.testing.assert_close(run(loop, tmp_path), plain())


@pytest.mark.parametrize("loop", [counts_from_one, counts_from_one_at_the_epoch])
def test_a_loop_variable_of_1_after_one_epoch_is_compared_with_that_of_the_first_run(loop, tmp_path):
    run(loop, tmp_path, stop_at=BATCHES)
    torch.testing.assert_close(run(loop, tmp_path), plain())


@pytest.mark.parametrize(
    "loop",
    [
        leaves_epochs_early,
        counts_its_batches,
        counts_its_steps,
        peeks_with_break,
        takes_in_range,
    ],
)
def test_a_loop_that_would_resume_differently_warns_once_in_its_first_run(loop, tmp_path, caplog):
    torch.testing.assert_close(run(loop, tmp_path), plain())
    assert len(warnings(caplog)) == 1


def test_a_model_can_be_prepared_again_after_shutdown_while_the_old_wrapper_is_alive():
    net, kept = Net(), []
    for _ in range(EPOCHS):
        kept.append(prepare(net, torch.optim.SGD(net.parameters(), 0.01), data()))
        manager, model, optimizer, loader = kept[-1]
        for batch in loader:
            update(model, optimizer, batch)
        manager.shutdown()
    torch.testing.assert_close(net.state_dict(), plain())
    loss_of(kept[0][1], [0]).backward()


def test_cycling_the_loader_warns(tmp_path, caplog):
    run(lambda manager, loader, train: [train(each) for each in islice(cycle(loader), BATCHES)], tmp_path)
    assert caplog.text.count("itertools.cycle(loader)") == 1


def test_a_forward_pass_after_the_update_does_not_cut_an_iteration_of_steps_short(tmp_path):
    def rate_after(stop_at):
        net = Net()
        sgd = torch.optim.SGD(net.parameters(), 0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, 0.5)
        manager, model, optimizer, _ = prepare(net, sgd, None, checkpoint_dir=tmp_path)
        with suppress(SystemExit):
            for step in manager.steps(4):
                update(model, optimizer, torch.arange(2))
                if step == stop_at:
                    manager.request_stop()
                print(loss_of(model, torch.arange(2)))
                scheduler.step()
            manager.shutdown()
        return sgd.param_groups[0]["lr"]

    assert rate_after(stop_at=1) > rate_after(stop_at=None) == 0.01 * 0.5**4
