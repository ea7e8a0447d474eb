"""The Gloo and NCCL process groups recover when one data-parallel replica is killed.

``make test-gpu`` runs the cases that need a GPU. With fewer than three GPUs, replicas share one.
"""

from __future__ import annotations

import pytest

from tests.harness.devices import as_own_host

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

REPLICAS = 3


@pytest.mark.parametrize("moment", ["connect", "first collective", "later collective"])
@pytest.mark.parametrize("backend", ["gloo", "gloo with CUDA tensors", "nccl"])
def test_survivors_of_a_killed_replica_get_correct_allreduce_averages_without_a_timeout(job, backend, moment):
    """One of three replicas is killed, and the other two keep training without waiting for the timeout.

    ``moment`` is the time of the kill: while connecting, in the first allreduce, or in a later one. Each
    completed step has the exact average of the replicas that took part in it.
    """
    if backend != "gloo" and not torch.cuda.device_count():
        pytest.skip(f"CUDA part not run: {backend} needs a GPU")

    def start(replica):
        if backend == "nccl" and torch.cuda.device_count() < REPLICAS:
            job.variables |= as_own_host(replica)
        return job.start("killed_peer", replica, backend=backend, moment=moment)[0]

    *survivors, victim = map(start, range(REPLICAS))
    results = job.results(survivors)
    job.wait([victim])
    assert victim.returncode == -9
    for averages in results:
        # The kill may also abort the preceding step, if a survivor had not finished it yet.
        before = averages.count([1.0, 1.0])
        assert before in ((1, 2) if moment == "later collective" else (0,))
        assert averages[before:] == [[0.5, 0.5]] * max(2, len(averages) - before)
