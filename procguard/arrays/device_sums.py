"""Checksums tensors on their device, so that comparing a GPU state does not copy it to the host.

As in ``sums``, a tensor's memory is viewed as a matrix of 64-bit words, and each row and column is summed.
Those sums miss many permutations, so with ``weights``, each row also gets a sum with pseudorandom factors.

The temporary memory is bounded, whatever the size and the layout of the tensors. They are read in *pieces* of
whole rows, and the sums of many pieces reach the host in one copy.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from procguard.arrays.sums import HALF_BITS, WORD_BYTES

WEIGHTED_BYTES_MAX = 32 << 20
"""How much of a tensor is multiplied by the weights at a time. That takes twice as much temporary memory."""
PIECE_BYTES_MAX = 1 << 30
"""The sums of a piece take 1/256 of its size."""
COPIED_BYTES_MAX = 8 << 20
"""The size of a piece that must be copied first, such as one of a channels-last tensor."""
PENDING_BYTES_MAX = 8 << 20
"""How many sums may wait on the devices."""


def device_sums(tensors: Sequence[torch.Tensor], row_bytes: int, weights: bytes = b"") -> list[bytes]:
    """Return what ``sums.row_and_column_sums`` would return for each tensor's memory."""
    downloads = _Downloads(tensors[0].device)
    with torch.no_grad():
        weights_by_device = {}
        if weights:
            on_host = torch.frombuffer(bytearray(weights), dtype=torch.int64).view(2, -1)
            weights_by_device = {
                device: on_host.to(device) for device in {tensor.device for tensor in tensors}
            }
        parts = [
            _tensor_sums(tensor.detach(), row_bytes, weights_by_device.get(tensor.device), downloads)
            for tensor in tensors
        ]
        downloads.flush()
    return [b"".join(downloads.arrived[index] for index in indices) for indices in parts]


class _Downloads:
    """Brings many small tensors to the host in few copies, because each copy makes the host wait."""

    def __init__(self, device: torch.device) -> None:
        self.arrived: list[memoryview] = []
        self._device = device
        self._pending: list[torch.Tensor] = []
        self._pending_bytes = 0

    def add(self, tensor: torch.Tensor) -> int:
        """Return the index in ``arrived`` that the tensor's bytes will have."""
        index = len(self.arrived) + len(self._pending)
        self._pending.append(tensor.view(torch.uint8).to(self._device))
        self._pending_bytes += tensor.nbytes
        if self._pending_bytes >= PENDING_BYTES_MAX:
            self.flush()
        return index

    def flush(self) -> None:
        if not self._pending:
            return
        together = memoryview(torch.cat(self._pending).cpu().numpy().tobytes())
        start = 0
        for tensor in self._pending:
            self.arrived.append(together[start : start + len(tensor)])
            start += len(tensor)
        self._pending = []
        self._pending_bytes = 0


def _tensor_sums(
    tensor: torch.Tensor, row_bytes: int, weights: torch.Tensor | None, downloads: _Downloads
) -> list[int]:
    """Add one tensor's sums to ``downloads``, and return their indices in order.

    ``weights`` has the two rows of ``sums.WEIGHTS``.
    """
    weighted = []
    of_rows = []
    of_columns = None
    tail = []
    for piece in _pieces(tensor, row_bytes):
        if len(piece) < row_bytes:
            tail.append(downloads.add(piece))
            continue
        words = piece.view(torch.int64).view(-1, row_bytes // WORD_BYTES)
        if weights is not None:
            for block in words.split(WEIGHTED_BYTES_MAX // row_bytes):
                # Each word and its upper half get their own weight, or changes to the highest bits would
                # overflow and cancel.
                sums = (block >> HALF_BITS).mul_(weights[1]).add_(block * weights[0]).sum(1)
                weighted.append(downloads.add(sums))
        of_rows.append(downloads.add(words.sum(1)))
        of_columns = words.sum(0) if of_columns is None else of_columns.add_(words.sum(0))
    return [*weighted, *of_rows, *([] if of_columns is None else [downloads.add(of_columns)]), *tail]


def _pieces(tensor: torch.Tensor, row_bytes: int) -> Iterator[torch.Tensor]:
    """Yield a tensor's bytes in the order of its indices: whole rows, and then any remainder."""
    is_aligned = tensor.nbytes < row_bytes or tensor.storage_offset() * tensor.itemsize % WORD_BYTES == 0
    if tensor.is_contiguous() and is_aligned and not (tensor.is_conj() or tensor.is_neg()):
        flat = _bytes_of(tensor)
        end = len(flat) - len(flat) % row_bytes
        yield from flat[:end].split(PIECE_BYTES_MAX) if end else ()
        rest = flat[end:]
    else:
        rest = tensor.new_empty(0, dtype=torch.uint8)
        for part in _slices(tensor):
            flat = torch.cat([rest, _bytes_of(part.resolve_conj().resolve_neg().contiguous())])
            end = len(flat) - len(flat) % row_bytes
            rest = flat[end:].clone()  # a view would keep all of ``flat`` alive
            if end:
                yield flat[:end]
    if len(rest):
        yield rest


def _slices(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Cut a tensor along its first dimensions, into views of at most ``COPIED_BYTES_MAX``."""
    if tensor.nbytes <= COPIED_BYTES_MAX:
        yield tensor
    elif count := COPIED_BYTES_MAX // tensor[0].nbytes:
        yield from tensor.split(count)
    else:
        for inner in tensor.unbind():
            yield from _slices(inner)


def _bytes_of(contiguous: torch.Tensor) -> torch.Tensor:
    return contiguous.as_strided((contiguous.numel(),), (1,)).view(torch.uint8)
