"""The RNG state covers every device. These devices are stand-ins, because the tests have no GPU."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from procguard.adapters.torch.state import rng  # noqa: E402


class Devices:
    def __init__(self, count):
        self.generators = [torch.Generator().manual_seed(index) for index in range(count)]

    def is_initialized(self):
        return True

    def device_count(self):
        return len(self.generators)

    def get_rng_state(self, index):
        return self.generators[index].get_state()

    def set_rng_state(self, state, index):
        self.generators[index].set_state(state)

    def draw(self):
        return [torch.rand((), generator=each).item() for each in self.generators]


@pytest.mark.parametrize("count_after_restart", [2, 3])
def test_each_device_continues_its_own_sequence(count_after_restart, monkeypatch):
    before, after = Devices(3), Devices(count_after_restart)
    before.draw()
    monkeypatch.setattr(rng, "_device_modules", lambda: [before])
    state = rng.generator_state()
    monkeypatch.setattr(rng, "_device_modules", lambda: [after])
    rng.restore_generators(state, 0)
    assert after.draw() == before.draw()[:count_after_restart]
