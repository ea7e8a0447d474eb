"""Writes a safetensors file: the length of a JSON header, that header, and the tensors' bytes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import BinaryIO

from procguard.snapshots.export.tensors import DTYPES, Reader, Tensor

_ALIGNMENT = 8


def write_safetensors(tensors: Mapping[str, Tensor], step: int, file: BinaryIO, read: Reader) -> None:
    ordered = sorted(tensors, key=lambda key: -tensors[key].item_bytes)  # keeps them aligned
    header: dict[str, object] = {"__metadata__": {"format": "pt", "step": str(step)}}
    position = 0
    for key in ordered:
        tensor = tensors[key]
        dtype, _ = DTYPES[tensor.dtype]
        header[key] = {
            "dtype": dtype,
            "shape": tensor.shape,
            "data_offsets": [position, position + tensor.length],
        }
        position += tensor.length
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % _ALIGNMENT)
    file.write(len(encoded).to_bytes(8, "little") + encoded)
    for key in ordered:
        for piece in read(tensors[key]):
            file.write(piece)
