"""Waits for the work that a step has left in other CUDA streams, so that a snapshot includes its results.

A script may update a moving average in its own stream, or leave a collective running. Such work can also
depend on a later step, as a receive that was posted early does. So the wait has a limit, and a stream that
exceeds it again and again is left out of more and more snapshots.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch

TIMEOUT_S = 5.0
POLL_S = 0.0002
BACKOFF = 8
"""Each consecutive timeout of a stream multiplies the number of snapshots until its next wait by this."""

_log = logging.getLogger(__name__)


class SideStreams:
    """The streams in PyTorch's pools, from which ``torch.cuda.Stream()`` and NCCL's groups take theirs."""

    def __init__(self) -> None:
        self._by_device: dict[torch.device, set[Any]] = {}
        self._snapshot = 0
        self._timeouts = Counter[Any]()
        self._next_wait: dict[Any, int] = {}

    def wait(self, parameters: Iterable[torch.Tensor]) -> float:
        """Wait for the streams on the GPUs of ``parameters``. Return how long that has delayed training."""
        if not torch.cuda.is_initialized():
            return 0.0
        self._snapshot += 1
        devices = {parameter.device for parameter in parameters if parameter.is_cuda}
        return sum(self._wait_on(device) for device in devices)

    def _wait_on(self, device: torch.device) -> float:
        if device not in self._by_device:
            self._by_device[device] = _pooled_streams(device)
        streams = [
            stream for stream in self._by_device[device] if self._next_wait.get(stream, 0) <= self._snapshot
        ]
        events = {stream: stream.record_event() for stream in streams if not stream.query()}
        for stream in list(self._timeouts):
            if stream in streams and stream not in events:  # it is idle, which ends its series of timeouts
                del self._timeouts[stream]
        if not events:
            return 0.0
        torch.cuda.current_stream(device).synchronize()  # most of them wait for the step's own kernels
        began = time.monotonic()
        for stream, event in events.items():
            while not event.query() and time.monotonic() - began < TIMEOUT_S:
                time.sleep(POLL_S)
            if event.query():
                del self._timeouts[stream]
            else:
                self._next_wait[stream] = self._snapshot + BACKOFF ** self._timeouts[stream]
                self._timeouts[stream] += 1
                _log.info("This snapshot does not wait for %s, whose work outlasts the step", stream)
        return time.monotonic() - began


def _pooled_streams(device: torch.device) -> set[Any]:
    """Return all streams of a device's pools. PyTorch hands out those of each priority in turn."""
    streams = set()
    lowest, highest = torch.cuda.Stream.priority_range()
    for priority in range(highest, lowest + 1):
        while (stream := torch.cuda.Stream(device, priority)) not in streams:
            streams.add(stream)
    return streams
