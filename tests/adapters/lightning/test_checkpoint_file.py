"""Recognizing the checkpoint of the current step without unpickling the file."""

from __future__ import annotations

import os

import pytest

pytest.importorskip("lightning")

import torch

from procguard.adapters.lightning.checkpoint_file import MANAGER_KEY, is_written

pytestmark = pytest.mark.integration

STATE = {"step": 3, "batches_committed": 70_000}


class MakesDirectory:
    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return os.mkdir, (self.path,)


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("saved", [STATE, STATE | {"step": 4}, STATE | {"more": 1}, {}, None])
def test_the_saved_progress_is_compared_without_running_the_code_in_the_file(tmp_path, saved, protocol):
    path, marker = tmp_path / "last.ckpt", tmp_path / "marker"
    # The pickle refers back to strings that it has already written, here to "step" and to the key.
    earlier = {"optimizer": {"step": torch.ones(2)}, "name": MANAGER_KEY, "object": MakesDirectory(marker)}
    torch.save(earlier | {MANAGER_KEY: saved, "later": 1}, path, pickle_protocol=protocol)
    assert is_written(path, STATE) == (saved == STATE)
    assert not marker.exists()
    assert torch.load(path, weights_only=False)[MANAGER_KEY] == saved
    assert marker.exists()


def test_a_truncated_or_missing_file_or_a_pipe_is_not_a_written_checkpoint(tmp_path):
    torch.save({MANAGER_KEY: STATE}, tmp_path / "truncated")
    os.truncate(tmp_path / "truncated", 200)
    os.mkfifo(tmp_path / "pipe")
    assert not any(is_written(tmp_path / name, STATE) for name in ("truncated", "missing", "pipe"))
