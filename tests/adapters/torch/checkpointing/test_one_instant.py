"""A saved state is that of one instant, even if the script swaps its weights through ``.data`` and back."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer, prepare
from procguard.adapters.torch.checkpointing import buffers
from procguard.adapters.torch.checkpointing.reader import bytes_of
from procguard.adapters.torch.checkpointing.saving import background
from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.slots import snapshots_in
from tests.adapters.torch.checkpointing.runs import exported

APIS = pytest.mark.parametrize("api", ["prepare", "Checkpointer"])


def steps(api, path, model, **options):
    """Add 1 to each weight in each step. Yield the step after its snapshot or checkpoint has begun."""
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    if api == "prepare":
        manager, model, optimizer, _ = prepare(model, optimizer, None, checkpoint_dir=path, **options)
        end_step, close = optimizer.zero_grad, manager.shutdown
    else:
        checkpointer = Checkpointer(path, model, optimizer, **options)
        end_step, close = lambda: (checkpointer.end_step(), optimizer.zero_grad()), checkpointer.close
    optimizer.zero_grad()
    try:
        for step in range(1, 9):
            (-model(torch.ones(4))).sum().backward()
            optimizer.step()
            end_step()
            yield step
    finally:
        close()


@APIS
@pytest.mark.parametrize("overlaps", [False, True], ids=["as on the CPU", "as on a GPU"])
def test_no_snapshot_holds_weights_that_were_swapped_in_during_its_copy(tmp_path, monkeypatch, api, overlaps):
    # ``end_step`` itself waits for the first snapshot, before it calls the job protected.
    is_swapped, is_copied, run = threading.Semaphore(1), threading.Semaphore(0), buffers.Copy.run

    def run_while_swapped(copy):
        if threading.current_thread() is threading.main_thread():
            return run(copy)
        is_swapped.acquire(timeout=10)
        run(copy)
        return is_copied.release()

    monkeypatch.setattr(buffers.Copy, "run", run_while_swapped)
    if overlaps:
        monkeypatch.setattr(background, "is_worth_overlapping", lambda _: True)
    model, saved = nn.Linear(4, 300, bias=False), {}
    with closing(keeper.SnapshotKeeper()) as server:
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, server.environment[keeper.SOCKET_ENV_VAR])
        for step in steps(api, tmp_path, model, snapshot_every=1):
            model.weight.data[7, 1] = -1 if step >= 5 else step
            if step > 1:
                is_swapped.release()
            assert is_copied.acquire(timeout=10)
            model.weight.data[7, 1] = step
            for snapshot in snapshots_in(*server._store._slots.values()):
                (chunk,) = (each for each in snapshot.parts[0].chunks if each.key == "model.weight")
                saved[snapshot.step] = b"".join(snapshot.by_rank[0].read(chunk))
    saved.pop(8, None)  # its copy may not have been sealed yet
    kept = [step for step in range(1, 8) if not (overlaps and step == 5)]
    assert saved == {step: bytes(bytes_of(torch.full((300, 4), float(step)))) for step in kept}


@APIS
def test_a_checkpoint_from_the_live_tensors_is_complete_before_the_script_can_swap_them(tmp_path, api):
    model = nn.Linear(4, 300, bias=False)
    for step in steps(api, tmp_path, model, snapshot_buffers=0, checkpoint_every=7):
        model.weight.data.fill_(-1)
        assert CheckpointDirectory(tmp_path).steps() == ([7] if step >= 7 else [])
        model.weight.data.fill_(step)
    assert torch.equal(exported(tmp_path, "--step=7")["weight"], torch.full((300, 4), 7.0))
