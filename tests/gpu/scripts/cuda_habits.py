"""The uses of CUDA in ``checkpointer_script`` that need a stand-in on other devices."""

from __future__ import annotations

import time

import torch

from tests.harness.devices import DEVICE, REAL_GPUS

WARM_UP_STEPS = 3
CAPTURE_S = 0.1


def capture_step(train, optimizer):
    """Capture ``train`` after the warm-up that PyTorch prescribes. Return the function that replays it."""
    if not REAL_GPUS:
        return imitate_capture(train, optimizer)
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        warm_up(train, optimizer)
    torch.cuda.current_stream().wait_stream(side)
    graph = torch.cuda.CUDAGraph()
    optimizer.zero_grad()
    with torch.cuda.graph(graph):
        train()
    return graph.replay


def warm_up(train, optimizer):
    for _ in range(WARM_UP_STEPS):
        optimizer.zero_grad()
        train()


def imitate_capture(train, optimizer):
    """Like a graph, the returned function works only while the optimizer keeps its current tensors."""

    def tensors():
        rates = [group["lr"] for group in optimizer.param_groups]
        return [*rates, *(value for state in optimizer.state.values() for value in state.values())]

    def replay():
        assert sorted(map(id, tensors())) == sorted(map(id, captured)), "the optimizer has other tensors"
        optimizer.zero_grad()
        train()

    warm_up(train, optimizer)
    captured = tensors()
    return replay


def capture_slowly():
    """Capture a graph in the mode in which another thread's unsafe call invalidates it, and replay it."""
    counter = torch.zeros((), device=DEVICE).add_(1)  # also loads the kernel
    if REAL_GPUS:
        graph = torch.cuda.CUDAGraph()
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        # Unlike these calls, torch.cuda.graph() would first wait for the snapshot's copy.
        with torch.cuda.stream(side):
            graph.capture_begin(capture_error_mode="global")
            counter.add_(1)
            time.sleep(CAPTURE_S)
            graph.capture_end()
        torch.cuda.current_stream().wait_stream(side)
        graph.replay()
    else:
        counter.add_(1)
    assert counter.item() == 2


class RuntimeThatCannotPin:
    """CUDA's runtime, except that pinning fails with a real error, which CUDA also keeps for later calls."""

    def __init__(self, runtime):
        self._runtime = runtime

    def __getattr__(self, name):
        return getattr(self._runtime, name)

    def cudaHostRegister(self, address, size, flags):
        return self._runtime.cudaHostRegister(0, 0, flags)


def make_pinning_fail():
    if REAL_GPUS:
        runtime = RuntimeThatCannotPin(torch.cuda.cudart())
        torch.cuda.cudart = lambda: runtime
