"""One rank, whose launcher is a snapshot server in the test's process."""

from __future__ import annotations

import os
from contextlib import closing, suppress

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.one_world.nan.rules import Continue, GoBack, Incident, NanRules
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.one_world.in_launcher import server  # noqa: F401
from tests.harness.waiting import until

pytestmark = pytest.mark.slow


class Exited(BaseException):
    """Stands in for ``os._exit``, which no handler of errors can intercept."""


@pytest.fixture
def launcher(request, monkeypatch):
    def exit_worker(code):
        raise Exited

    def answer(reason):
        running.reasons.append(reason)
        running.answer_restart(running.obstacle)

    running = request.getfixturevalue("server")
    running.reasons, running.obstacle, running.on_restart_request = [], "", answer
    monkeypatch.setattr(os, "_exit", exit_worker)
    return running


def train(directory, faults, snapshot_every=1, spoils_momentum_at=None, last_step=12):
    """``faults`` has a value for one element of the gradient, by step. Also returns the resumed step."""
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    first = None
    with suppress(Exited), Checkpointer(directory, model, optimizer, snapshot_every=snapshot_every) as saver:
        first = saver.step
        for step in range(first + 1, last_step + 1):
            optimizer.zero_grad()
            model(torch.randn(2, 4)).softmax(1)[:, 0].sum().backward()
            model.weight.grad[3, 3] += faults.get(step, 0)
            optimizer.step()
            if step == spoils_momentum_at:
                optimizer.state[model.bias]["momentum_buffer"][0] = torch.nan
            saver.end_step()
    return first, model.weight.tolist()


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize(("every", "resumed"), [(1, 7), (4, 4), (5, 5)])
def test_no_snapshot_holds_a_single_wrong_element(tmp_path, launcher, caplog, value, every, resumed):
    train(tmp_path / "run", {8: value}, every)
    assert train(tmp_path / "run", {}, every) == (resumed, train(tmp_path / "healthy", {})[1])
    assert len(launcher.reasons) == 1 and "differ" not in caplog.text


def test_a_snapshot_whose_optimizer_state_has_caused_the_nan_is_dropped(tmp_path, launcher, monkeypatch):
    train(tmp_path / "run", {}, spoils_momentum_at=8)
    request_restart = Snapshotter.request_restart

    def request_and_close(snapshots, reason):
        with closing(snapshots):  # as the exit of a real worker would
            request_restart(snapshots, reason)

    monkeypatch.setattr(Snapshotter, "request_restart", request_and_close)
    train(tmp_path / "run", {})
    assert train(tmp_path / "run", {}) == (7, train(tmp_path / "healthy", {})[1])


def test_a_nan_in_the_first_step_after_a_resume_goes_back_to_the_resumed_state(tmp_path, launcher):
    train(tmp_path / "run", {}, last_step=5)
    train(tmp_path / "run", {6: torch.nan})
    assert len(launcher.reasons) == 1
    assert train(tmp_path / "run", {}) == (5, train(tmp_path / "healthy", {})[1])


@pytest.mark.parametrize("buffers", [0, 2])
def test_a_nan_that_the_script_repairs_is_neither_a_fault_nor_saved(tmp_path, launcher, buffers):
    model = nn.Linear(4, 4)
    options = {"checkpoint_every": 1, "keep_checkpoints": 20, "snapshot_buffers": buffers}
    with Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters()), **options) as saver:
        for step in range(1, 13):
            nn.init.constant_(model.weight, torch.nan if step in (5, 6, 7) else step)
            saver.end_step()
    assert saver.step == 12 and not launcher.reasons and not any(launcher.warnings.values())
    assert {5, 6, 7}.isdisjoint(CheckpointDirectory(tmp_path).steps())


def test_a_nan_at_a_later_step_is_another_fault(tmp_path, launcher):
    for step in (5, 7, 12):
        train(tmp_path, {step: torch.nan}, 100)
    assert len(launcher.reasons) == 3


def test_a_nan_that_returns_is_reported_also_by_a_later_launch(tmp_path, launcher):
    for _ in range(2):
        train(tmp_path, {6: torch.nan}, 4)
    assert len(launcher.reasons) == 1 and CheckpointDirectory(tmp_path).steps() == [12, 5]
    until(lambda: "at step 6, also when it was repeated" in str(launcher.warnings))
    train(tmp_path, {})
    until(lambda: "at step 6, before the step" in str(launcher.warnings))
    assert "step-000000005" in str(launcher.warnings)


def test_training_continues_if_no_restart_is_allowed(tmp_path, launcher, caplog):
    launcher.obstacle = "no restart is left"
    train(tmp_path, {6: torch.nan})
    assert "at step 6, and the job cannot go back, because no restart is left" in caplog.text
    assert CheckpointDirectory(tmp_path).steps() == [12, 5]


@pytest.mark.parametrize(
    ("step", "is_sampled", "effect"), [(14, True, GoBack), (14, False, Continue), (15, True, Continue)]
)
def test_a_nan_that_the_first_attempt_would_have_seen_earlier_is_another_fault(step, is_sampled, effect):
    rules = NanRules(10, Incident(10, 15))
    assert type(rules.found_nan(step, has_saved_state=True, is_sampled=is_sampled)) is effect


@pytest.mark.parametrize("is_source", [True, False])
def test_a_repeated_step_shows_whether_the_nan_began_in_this_ranks_backward_pass(
    tmp_path, launcher, is_source
):
    for retries_nan in (False, True):
        launcher.begin_attempt(has_buffers=True, retries_nan=retries_nan)
        model = nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with suppress(Exited), Checkpointer(tmp_path, model, optimizer, snapshot_every=4) as saver:
            for step in range(saver.step + 1, 13):
                optimizer.zero_grad()
                model(
                    torch.full([4], torch.nan if step == 6 and is_source else 1.0)
                ).square().sum().backward()
                if step == 6:  # as the average with another rank would
                    model.weight.grad.fill_(torch.nan)
                optimizer.step()
                saver.end_step()
    assert len(launcher.reasons) == 2 and launcher.nan_gradients == {0: is_source}
