"""Reports the start of a model's forward pass, when no kernel of the step has changed the state yet."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

PLACES_MAX = 8


class Forwards:
    """Calls ``on_forward`` with an outermost module, once per step for each place that calls it.

    The first call alone would not do, because it may be a validation, or a trial before the script's load.
    """

    def __init__(self, on_forward: Callable[[Any], None]) -> None:
        self._on_forward = on_forward
        self._places: set[tuple[tuple[str, int], ...]] = set()
        self._pid = os.getpid()

    def install(self) -> None:
        import torch

        def before_forward(module: Any, _: Any) -> None:
            if not torch.compiler.is_compiling():  # a compiled graph must stay whole
                self._before_forward(module, sys._getframe(1))

        torch.nn.modules.module.register_module_forward_pre_hook(before_forward)

    def begin_step(self) -> None:
        self._places.clear()

    def _before_forward(self, module: Any, caller: FrameType) -> None:
        is_training_thread = (
            os.getpid() == self._pid and threading.current_thread() is threading.main_thread()
        )
        if not is_training_thread or len(self._places) >= PLACES_MAX:
            return
        place = _outermost_place(caller)
        if not place or place in self._places or _are_operations_recorded():
            return
        if next(module.parameters(), None) is not None:  # unlike a loss or a transform
            self._places.add(place)
            self._on_forward(module)


def _outermost_place(frame: FrameType | None) -> tuple[tuple[str, int], ...]:
    """Return the stack of a module's call, or nothing if it is inside another module or a backward pass."""
    import torch

    enclosing = torch.nn.Module._call_impl.__code__, torch.autograd.backward.__code__
    calls = 0
    stack = []
    while frame is not None:
        if frame.f_code in enclosing:
            calls += 1
        if calls > 1:
            return ()
        stack.append((frame.f_code.co_filename, frame.f_lineno))
        frame = frame.f_back
    return tuple(stack)


def _are_operations_recorded() -> bool:
    """Return whether the probe's own operations would become part of a trace or a CUDA graph."""
    import torch

    if torch._C._get_tracing_state() or torch._C._len_torch_dispatch_stack():
        return True
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())
