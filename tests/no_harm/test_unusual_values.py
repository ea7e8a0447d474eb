"""Values that reject being examined cost a healthy job neither its training nor the rest of its state."""

from __future__ import annotations

import weakref

import pytest

torch = pytest.importorskip("torch")

from procguard import Checkpointer  # noqa: E402


class Listener:
    pass


def train(directory, epochs, place, wrap, dies_at):
    torch.manual_seed(0)
    huge = 10**5000  # noqa: F841 - the script's variables are read too
    model = torch.nn.Linear(2, 1)
    dataset = torch.utils.data.TensorDataset(torch.randn(3, 2))
    listeners = [Listener()]
    {"model": model, "dataset": dataset}[place].listener = wrap(weakref.proxy(listeners[0]))
    model.steps = 0
    if not dies_at:
        listeners.clear()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(dataset)
    with Checkpointer(directory, model, optimizer, loader=loader, checkpoint_every=2) as checkpointer:
        for _ in checkpointer.epochs(epochs):
            for (inputs,) in loader:
                model.steps += 1
                if model.steps >= dies_at:
                    listeners.clear()
                (model(inputs).sum() * model.steps).backward()
                optimizer.step()
                optimizer.zero_grad()
    return model.weight.tolist(), model.steps


@pytest.mark.parametrize("dies_at", [0, 2])
@pytest.mark.parametrize("wrap", [lambda proxy: proxy, lambda proxy: [proxy]], ids=["alone", "in a list"])
@pytest.mark.parametrize("place", ["model", "dataset"])
def test_a_job_with_a_dead_proxy_trains_and_resumes(tmp_path, place, wrap, dies_at):
    train(tmp_path / "resumed", 1, place, wrap, dies_at)
    assert train(tmp_path / "resumed", 2, place, wrap, dies_at) == train(
        tmp_path / "whole", 2, place, wrap, dies_at
    )
