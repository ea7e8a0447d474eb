"""Copies the input tensors of an all-reduce into flat buffers, one per dtype and device.

Flattening avoids one collective per small tensor. Copying protects the caller's tensors, because a backend
may keep writing to its buffers long after an abort.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.distributed import ReduceOp

from procguard.adapters.collective.fenced_group import BufferPool
from procguard.client.healing.device import finish_writes
from procguard.errors import UsageError
from procguard.system.cuda.threads import on_device

OPS = {"sum": ReduceOp.SUM, "avg": ReduceOp.SUM, "max": ReduceOp.MAX, "min": ReduceOp.MIN}
"""Gloo has no AVG, so "avg" maps to SUM. ``Payload`` divides the result afterward."""
DTYPES = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int8,
    torch.uint8,
    torch.int32,
    torch.int64,
    torch.complex64,
    torch.complex128,
)
"""The dtypes that both Gloo and NCCL can sum. Complex values are passed as pairs of reals."""
BufferKey = tuple[torch.dtype, torch.device]


def new_pool() -> BufferPool[torch.Tensor]:
    def allocate(kind: Any, size: int) -> torch.Tensor:
        dtype, device = kind
        return torch.empty(size, dtype=dtype, device=device)

    return BufferPool(allocate)


class Payload:
    """The operands of one all-reduce. Raises ``UsageError`` for an unsupported buffer or ``op``.

    Args:
        ranks: the world size, which is the divisor for "avg".
        in_place: do not copy a tensor that is contiguous and the only one of its dtype and device. A failed
            operation may then keep writing to it.
        stage_on_cpu: copy CUDA tensors to host memory and reduce them there.
    """

    def __init__(
        self,
        buffers: Sequence[Any],
        op: str,
        device_type: str,
        ranks: int,
        pool: BufferPool[torch.Tensor],
        in_place: bool,
        stage_on_cpu: bool,
    ) -> None:
        if op not in OPS:
            raise UsageError(f"op {op!r} is not known; use one of {', '.join(OPS)}")
        for index, buffer in enumerate(buffers):
            _validate_buffer(index, buffer, device_type, stage_on_cpu)
            if buffer.is_complex() and op in ("max", "min"):
                raise UsageError(f"buffer {index} is complex, so {op!r} is undefined; use 'sum' or 'avg'")
        self._buffers = list(buffers)
        self._divisor = ranks if op == "avg" else 1
        self._pool = pool
        self.op = OPS[op]
        groups: dict[BufferKey, list[torch.Tensor]] = {}
        for buffer in buffers:
            if buffer.numel():
                device = torch.device("cpu") if stage_on_cpu else buffer.device
                groups.setdefault((buffer.dtype, device), []).append(buffer.detach())
        self.flats: list[torch.Tensor] = []
        self._copied: list[tuple[BufferKey, list[torch.Tensor], torch.Tensor]] = []
        with torch.no_grad():
            for kind, tensors in groups.items():
                is_staged = stage_on_cpu and tensors[0].is_cuda
                is_dense = len(tensors) == 1 and tensors[0].is_contiguous() and not tensors[0].is_conj()
                can_view = in_place and is_dense and not is_staged
                flat = tensors[0].view(-1) if can_view else self._copy(kind, tensors)
                self.flats.append(torch.view_as_real(flat).view(-1) if flat.is_complex() else flat)

    @property
    def is_in_place(self) -> bool:
        """Whether the backend writes the final result directly into the caller's tensors."""
        return not self._copied and self._divisor == 1

    def _copy(self, kind: BufferKey, tensors: list[torch.Tensor]) -> torch.Tensor:
        flat = self._pool.take(kind, sum(tensor.numel() for tensor in tensors))
        sources = [tensor if tensor.device == flat.device else tensor.cpu() for tensor in tensors]
        torch.cat([source.reshape(-1) for source in sources], out=flat)
        self._copied.append((kind, tensors, flat))
        return flat

    def deliver(self) -> list[Any]:
        """Write the reduced values into the caller's tensors, and return them. Call this only once."""
        gpu = next((buffer.device for buffer in self._buffers if buffer.is_cuda), None)
        with torch.no_grad(), on_device(gpu):
            if self._divisor != 1:
                for flat in self.flats:
                    flat.div_(self._divisor, rounding_mode=None if flat.is_floating_point() else "floor")
            for _, tensors, flat in self._copied:
                for target, part in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
                    target.copy_(part.view(target.shape))
            if not self.is_in_place:
                # Wait for the CUDA kernels above, because another thread may read the result on any stream.
                finish_writes(self._buffers)
        for kind, _, flat in self._copied:
            self._pool.release(kind, flat.numel(), flat)
        return self._buffers


def _validate_buffer(index: int, buffer: Any, device_type: str, stage_on_cpu: bool) -> None:
    what = f"buffer {index}"
    if not isinstance(buffer, torch.Tensor):
        raise UsageError(f"{what} is a {type(buffer).__name__}; pass torch tensors")
    if buffer.layout is not torch.strided:
        raise UsageError(f"{what} has layout {buffer.layout}; pass dense tensors")
    if buffer.device.type != device_type and not (stage_on_cpu and buffer.is_cuda):
        raise UsageError(
            f"{what} is on {buffer.device}, and this process group reduces on {device_type}; move it there, "
            "or use ProcessGroupGloo for cpu and ProcessGroupNCCL for cuda"
        )
    if buffer.dtype not in DTYPES:
        known = ", ".join(str(dtype).removeprefix("torch.") for dtype in DTYPES)
        raise UsageError(f"{what} has dtype {buffer.dtype}, which cannot be reduced; use one of {known}")
