"""Checksums the tensors in a file, without importing or calling anything that its pickle names.

A rehearsal uses this to compare the files that a script writes with and without faults. Equal tensors can be
stored as different bytes, so it compares their values. The top-level numbers of a ``torch.save`` file, such
as an epoch, are compared too.
"""

from __future__ import annotations

import json
import pickle  # noqa: TID251  # every class and function is replaced by ``_Inert``
import re
import struct
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from math import isfinite, prod
from pathlib import Path
from typing import IO, Any, NamedTuple

from procguard.rehearsal.records import CHECKSUM

CHUNK_BYTES = 8 << 20
HEADER_BYTES_MAX = 100 << 20
NUMPY_PREFIX_BYTES = 10
SAMPLE_BYTES = 128
_FLOAT_CODES = {
    "HalfStorage": "e",
    "FloatStorage": "f",
    "DoubleStorage": "d",
    "F16": "e",
    "F32": "f",
    "F64": "d",
}
"""The formats for ``struct``, by the names of the types in ``torch.save`` and in safetensors."""
_BFLOAT16 = ("BFloat16Storage", "BF16")
_EXPORTED_FLOATS = {6: "F16", 7: "F32", 8: "F64", 13: "BF16"}
"""The names of the types that ``torch.export`` stores as numbers."""


class Tensors(NamedTuple):
    """The contents of a file, by name."""

    values: dict[str, str]
    """The checksums of its tensors, and its top-level numbers."""
    samples: dict[str, list[float]]

    def add_sample(self, name: str, dtype: str, head: bytes) -> None:
        """Decode the first bytes of a tensor, if they are finite floating-point numbers."""
        if dtype in _BFLOAT16:  # the upper half of a float32
            head = b"".join(bytes(2) + head[start : start + 2] for start in range(0, len(head), 2))
            dtype = "F32"
        if dtype in _FLOAT_CODES:
            sample = [number for (number,) in struct.iter_unpack(f"<{_FLOAT_CODES[dtype]}", head)]
            if sample and all(map(isfinite, sample)):
                self.samples[name] = sample


def tensors_in(path: Path) -> Tensors | None:
    """Return the contents of a file with tensors, or None if it has another format."""
    try:
        if path.suffix == ".safetensors":
            return _safetensors(path)
        if path.suffix == ".npy":
            return _numpy_array(path)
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


def _safetensors(path: Path) -> Tensors:
    tensors = Tensors({}, {})
    with path.open("rb") as file:
        header = json.loads(file.read(min(HEADER_BYTES_MAX, int.from_bytes(file.read(8), "little"))))
        header.pop("__metadata__", None)
        first_byte = file.tell()
        for name, entry in header.items():
            start, stop = entry["data_offsets"]
            file.seek(first_byte + start)
            layout = f"{entry['dtype']} {entry['shape']}".encode()
            tensors.values[name] = f"{CHECKSUM}{zlib.crc32(layout, file_checksum(file, stop - start))}"
            file.seek(first_byte + start)
            tensors.add_sample(name, entry["dtype"], file.read(min(SAMPLE_BYTES, stop - start)))
    return tensors


def _numpy_array(path: Path) -> Tensors:
    with path.open("rb") as file:
        tensors = Tensors({"its array": f"{CHECKSUM}{file_checksum(file, path.stat().st_size)}"}, {})
        file.seek(0)
        _add_array_sample(tensors, "its array", file)
    return tensors


def _members_of(archive: zipfile.ZipFile) -> Tensors:
    tensors = Tensors({}, {})
    for member in archive.infolist():
        tensors.values[member.filename] = f"{CHECKSUM}{member.CRC}"
        if member.filename.endswith(".npy"):
            with archive.open(member) as file:
                _add_array_sample(tensors, member.filename, file)
        elif member.filename.endswith("_weights_config.json"):
            _add_exported_samples(tensors, archive, member.filename)
    return tensors


def _add_exported_samples(tensors: Tensors, archive: zipfile.ZipFile, index: str) -> None:
    """Read the weights of a ``torch.export.save`` file, which ``index`` lists with their types."""
    directory = index.rpartition("/")[0]
    with suppress(LookupError, TypeError, ValueError):  # in another layout, the checksums remain
        for weight in json.loads(archive.read(index))["config"].values():
            if not weight["use_pickle"] and (dtype := _EXPORTED_FLOATS.get(weight["tensor_meta"]["dtype"])):
                name = f"{directory}/{weight['path_name']}"
                with archive.open(name) as file:
                    tensors.add_sample(name, dtype, file.read(SAMPLE_BYTES))


def _add_array_sample(tensors: Tensors, name: str, file: IO[bytes]) -> None:
    """Read a file in NumPy's format, whose header is one line after a prefix of fixed length."""
    file.read(NUMPY_PREFIX_BYTES)
    if found := re.search(rb"{'descr': '<f(\d)'", file.readline(HEADER_BYTES_MAX)):
        tensors.add_sample(name, f"F{8 * int(found[1])}", file.read(SAMPLE_BYTES))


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


def _torch_tensors(archive: zipfile.ZipFile) -> Tensors:
    root = archive.namelist()[0].partition("/")[0]
    if f"{root}/data.pkl" not in archive.namelist():  # such as NumPy's
        return _members_of(archive)
    with archive.open(f"{root}/data.pkl") as file:
        content = _InertUnpickler(file).load()
    tensors = Tensors({}, {})
    for name, leaf in leaves_of(content):
        if isinstance(leaf, _Inert) and leaf.is_array:
            tensors.values[name or "its array"] = (
                f"{CHECKSUM}{zlib.crc32(ascii(list(leaves_of(leaf.state))).encode())}"
            )
        elif isinstance(leaf, _Inert):
            _add_tensor(tensors, name or "its tensor", archive, root, leaf)
        elif type(leaf) in (int, float) and "." not in name:  # deeper numbers are a framework's bookkeeping
            tensors.values[name or "its value"] = str(leaf)
    return tensors


def _add_tensor(tensors: Tensors, name: str, archive: zipfile.ZipFile, root: str, tensor: _Inert) -> None:
    """Add a stored tensor's sample, and a checksum of its type, shape and values.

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
        with archive.open(member) as file:
            tensors.add_sample(name, kind.__name__, file.read(SAMPLE_BYTES))
    else:
        import torch

        width = member.file_size // elements
        span = 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        with archive.open(member) as file:
            file.seek(offset * width)
            content = torch.frombuffer(bytearray(file.read(span * width)), dtype=torch.uint8)
        view = content.as_strided((*shape, width), (*(stride * width for stride in strides), 1))
        dense = view.contiguous().view(-1).numpy().data
        checksum = zlib.crc32(dense)
        tensors.add_sample(name, kind.__name__, bytes(dense[:SAMPLE_BYTES]))
    layout = f"{kind.__name__} {shape}".encode()
    tensors.values[name] = f"{CHECKSUM}{zlib.crc32(layout, checksum)}"
