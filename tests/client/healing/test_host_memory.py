"""What a heal receives beyond the snapshots' memory budget is backed by a temporary file."""

from __future__ import annotations

import errno
import io
import tempfile
from pathlib import Path

import numpy as np
import pytest

from procguard.client.healing import host_memory
from procguard.client.healing.stream import decode, encode

SIZE = host_memory.SPILLED_BYTES_MIN + 8


@pytest.fixture
def mappings(tmp_path, monkeypatch):
    """Return a function that lists the address ranges of the temporary files."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(host_memory, "GRANT_BYTES", 1)
    monkeypatch.setattr(host_memory, "FILE_BYTES", 3 * SIZE)
    monkeypatch.setattr(host_memory, "spare_bytes", lambda ranks: 0)

    def mappings():
        lines = [each for each in Path("/proc/self/maps").read_text().splitlines() if str(tmp_path) in each]
        return [range(*(int(end, 16) for end in each.split()[0].split("-"))) for each in lines]

    return mappings


def received(state):
    content = b"".join(encode(state).parts())
    length = len(content)
    return decode(io.BytesIO(content).readinto, length, length, place=host_memory.HostMemory().place)


def arrays():
    return [np.random.default_rng(seed).random(SIZE // 8) for seed in range(6)]


@pytest.mark.parametrize(("ranks", "in_memory"), [(1, 6), (2, 3), (3, 2), (8, 0)])
def test_the_ranks_of_a_node_together_stay_within_the_budget(mappings, monkeypatch, ranks, in_memory):
    spare = iter(range(6 * SIZE, -100 * SIZE, -ranks * SIZE))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(ranks))
    monkeypatch.setattr(host_memory, "spare_bytes", lambda ranks: next(spare))
    state = received(arrays())
    np.testing.assert_equal(state, arrays())
    is_in_file = [any(array.ctypes.data in each for each in mappings()) for array in state]
    assert is_in_file == [False] * in_memory + [True] * (6 - in_memory)
    del state
    assert not mappings()


def test_arrays_in_a_file_keep_their_form_and_can_be_changed_independently(mappings):
    torch = pytest.importorskip("torch")
    sent = [torch.randn(3, SIZE).bfloat16(), torch.rand(SIZE) > 0.5, np.arange(3 * SIZE).reshape(3, -1).T]
    state = received(sent)
    state[0] += 1
    assert torch.equal(state[0], sent[0] + 1) and torch.equal(state[1], sent[1])
    assert np.array_equal(state[2], sent[2]) and state[2].flags.f_contiguous and len(mappings()) == 3


def test_the_state_arrives_if_the_disk_is_full_too(mappings, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(host_memory, "posix_fallocate", fail)
    state = received(arrays())
    np.testing.assert_equal(state, arrays())
    assert not mappings()
