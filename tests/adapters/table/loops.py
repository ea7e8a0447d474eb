"""The ways in which scripts write their loop. Each trains ``EPOCHS`` epochs, which are ``STEPS`` steps.

A loop gets a *body*: an object with the script's ``manager`` and ``loader``, and with these methods.

- ``train(batch, epoch)`` trains on a batch, and returns whether that committed a step.
- ``end_epoch()`` is the code between epochs.
- ``register(values)`` makes a dict part of the training state.

The table combines ways to write a training loop with each front end and with restart points: a discarded
step, a resume, a heal and a join, within an epoch and at its boundary. Each cell compares every update's
samples and the final weights with plain PyTorch. ``loader.epochs(n)`` and ``manager.steps(n)`` must be right
without a warning. ``wrong_results`` lists the cells that differ.

``make test-all`` takes one restart point for each script. To select cells, run, for example,
``pytest tests/adapters/table/test_prepare.py --tier=all -k 'range_with_next and resume'``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.adapters.table.cells import Promise, Script
from tests.adapters.table.task import EPOCHS, STEPS, STEPS_PER_EPOCH, Recipe, reference


class Loop(NamedTuple):
    run: Callable
    promise: Promise
    has_epoch: bool


LOOPS: dict[str, Loop] = {}
PAIRED_LOOPS: dict[str, Loop] = {}
"""Loops that go wrong only with a particular body, or only after a resume."""


def loop(promise, *, has_epoch=True, table=LOOPS):
    return lambda function: table.setdefault(function.__name__, Loop(function, promise, has_epoch))


def script(front_end, loop_name, body_class, promise=None):
    """Combine a loop and a body. ``promise`` replaces the one that ``prepare()`` makes for the loop."""
    run_loop, usual_promise, has_epoch = (LOOPS | PAIRED_LOOPS)[loop_name]

    def train(run):
        body = body_class(run)
        run_loop(body)
        body.finish()

    name = f"{front_end}-{loop_name}-{body_class.__name__}"
    return Script(name, train, promise or usual_promise, Recipe(body_class.decay, has_epoch))


def one_epoch(body, epoch):
    for batch in body.loader:
        body.train(batch, epoch)
    body.end_epoch()


@loop(Promise.EXPLICIT)
def epochs(body):
    for epoch in body.loader.epochs(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.EXPLICIT)
def epochs_with_logging_and_an_int(body):
    body.register({"bad_epochs": 1})
    print("starting at", body.manager.current_step(), body.loader.epoch)
    for epoch in body.loader.epochs(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.EXPLICIT)
def epochs_with_next(body):
    for epoch in body.loader.epochs(EPOCHS):
        batches = iter(body.loader)
        while (batch := next(batches, None)) is not None:
            body.train(batch, epoch)
        body.end_epoch()


@loop(Promise.EXPLICIT)
def epochs_with_peeks(body):
    next(iter(body.loader))
    for epoch in body.loader.epochs(EPOCHS):
        next(iter(body.loader))
        one_epoch(body, epoch)


@loop(Promise.EXPLICIT)
def epochs_with_enumerate(body):
    for epoch in body.loader.epochs(EPOCHS):
        for index, batch in body.loader.enumerate():
            assert index == body.manager.current_step() % STEPS_PER_EPOCH
            body.train(batch, epoch)
        body.end_epoch()


@loop(Promise.EXPLICIT)
def steps_with_take(body):
    for step in body.manager.steps(STEPS):
        body.train(body.loader.take(), step // STEPS_PER_EPOCH)


@loop(Promise.EXPLICIT)
def steps_with_endless_generator(body):
    def endless():
        while True:
            yield from body.loader

    batches = endless()
    for step in body.manager.steps(STEPS):
        body.train(next(batches), step // STEPS_PER_EPOCH)


@loop(Promise.EXPLICIT)
def steps_with_stop_iteration(body):
    batches = iter(body.loader)
    for step in body.manager.steps(STEPS):
        try:
            batch = next(batches)
        except StopIteration:
            batches = iter(body.loader)
            batch = next(batches)
        body.train(batch, step // STEPS_PER_EPOCH)


@loop(Promise.RIGHT)
def range_from_zero(body):
    for epoch in range(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_with_next(body):
    for epoch in range(EPOCHS):
        batches = iter(body.loader)
        while (batch := next(batches, None)) is not None:
            body.train(batch, epoch)
        body.end_epoch()


@loop(Promise.RIGHT)
def range_after_a_peek(body):
    next(iter(body.loader))
    for epoch in range(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_with_set_epoch(body):
    print("starting at", body.manager.current_step())
    for epoch in range(EPOCHS):
        body.loader.set_epoch(epoch)
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_after_logging_the_step(body):
    step = body.manager.current_step()
    print(f"starting at {step}, with {len(body.loader)} batches per epoch")
    for epoch in range(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_with_an_unrelated_int(body):
    body.register({"bad_epochs": 1})
    for epoch in range(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_from_a_registered_epoch(body):
    saved = {"epoch": 0}
    body.register(saved)
    for epoch in range(saved["epoch"], EPOCHS):
        one_epoch(body, epoch)
        saved["epoch"] = epoch + 1


@loop(Promise.RIGHT)
def range_from_the_step(body):
    for epoch in range(body.manager.current_step() // STEPS_PER_EPOCH, EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def range_from_loader_epoch(body):
    for epoch in range(body.loader.epoch, EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.RIGHT)
def while_checks_epoch_first(body):
    while body.loader.epoch < EPOCHS:
        one_epoch(body, body.loader.epoch)


@loop(Promise.RIGHT_WHILE_UNFINISHED, has_epoch=False)
def while_checks_epoch_last(body):
    while True:
        results = [body.train(batch, None) for batch in body.loader]
        print("committed", sum(results) / len(results))
        if body.loader.epoch >= EPOCHS:
            break


@loop(Promise.RIGHT, has_epoch=False)
def while_checks_the_step(body):
    while body.manager.current_step() < STEPS:
        for batch in body.loader:
            body.train(batch, None)
            if body.manager.current_step() == STEPS:
                break


@loop(Promise.RIGHT, has_epoch=False)
def while_checks_a_registered_step(body):
    saved = {"step": 0}
    body.register(saved)
    while saved["step"] < STEPS:
        for batch in body.loader:
            saved["step"] += body.train(batch, None)


@loop(Promise.AMBIGUOUS, has_epoch=False)
def while_checks_a_local_step(body):
    done = 0
    while done < STEPS:
        for batch in body.loader:
            done += body.train(batch, None)
            if done == STEPS:
                break


@loop(Promise.AMBIGUOUS, table=PAIRED_LOOPS)
def two_loops_over_epochs(body):
    for epoch in body.loader.epochs(1):
        for batch in body.loader:
            body.train(batch, epoch)
    body.end_epoch()
    for epoch in body.loader.epochs(EPOCHS):
        one_epoch(body, epoch)


@loop(Promise.AMBIGUOUS, table=PAIRED_LOOPS)
def epochs_with_a_peek_at_the_end(body):
    for epoch in body.loader.epochs(EPOCHS):
        for batch in body.loader:
            body.train(batch, epoch)
        for _ in body.loader:
            break
        body.end_epoch()


@loop(Promise.AMBIGUOUS, table=PAIRED_LOOPS)
def range_with_zip(body):
    for epoch in range(EPOCHS):
        for index, batch in zip(range(STEPS), body.loader, strict=False):
            body.train(batch, epoch + body.manager.batches_committed() % STEPS_PER_EPOCH - index)


@loop(Promise.AMBIGUOUS, has_epoch=False, table=PAIRED_LOOPS)
def while_with_own_data(body):
    batches, _ = reference(Recipe())
    while body.manager.current_step() < STEPS:
        body.train(batches[body.manager.current_step()], None)
