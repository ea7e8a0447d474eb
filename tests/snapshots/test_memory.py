"""How much spare memory is available for snapshots, which are in-memory copies of the training state."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from subprocess import PIPE, Popen

import pytest

from procguard.snapshots.memory import peak_file, spare_bytes
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.slots import Slot
from tests.harness.waiting import until

MIB = 1 << 20
MACHINE = {
    "proc/meminfo": "MemTotal: 1024000 kB\nMemAvailable: 819200 kB\n",
    "proc/self/status": "Name:\tpython\nVmHWM:\t10240 kB\nVmRSS:\t5120 kB\n",
}
V2 = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/step/memory.max": "max\n",
    "sys/fs/cgroup/job/memory.max": f"{200 * MIB}\n",
    "sys/fs/cgroup/job/memory.current": f"{150 * MIB}\n",
    "sys/fs/cgroup/job/memory.stat": f"shmem {MIB}\nactive_file {10 * MIB}\ninactive_file {20 * MIB}\n",
}
V1_IN_A_CONTAINER = {
    "proc/self/cgroup": "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{200 * MIB}\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{150 * MIB}\n",
    "sys/fs/cgroup/memory/memory.stat": f"total_inactive_file {30 * MIB}\n",
}


@pytest.mark.parametrize(("files", "spare_mib"), [({}, 690), (V2, 50), (V1_IN_A_CONTAINER, 50)])
def test_spare_memory_leaves_a_margin_and_room_for_the_peak_usage_of_each_rank(tmp_path, files, spare_mib):
    """The margin is 10% of the tightest limit, read from fake ``/proc`` and cgroup v1 or v2 files."""
    for name, content in (MACHINE | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    assert spare_bytes(2, tmp_path) == spare_mib * MIB


def test_allocating_a_snapshot_buffer_raises_if_spare_memory_runs_out_midway():
    slot, spare = Slot(), iter([1 << 40, 0])
    try:
        with pytest.raises(MemoryError):
            slot.reserve(1 << 39, lambda: next(spare))
    finally:
        slot.close()


WORKER = """
import mmap, sys
from procguard.snapshots.memory import below_peak_bytes

with open(sys.argv[1], "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
    sum(weights[:: mmap.PAGESIZE])
    activations = b"x" * (32 << 20)
    print(flush=True)
    input()
del activations
print(below_peak_bytes())
"""


def test_the_peak_of_a_worker_counts_its_own_memory_but_no_mapped_file(tmp_path):
    with (tmp_path / "weights").open("wb") as file:
        file.truncate(64 * MIB)
    command, pipes = [sys.executable, "-c", WORKER, tmp_path / "weights"], {"stdin": PIPE, "stdout": PIPE}
    with (
        closing(SnapshotServer()) as server,
        Popen(command, env=os.environ | server.environment, **pipes) as worker,
    ):
        worker.stdout.readline()
        server.measure_memory(lambda: [worker.pid])
        until(peak_file(*server.environment.values(), worker.pid).exists)
        assert 24 * MIB < int(worker.communicate(b"\n")[0]) < 40 * MIB
