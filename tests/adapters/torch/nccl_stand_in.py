"""A model of CUDA streams and torch's NCCL backend. Each behavior names the upstream code that it follows.

NCCL paths refer to NVIDIA/nccl 2.30. C++ names refer to torch/csrc/distributed/c10d/ProcessGroupNCCL.cpp.
"""

from __future__ import annotations

import os
import threading
from contextlib import contextmanager
from types import SimpleNamespace

import torch

from tests.adapters.ranks import DEADLINE_S


class CudaTensor(torch.Tensor):
    is_cuda = True


class Stream:
    def __init__(self, device=None, priority=0):
        self.kernels = []
        self.synchronized_by = []

    def wait_event(self, event):
        self.kernels += event.kernels

    def synchronize(self):
        self.synchronized_by.append(threading.current_thread().name)
        assert all(kernel.finished.wait(DEADLINE_S) for kernel in tuple(self.kernels))


class Cuda(threading.local):
    """The current device and stream are per thread; the default stream is shared (``torch.cuda.stream``)."""

    Stream = Stream

    def __init__(self, default):
        self.default = self.current = default
        self.index = 0

    def is_available(self):
        return True

    is_initialized = is_available

    def current_device(self):
        return self.index

    def set_device(self, device):
        self.index = device.index

    def current_stream(self, device=None):
        return self.current

    @contextmanager
    def device(self, device):
        before, self.index = self.index, device.index
        yield
        self.index = before

    @contextmanager
    def stream(self, stream):
        before, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = before

    class Event:
        def record(self):
            self.kernels = list(torch.cuda.current_stream().kernels)

        def query(self):
            return all(kernel.finished.is_set() for kernel in self.kernels)


class Kernel:
    """One all-reduce, and torch's work object for it."""

    def __init__(self, communicator, tensor):
        self.communicator, self.tensor = communicator, tensor
        self.finished = threading.Event()

    def get_future(self):
        """collective() completes the future immediately, so waiting for it only orders the current stream."""
        return SimpleNamespace(wait=lambda: torch.cuda.current_stream().kernels.append(self))

    def is_completed(self):
        """WorkNCCL::isCompleted polls the communicator and is also true after an error."""
        self.communicator.record_device()
        return self.finished.is_set() or self.communicator.error is not None

    def wait(self):
        """WorkNCCL::wait blocks the host in blocking-wait mode, and throws the asynchronous error."""
        assert self.communicator.has_watchdog or self.is_completed(), "this would block the host"
        if self.communicator.error is not None:
            raise self.communicator.error


class Fabric:
    """All communicators of a test. ``stalls`` names the call in which a peer stays silent."""

    def __init__(self):
        self.ranks = {}
        self.devices = set()
        self.stalls = None
        self.is_stalled = threading.Event()
        self.released = threading.Event()
        self.connect_error = None
        self.process_killed = False

    def run(self, index):
        kernels = [each.kernels[index] for each in self.ranks.values()]
        total = sum(kernel.tensor for kernel in kernels)
        for kernel in kernels:
            kernel.tensor.copy_(total)
            kernel.finished.set()

    def skip(self, rank):
        """An aborted peer copies nothing but still signals (``workSize`` in src/device/prims_simple.h)."""
        for kernel in self.ranks[rank].kernels:
            kernel.finished.set()

    def break_network(self, rank, error):
        """Watchdog::runLoop broadcasts the dump signal in every error-handling mode, and the default group's
        HeartbeatMonitor::runLoop then terminates the process."""
        self.process_killed |= self.ranks[rank].has_watchdog
        self.ranks[rank].error = error


class Communicator:
    fabric = None

    @staticmethod
    def Options():
        return SimpleNamespace(config=SimpleNamespace(blocking=True))

    def __init__(self, store, rank, size, options):
        # The constructor reads the environment, and starts no watchdog in blocking-wait mode.
        self.has_watchdog = os.environ.get("TORCH_NCCL_BLOCKING_WAIT") != "1"
        self.blocking = options.config.blocking
        self.aborted, self.mutex = threading.Event(), threading.Lock()
        self.kernels, self.error = [], None
        self.fabric = type(self).fabric
        self.fabric.ranks[rank] = self

    def record_device(self):
        self.fabric.devices.add(torch.cuda.current_device())

    def eager_connect_single_device(self, device):
        if self.fabric.connect_error is not None:
            raise self.fabric.connect_error
        self._wait_for_peers("connect")

    def allreduce(self, tensors, options):
        if self.fabric.stalls == "initialization":  # NCCLComm::waitReady (NCCLUtils.cpp) holds abort's mutex
            with self.mutex:
                self.fabric.is_stalled.set()
                self.fabric.released.wait(DEADLINE_S)
                raise RuntimeError("NCCL timeout")
        self._wait_for_peers("first collective")  # transports connect here: runtimeConn in src/enqueue.cc
        with self.mutex:
            if self.aborted.is_set():  # NCCLComm::getNcclComm (NCCLUtils.cpp)
                raise RuntimeError("NCCL communicator was aborted")
            self.kernels.append(Kernel(self, tensors[0]))
            return self.kernels[-1]

    def _wait_for_peers(self, call):
        """initNCCLComm registers a communicator for abort only once its creation returns, so a blocking one
        cannot be interrupted."""
        self.record_device()
        if self.fabric.stalls == call:
            self.fabric.is_stalled.set()
            (self.fabric.released if self.blocking else self.aborted).wait(DEADLINE_S)
            raise RuntimeError("NCCL communicator was aborted")

    def abort(self):
        self.record_device()
        with self.mutex:
            self.aborted.set()
        for kernel in self.kernels:
            kernel.finished.set()
