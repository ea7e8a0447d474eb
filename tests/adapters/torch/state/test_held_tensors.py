"""A resume or a heal loads into the tensors that the script shares with its optimizer and scheduler."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from procguard import Checkpointer  # noqa: E402
from procguard.adapters.torch import prepare  # noqa: E402
from procguard.adapters.torch.model import held_tensors  # noqa: E402
from procguard.adapters.torch.model.optimizer_state import load_optimizer_state  # noqa: E402

STEPS = 8


class Decay:
    """A scheduler whose ``load_state_dict`` replaces its tensor, as PyTorch's do."""

    def __init__(self, optimizer, factor):
        self.optimizer = optimizer
        self.factor = factor

    def step(self):
        self.factor.mul_(0.8)

    def state_dict(self):
        return {"factor": self.factor}

    def load_state_dict(self, state):
        vars(self).update(state)


class Script:
    """Trains with tensor hyperparameters. The two groups share them, and a warm-up creates the moments."""

    def __init__(self, habit):
        torch.manual_seed(0)
        self.habit = habit
        self.model = torch.nn.Linear(4, 4)
        self.rate = torch.tensor(0.01)
        self.beta = torch.tensor(0.9)
        self.factor = torch.tensor(1.0)
        groups = [{"params": [self.model.weight]}, {"params": [self.model.bias]}]
        self.optimizer = torch.optim.AdamW(groups, self.rate, betas=(self.beta, torch.tensor(0.99)))
        self.scheduler = Decay(self.optimizer, self.factor)
        self.update(self.model, self.optimizer)
        self.moments = dict(self.optimizer.state[self.model.weight])

    def update(self, model, optimizer):
        optimizer.zero_grad()
        (model(torch.ones(2, 4)).square().mean() * self.factor).backward()
        optimizer.step()

    def schedule(self, step):
        if self.habit == "fills":
            self.rate.fill_(0.01 / step)
            self.beta.fill_(0.9 - step / 100)
        elif self.habit == "replaces":
            for group in self.optimizer.param_groups:
                group["lr"] = self.rate / step
        else:
            self.rate.mul_(0.9)
            self.optimizer.param_groups[1]["lr"] = self.rate * 3

    def result(self):
        state = self.optimizer.state[self.model.weight]
        assert all(state[name] is tensor for name, tensor in self.moments.items())
        return [tensor.tolist() for tensor in (*self.model.parameters(), self.rate, self.factor)]


def in_one_world(habit, directory, last_step, *, is_declared=False):
    script = Script(habit)
    state = {"scheduler": script.scheduler} | ({"optimizer": script.optimizer} if is_declared else {})
    optimizer = None if is_declared else script.optimizer
    with Checkpointer(directory, script.model, optimizer, state) if directory else nullcontext() as saving:
        for step in range(saving.step + 1 if saving else 1, last_step + 1):
            script.schedule(step)
            script.update(script.model, script.optimizer)
            script.scheduler.step()
            if saving:
                saving.end_step()
    return script.result()


def with_declared_optimizer(habit, directory, last_step):
    return in_one_world(habit, directory, last_step, is_declared=True)


def with_replicas(habit, directory, last_step):
    script = Script(habit)
    manager, model, optimizer = prepare(
        script.model, script.optimizer, None, scheduler=script.scheduler, checkpoint_dir=directory
    )[:3]
    for step in manager.steps(last_step):
        script.schedule(step + 1)
        script.update(model, optimizer)
    manager.shutdown()
    return script.result()


@pytest.mark.parametrize("habit", ["fills", "replaces", "replaces one"])
@pytest.mark.parametrize("train", [in_one_world, with_declared_optimizer, with_replicas])
def test_two_resumes_end_like_plain_pytorch(tmp_path, train, habit):
    train(habit, tmp_path, last_step=1)
    train(habit, tmp_path, last_step=STEPS // 2)
    assert train(habit, tmp_path, last_step=STEPS) == in_one_world(habit, None, last_step=STEPS)


@pytest.mark.parametrize("habit", ["fills", "replaces", "replaces one"])
def test_a_replica_that_heals_from_a_peer_continues_like_it(habit):
    peer, healed = Script(habit), Script(habit)
    held_tensors.watch(peer.optimizer)
    for step in range(1, STEPS + 1):
        if step == STEPS // 2:
            healed.model.load_state_dict(peer.model.state_dict())
            load_optimizer_state(healed.optimizer, copy.deepcopy(held_tensors.state_of(peer.optimizer)))
        for script in (peer, healed) if step >= STEPS // 2 else (peer,):
            script.schedule(step)
            script.update(script.model, script.optimizer)
    assert healed.result() == peer.result()


def test_a_state_without_a_record_never_overwrites_weights_that_an_average_began_with():
    """An earlier release has not recorded that training has replaced these views."""
    model = torch.nn.Linear(1, 1)
    weight = model.weight.item()
    average = Decay(optimizer=None, factor=model.weight.detach())
    held_tensors.load_state(average, {"factor": torch.full((1, 1), 7.0)})
    assert (model.weight.item(), average.factor.item()) == (weight, 7.0)


class NestedDecay:
    """A scheduler without weak references, whose tensor is in a namespace."""

    __slots__ = ("optimizer", "settings")

    def __init__(self, optimizer, rate):
        self.optimizer = optimizer
        self.settings = SimpleNamespace(rate=rate)

    def state_dict(self):
        return {"rate": self.settings.rate}

    def load_state_dict(self, state):
        self.settings = SimpleNamespace(**state)


def test_all_holders_of_a_rate_still_share_it_after_a_resume(tmp_path):
    for steps_before in (0, 1):
        model = torch.nn.Linear(1, 1)
        rate = torch.tensor(1.0)
        optimizer = torch.optim.Adam(model.parameters(), rate)
        scheduler = NestedDecay(optimizer, rate)
        model.rates = {"first": [rate]}
        with Checkpointer(tmp_path, model, optimizer, {"scheduler": scheduler}) as checkpointer:
            assert rate.item() == 0.5**steps_before
            assert (
                rate is optimizer.param_groups[0]["lr"] is scheduler.settings.rate is model.rates["first"][0]
            )
            rate.mul_(0.5)
            checkpointer.end_step()


def test_a_registered_object_keeps_its_tensor(tmp_path):
    for steps_before in (0, 1):
        script = Script("fills")
        manager, model, optimizer = prepare(script.model, script.optimizer, None, checkpoint_dir=tmp_path)[:3]
        decay = Decay(optimizer=None, factor=script.factor)
        manager.register_state_dict_fn("decay", decay.load_state_dict, decay.state_dict)
        assert script.factor.item() == pytest.approx(0.8**steps_before)
        for _ in manager.steps(steps_before + 1):
            script.update(model, optimizer)
            decay.step()
        manager.shutdown()
