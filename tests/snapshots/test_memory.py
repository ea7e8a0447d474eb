"""How much spare memory is available for snapshots, which are in-memory copies of the training state."""

from __future__ import annotations

import pytest

from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.slots import Slot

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
