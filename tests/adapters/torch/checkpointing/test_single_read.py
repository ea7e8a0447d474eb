"""A resume reads each large tensor once, and again only if the repeated top of the epoch has changed it."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from procguard import Checkpointer
from procguard.adapters.torch.checkpointing import host_pages
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resuming import filled_tensors
from procguard.snapshots.slots import Slot
from procguard.system.page_writes import PageWrites

WIDTH = 256
CHANGES = {
    "nothing": lambda weight: None,
    "first element": lambda weight: weight.data[0, 0].add_(1),
    "middle element": lambda weight: weight.data[WIDTH // 2, 0].add_(1),
    "last element": lambda weight: weight.data[-1, -1].add_(1),
    "new memory": lambda weight: setattr(weight, "data", weight.data * 2),
}


def train(change, directory=None, stops_at=None):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3)))
    model[2].weight = model[1].weight
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(torch.randn(4, WIDTH))
    checkpointer = directory and Checkpointer(directory, model, optimizer, loader=loader)
    with suppress(SystemExit):
        for _ in checkpointer.epochs(1) if checkpointer else range(1):
            CHANGES[change](model[0].weight)
            for batch in loader:
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                if checkpointer and checkpointer.step == stops_at:
                    checkpointer.request_stop()
    return torch.cat(list(model.parameters()))


@pytest.mark.parametrize("change", CHANGES)
def test_only_a_changed_tensor_is_read_twice(tmp_path, monkeypatch, change):
    try:
        PageWrites().close()
    except OSError as error:
        pytest.skip(f"the kernel does not track writes: {error}")
    reads = Counter()

    def read_into(reader, holder, chunk, view, original=Reader._read_into):
        if chunk.sizes == (WIDTH, WIDTH):
            reads[chunk.key] += 1
        original(reader, holder, chunk, view)

    train(change, tmp_path, stops_at=2)
    monkeypatch.setattr(Reader, "_read_into", read_into)
    assert torch.equal(train(change, tmp_path), train(change))
    assert reads.pop("model.0.weight") == (1 if change == "nothing" else 2)
    assert list(reads.values()) == [1] * 5  # the tied weight, and two moments of each parameter


def test_a_change_is_undone_without_the_kernels_write_tracking(tmp_path, monkeypatch):
    monkeypatch.setattr(filled_tensors, "PageWrites", Mock(side_effect=OSError))
    train("middle element", tmp_path, stops_at=2)
    assert torch.equal(train("middle element", tmp_path), train("middle element"))


@pytest.mark.parametrize(
    "populate", [host_pages.populate, lambda *_: False], ids=["new kernel", "old kernel"]
)
def test_a_populated_mapping_keeps_the_content_of_its_slot_and_writes_to_it(monkeypatch, populate):
    monkeypatch.setattr(host_pages, "populate", populate)
    size = host_pages.PIECE_BYTES + 100
    with closing(Slot()) as slot:
        os.pwrite(slot.descriptor, b"\7", size - 1)
        host_pages.map_populated(slot.descriptor, size, is_new=True)[-1] += 1
        assert os.pread(slot.descriptor, 1, size - 1) == b"\10"
