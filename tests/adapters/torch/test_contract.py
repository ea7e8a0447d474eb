"""What every backend must do when a peer is killed. ``make test-gpu`` runs this on real devices."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


@pytest.mark.parametrize("moment", ["connect", "first collective", "later collective"])
@pytest.mark.parametrize(("backend", "gpus"), [("gloo", 0), ("gloo with CUDA tensors", 1), ("nccl", 3)])
def test_survivors_commit_correct_averages_without_waiting_for_a_timeout(job, backend, gpus, moment):
    if torch.cuda.device_count() < gpus:
        pytest.skip(f"CUDA part not run: {backend} needs {gpus} GPU(s)")
    *survivors, victim = [
        job.start("killed_peer", each, backend=backend, moment=moment)[0] for each in range(3)
    ]
    results = job.results(survivors)
    job.wait([victim])
    assert victim.code == -9
    for averages in results:
        # The kill may also abort the previous step on a survivor that had not committed it yet.
        before = averages.count([1.0, 1.0])
        assert before in ((1, 2) if moment == "later collective" else (0,))
        assert averages[before:] == [[0.5, 0.5]] * max(2, len(averages) - before)
