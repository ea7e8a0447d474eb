"""Checksums the tensors in a file, without importing or calling anything that its pickle names.

A rehearsal uses this to compare the files that a script writes with and without faults. Equal tensors can be
stored as different bytes, so it compares their values. The top-level numbers of a ``torch.save`` file, such
as an epoch, are compared too.
"""

from __future__ import annotations

import json
import pickle  # noqa: TID251  # every class and function is replaced by ``_Inert``
import zipfile
import zlib
from collections.abc import Iterator
from math import prod
from pathlib import Path
from typing import IO, Any

from procguard.rehearsal.records import CHECKSUM

CHUNK_BYTES = 8 << 20
HEADER_BYTES_MAX = 100 << 20


def tensors_in(path: Path) -> dict[str, str] | None:
    """Return a checksum of each tensor by its name, or None if the file has another format."""
    try:
        if path.suffix == ".safetensors":
            return _safetensors(path)
        with zipfile.ZipFile(path) as archive:
            if archive.infolist()[0].header_offset:  # the last of several archives, as DCP writes them
                return None
            return _torch_tensors(archive)
    except Exception:  # noqa: BLE001  # a damaged or unknown file is compared by its bytes
        return None


def file_checksum(file: IO[bytes], size: int) -> int:
    checksum = 0
    while size > 0 and (chunk := file.read(min(size, CHUNK_BYTES))):
        checksum = zlib.crc32(chunk, checksum)
        size -= len(chunk)
    return checksum


def leaves_of(value: Any, name: str = "", ancestors: tuple[int, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested containers and in unpickled objects, with their dotted names."""
    if id(value) in ancestors:
        return
    ancestors += (id(value),)
    if isinstance(value, _Inert) and not (value.is_tensor or value.is_array):
        for member in (value.items, value.arguments, value.state):
            yield from leaves_of(member, name, ancestors)
    elif isinstance(value, (dict, list, tuple)):
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        for index, (key, item) in enumerate(pairs):
            shown = key if isinstance(key, (str, int)) else index
            yield from leaves_of(item, f"{name}.{shown}" if name else str(shown), ancestors)
    else:
        yield name, value


def _safetensors(path: Path) -> dict[str, str]:
    checksums = {}
    with path.open("rb") as file:
        header = json.loads(file.read(min(HEADER_BYTES_MAX, int.from_bytes(file.read(8), "little"))))
        header.pop("__metadata__", None)
        first_byte = file.tell()
        for name, entry in header.items():
            start, stop = entry["data_offsets"]
            file.seek(first_byte + start)
            layout = f"{entry['dtype']} {entry['shape']}".encode()
            checksums[name] = f"{CHECKSUM}{zlib.crc32(layout, file_checksum(file, stop - start))}"
    return checksums


class _Inert:
    """Stands in for a class or a function, and only keeps what the pickle gives it."""

    arguments: tuple[Any, ...]
    items: dict[Any, Any]
    state: Any = None

    def __new__(cls, *arguments: Any, **_: Any) -> _Inert:
        instance = super().__new__(cls)
        instance.arguments = arguments
        instance.items = {}
        return instance

    @property
    def is_tensor(self) -> bool:
        return type(self).__name__.startswith(("_rebuild_tensor", "_rebuild_qtensor"))

    @property
    def is_array(self) -> bool:
        return type(self).__name__ == "_reconstruct"

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.items[key] = value

    def append(self, value: Any) -> None:
        self.items[len(self.items)] = value


class _InertUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if name == "_rebuild_from_type_v2":  # a tensor with attributes, or of a subclass
            return lambda rebuild, kind, arguments, state: (rebuild(*arguments), state)
        return type(name, (_Inert,), {})

    def persistent_load(self, storage: Any) -> Any:
        return storage


def _torch_tensors(archive: zipfile.ZipFile) -> dict[str, str]:
    root = archive.namelist()[0].partition("/")[0]
    if f"{root}/data.pkl" not in archive.namelist():  # such as NumPy's
        return {member.filename: f"{CHECKSUM}{member.CRC}" for member in archive.infolist()}
    with archive.open(f"{root}/data.pkl") as file:
        content = _InertUnpickler(file).load()
    values = {}
    for name, leaf in leaves_of(content):
        if isinstance(leaf, _Inert) and leaf.is_array:
            values[name or "its array"] = (
                f"{CHECKSUM}{zlib.crc32(ascii(list(leaves_of(leaf.state))).encode())}"
            )
        elif isinstance(leaf, _Inert):
            values[name or "its tensor"] = f"{CHECKSUM}{_tensor_checksum(archive, root, leaf)}"
        elif type(leaf) in (int, float) and "." not in name:  # deeper numbers are a framework's bookkeeping
            values[name or "its value"] = str(leaf)
    return values


def _tensor_checksum(archive: zipfile.ZipFile, root: str, tensor: _Inert) -> int:
    """Return a checksum of a stored tensor's type, shape and values.

    A resumed tensor may have other strides, or another place in its storage, so only its values count.
    """
    storage, offset, shape, strides = tensor.arguments[:4]
    _, kind, key, _, elements = storage
    member = archive.getinfo(f"{root}/data/{key}")
    is_dense = all(size == 1 or strides[axis] == prod(shape[axis + 1 :]) for axis, size in enumerate(shape))
    if not prod(shape):
        checksum = 0
    elif kind.__name__ == "UntypedStorage" or (is_dense and prod(shape) == elements):
        # The ZIP file already has a checksum of the whole storage. An untyped one does not reveal its item
        # size.
        checksum = member.CRC
    else:
        import torch

        width = member.file_size // elements
        span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        with archive.open(member) as file:
            file.seek(offset * width)
            content = torch.frombuffer(bytearray(file.read(span * width)), dtype=torch.uint8)
        view = content.as_strided((*shape, width), (*(stride * width for stride in strides), 1))
        checksum = zlib.crc32(view.contiguous().numpy().data)
    return zlib.crc32(f"{kind.__name__} {shape}".encode(), checksum)
