"""Finds out whether NCCL blocks the main thread. Nothing here waits for a device, or queues work on it.

The hook's thread calls this while a worker stands still, as evidence of a deadlock. The main thread counts as
blocked if it is at the same instruction in two samples, and is either inside a collective's call or waiting
for a device on which a pending collective holds up all other work.
"""

from __future__ import annotations

import sys
import threading
from types import FrameType
from typing import TYPE_CHECKING, Any

from ..wait_counts import is_main_thread_parked
from ..waits import C10D

if TYPE_CHECKING:
    from procguard.system.cuda import devices, threads
else:
    from ..cuda import devices, threads


class NcclBlocking:
    """Follows the main thread from one sample of a standstill to the next."""

    def __init__(self) -> None:
        self._position: object = None
        self._side_streams: dict[int, set[Any]] = {}

    def observe(self, frame: FrameType, groups: dict[str, Any]) -> dict[str, Any]:
        """Return the fields to add to a sample. A missing ``is_blocked`` counts as False.

        Args:
            frame: the main thread's innermost frame.
            groups: the result of ``FlightRecorder.groups``.
        """
        previous = self._position
        self._position = id(frame), frame.f_code, frame.f_lasti
        if self._position != previous:
            return {}
        calls = [call for group in groups.values() for call in group["calls"] if call["is_pending"]]
        # The collectives are the functions of ``torch.distributed`` that have an ``async_op`` argument.
        if frame.f_code.co_filename.endswith(C10D) and "async_op" in frame.f_code.co_varnames:
            if calls:
                return {"is_blocked": True}
            # NCCL connects on the host, before the recorder shows the collective as pending.
            c10d = sys.modules["torch.distributed.distributed_c10d"]
            group = frame.f_locals.get("group") or c10d.GroupMember.WORLD
            return {"is_blocked": True, "wait": {"members": sorted(c10d.get_process_group_ranks(group))}}
        if any(call["backend"] == "nccl" for call in calls) and _may_wait_for_device(frame):
            return {"is_blocked": self._is_only_default_stream_busy()}
        return {}

    def _is_only_default_stream_busy(self) -> bool:
        """Whether a pending collective must be in the default stream, where it blocks all later kernels.

        A pending collective keeps its stream busy, so if all side streams are idle, it is in a default
        stream. With several busy devices, the host may be waiting for a long kernel on another one.

        An asynchronous collective runs in a side stream, and so proves nothing. Before PyTorch 2.8, all
        collectives do, and the result is always False.
        """
        cuda = sys.modules["torch"].cuda
        busy = 0
        for device in devices.devices_with_context():  # a query would create a context on any other
            with threads.on_device(device):
                if not all(_is_idle(stream) for stream in self._pool(device)):
                    return False
                if not cuda.default_stream(device).query():
                    busy += 1
        return busy == 1

    def _pool(self, device: int) -> set[Any]:
        """Return PyTorch's side streams. It hands out those of each priority in turn."""
        if device not in self._side_streams:
            cuda = sys.modules["torch"].cuda
            streams = set()
            lowest, highest = cuda.Stream.priority_range()
            for priority in range(highest, lowest + 1):
                while (stream := cuda.Stream(device, priority)) not in streams:
                    streams.add(stream)
            self._side_streams[device] = streams
        return self._side_streams[device]


def _is_idle(stream: Any) -> bool:
    cuda = sys.modules["torch"].cuda
    with cuda.stream(stream):
        # Querying a stream that captures a graph would invalidate the capture.
        return not cuda.is_current_stream_capturing() and bool(stream.query())


def _may_wait_for_device(frame: FrameType) -> bool:
    """Whether the main thread spins or waits on a futex, as in CUDA, unlike in ``sleep()`` or ``read()``."""
    if frame.f_code.co_filename == threading.__file__:
        return False
    event = sys.modules["torch.cuda"].Event
    # The event may have been recorded before the collective, which then does not block it.
    if frame.f_code is getattr(event.synchronize, "__code__", None):
        return False
    with open("/proc/self/stat", "rb") as file:
        state = file.read().rpartition(b")")[2].split()[0]
    return state == b"R" or is_main_thread_parked()
