"""A resume removes what ``load_state_dict`` has left in the attributes of a stream."""

from __future__ import annotations

from math import inf, nan

import pytest

torch = pytest.importorskip("torch")

from procguard.adapters.torch.state.data.position import DataPosition  # noqa: E402
from procguard.adapters.torch.state.data.replay import Source  # noqa: E402


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, limit):
        self.limit = limit
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield self.position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]
        self.limit = 0


def begin_epoch(limit):
    loader = torch.utils.data.DataLoader(Stream(limit), batch_size=16)
    position = DataPosition(lambda: None, follows_others=False)
    position.follow([loader])
    position.begin_epoch()
    return loader, position


@pytest.mark.parametrize("limit", [1.5, "inf", inf, nan, [-inf, 1]], ids=repr)
def test_a_stream_resumes_from_its_state_even_if_loading_overwrites_a_nonfinite_number(limit):
    loader, position = begin_epoch(limit)
    with position.fetching():
        batches = iter(loader)
    for _ in range(24):
        with position.fetching():
            next(batches)
    saved = position.save(24, [loader])

    loader, position = begin_epoch(limit)
    resumed = position.return_to(saved, [loader], Source(loader.__iter__, loader.__iter__), compares=False)
    assert position.trackers[0].has_used_bookmark
    assert repr(loader.dataset.limit) == repr(limit)
    assert torch.equal(next(resumed), next(batches))
