"""Measures how long a GPU waits for the other ranks' gradients, which reveals a straggler under NCCL.

At the end of a backward pass, DDP makes the stream wait for its all-reduces. One event on each side of that
wait measures it without the communication that overlaps with computation. Events are read once they are
complete, so the host never waits. In a hang, they also show which GPUs have finished their computation.

In a job without replicas, ``one_world.observers`` creates a ``DeviceWaits`` and calls ``step_ended``.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Any, ClassVar, NamedTuple

import torch
import torch.distributed as dist

from procguard.adapters.torch import internals
from procguard.adapters.torch.internals.ddp import has_reducer
from procguard.adapters.torch.model.parallelism import ddp_modules
from procguard.adapters.torch.model.step_observer import StepObserver
from procguard.containment.parts import STRAGGLERS

PASSES_MAX = 1024


class Totals(NamedTuple):
    measured_s: float = 0.0
    waiting_s: float = 0.0


class _Pass(NamedTuple):
    """The events at the end of the previous backward pass, and around the wait of this pass."""

    began: Any
    """None if the previous pass is unknown."""
    computed: Any
    reduced: Any


class DeviceWaits(StepObserver):
    """Measures nothing unless DDP averages the gradients of all ranks with NCCL."""

    totals = Totals()
    """The sums for this process. ``hook.wait_counts`` reads them from its own thread."""
    passes: ClassVar[deque[_Pass]] = deque(maxlen=PASSES_MAX)
    """The passes that the GPU may not have finished. ``hook.gpus.waits`` reads them during a hang."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.passes.clear()
        self._last_event: Any = None
        self._has_pass_in_step = False
        self._hooks: list[Any] = []
        self._is_measuring = False
        for wrapper in filter(_spans_all_gpus, ddp_modules(model)):
            trained = (parameter for parameter in wrapper.parameters() if parameter.requires_grad)
            if (first := next(trained, None)) is not None and first.is_cuda:
                self._device = first.device
                # Unlike a hook on the tensor, this is invisible to a script that copies or saves its model.
                accumulator = torch.autograd.graph.get_gradient_edge(first).node
                self._hooks.append(accumulator.register_prehook(self._on_gradient))

    def step_ended(self, step: int) -> None:
        if not self._has_pass_in_step:  # the parameter was unused, so this step's wait is unknown
            self._last_event = None
        self._has_pass_in_step = self._is_measuring = False
        while self.passes and all(event is None or event.query() for event in self.passes[0]):
            began, computed, reduced = self.passes.popleft()
            if began is None:
                continue
            DeviceWaits.totals = Totals(
                self.totals.measured_s + began.elapsed_time(reduced) / 1000,
                self.totals.waiting_s + computed.elapsed_time(reduced) / 1000,
            )

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    @internals.outside_of_dynamo
    @STRAGGLERS.function()
    def _on_gradient(self, _: Any) -> None:
        if self._is_measuring or internals.current_backward() < 0 or torch.cuda.is_current_stream_capturing():
            return
        self._is_measuring = True
        # Callbacks run in order, and DDP queues its wait only once it has all gradients. So this callback
        # precedes that wait, and the one that it queues in turn follows the wait.
        internals.queue_backward_callback(self._before_wait)

    @internals.outside_of_dynamo
    @STRAGGLERS.function()
    def _before_wait(self) -> None:
        internals.queue_backward_callback(partial(self._after_wait, self._record()))

    @internals.outside_of_dynamo
    @STRAGGLERS.function()
    def _after_wait(self, computed: Any) -> None:
        reduced = self._record()
        self.passes.append(_Pass(self._last_event, computed, reduced))
        self._last_event = reduced
        self._has_pass_in_step = True
        self._is_measuring = False

    def _record(self) -> Any:
        return torch.cuda.current_stream(self._device).record_event(torch.cuda.Event(enable_timing=True))


def _spans_all_gpus(wrapper: Any) -> bool:
    if not (has_reducer(wrapper) and dist.is_initialized()):
        return False
    group = wrapper.process_group
    return bool(1 < group.size() == dist.get_world_size() and "nccl" in dist.get_backend_config())
