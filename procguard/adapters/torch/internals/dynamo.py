"""The private API of Dynamo, the tracer behind ``torch.compile``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

T = TypeVar("T")
COMPILED_MODULE = "torch._dynamo.eval_frame", "OptimizedModule"
"""The module and the name of the class that ``torch.compile`` returns."""
outside_of_dynamo: Callable[[T], T] = torch._disable_dynamo
"""Like ``torch.compiler.disable``, but imports Dynamo only when the function is called."""


class GraphSplittingModule(torch.nn.Module):
    """Makes ``torch.compile`` split this module's graph into buckets, as it does for PyTorch's DDP.

    A single graph would return all gradients together, at the end of the backward pass.
    """

    bucket_bytes_cap = 0
    """Dynamo reads this attribute of the active DDP module. 0 leaves the graph whole."""

    def split_graphs(self, bucket_bytes: float) -> None:
        from torch._dynamo import eval_frame

        # Dynamo looks for a DDP module as it enters a frame, so it must begin to trace below ``__call__``.
        # ``torch.compiler.disable`` would break the graph of a compiled function that calls this module.
        eval_frame.skip_code(GraphSplittingModule.__call__.__code__)
        self.bucket_bytes_cap = max(int(bucket_bytes), dist._DEFAULT_FIRST_BUCKET_BYTES)

    @contextmanager
    def splitting_graphs(self) -> Iterator[None]:
        """Split the graphs of a framework that calls the wrapped module directly."""
        ddp: Any = DistributedDataParallel
        before = ddp._active_ddp_module
        ddp._active_ddp_module = self if self.bucket_bytes_cap else before
        try:
            yield
        finally:
            ddp._active_ddp_module = before

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        # Dynamo would try to compile any helper that this frame calls, including ``splitting_graphs``.
        ddp: Any = DistributedDataParallel
        if torch.compiler.is_dynamo_compiling() or not self.bucket_bytes_cap or ddp._active_ddp_module:
            return super().__call__(*args, **kwargs)
        ddp._active_ddp_module = self
        try:
            return super().__call__(*args, **kwargs)
        finally:
            ddp._active_ddp_module = None
