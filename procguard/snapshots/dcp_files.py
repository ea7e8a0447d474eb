"""Writes checkpoints in the ``torch.distributed.checkpoint`` (DCP) format without importing PyTorch.

A data file is a sequence of ``torch.save`` archives, and ``.metadata`` is a pickle that records their
offsets. PyTorch keeps both formats backward compatible. ProcGuard writes pickles, but never loads them.
"""

from __future__ import annotations

import pickle  # noqa: TID251  # only writes
import zipfile
from collections.abc import Iterable
from dataclasses import dataclass
from math import prod
from typing import Any, BinaryIO, NamedTuple

from procguard.snapshots.format import Chunk, KeyPath, Part, TensorNode, chunks_by_tensor, leaves, skeleton

METADATA = ".metadata"
NON_TENSOR_FILE = "__values.distcp"
_PROTOCOL = 2
_DCP = "torch.distributed.checkpoint"


def data_file(rank: int, number: int = 0) -> str:
    return f"__{rank}_{number}.distcp"


class ChunkLocation(NamedTuple):
    """The location and checksum of a chunk (a slice of a tensor) in a data file."""

    start: int
    """The file offset of the raw tensor bytes."""
    crc32: int
    record: tuple[int, int]
    """The offset and length of the enclosing ``torch.save`` archive."""


def write_tensor(file: BinaryIO, chunk: Chunk, pieces: Iterable[bytes | memoryview]) -> ChunkLocation:
    """Append a chunk to ``file`` as a ``torch.save`` archive. ``pieces`` yields its raw bytes."""
    storage = _Opcodes(
        _emit(("storage", _global("torch.storage", "UntypedStorage"), "0", "cpu", chunk.length))
        + pickle.BINPERSID
    )
    strides = tuple(prod(chunk.sizes[index + 1 :]) for index in range(len(chunk.sizes)))
    hooks, dtype = _call("collections", "OrderedDict"), _global("torch", chunk.dtype)
    tensor = _call(
        "torch._utils", "_rebuild_tensor_v3", storage, 0, chunk.sizes, strides, False, hooks, dtype
    )
    first = file.tell()
    with _archive(file, _pickled(tensor)) as archive:
        entry = zipfile.ZipInfo("archive/data/0")
        entry.file_size = chunk.length  # lets zipfile switch to ZIP64 for large tensors
        with archive.open(entry, "w") as data:
            start = file.tell()
            for piece in pieces:
                data.write(piece)
    return ChunkLocation(start, entry.CRC, (first, file.tell() - first))


def write_values(file: BinaryIO, parts: list[Part]) -> bytes:
    """Write the non-tensor values to ``file``, and return the contents of ``.metadata``.

    ``parts`` has one entry per rank. DCP stores one value per key, so the lowest rank wins if ranks disagree.
    """
    chunks = chunks_by_tensor(parts)
    described: dict[str, Any] = {}
    paths: dict[str, KeyPath] = {}
    stored: dict[Any, Any] = {}
    for part in parts:
        for path, value in leaves(skeleton(part)):
            joined = ".".join(map(str, path))
            key = value.key if isinstance(value, TensorNode) else joined
            if key in paths:
                continue
            # DCP rejects different paths that flatten to the same key.
            paths[key] = path if key == joined else (key,)
            if isinstance(value, TensorNode):
                held = chunks.get((key, value.group), [])
                described[key] = _tensor_metadata(value, [chunk for _, chunk in held])
                for rank, chunk in held:
                    name = data_file(rank, chunk.file)
                    stored[_index(key, _size(chunk.offsets))] = _location(name, *chunk.record)
            else:
                first = file.tell()
                _archive(file, pickle.dumps(value, _PROTOCOL)).close()
                described[key] = _object("metadata", "BytesStorageMetadata", {})
                stored[_index(key, None)] = _location(NON_TENSOR_FILE, first, file.tell() - first)
    fields = {"state_dict_metadata": described, "planner_data": paths, "storage_data": stored}
    return _pickled(_object("metadata", "Metadata", fields | {"storage_meta": None, "version": "1.0.0"}))


class _Appender:
    """A write-only wrapper that makes ``zipfile`` treat a file's current position as offset 0."""

    def __init__(self, file: BinaryIO) -> None:
        self.write = file.write

    def flush(self) -> None:
        """Do nothing. The code that opened the file flushes it."""


def _archive(file: BinaryIO, pickled: bytes) -> zipfile.ZipFile:
    stream: Any = _Appender(file)
    archive = zipfile.ZipFile(stream, "w")
    for name, content in (("data.pkl", pickled), ("byteorder", b"little"), ("version", b"3\n")):
        archive.writestr(zipfile.ZipInfo(f"archive/{name}"), content)
    return archive


def _tensor_metadata(node: TensorNode, chunks: list[Chunk]) -> _Opcodes:
    layout = _call("torch.serialization", "_get_layout", "torch.strided")
    contiguous = _call(f"{_DCP}.metadata", "_MEM_FORMAT_ENCODING", 0)
    properties = _object(
        "metadata", "TensorProperties", (_global("torch", node.dtype), layout, False, contiguous, False)
    )
    boxes = [
        _object(
            "metadata", "ChunkStorageMetadata", {"offsets": _size(each.offsets), "sizes": _size(each.sizes)}
        )
        for each in chunks
    ]
    fields = {"properties": properties, "size": _size(node.shape), "chunks": boxes}
    return _object("metadata", "TensorStorageMetadata", fields)


def _index(key: str, offsets: _Opcodes | None) -> _Opcodes:
    return _object("metadata", "MetadataIndex", {"fqn": key, "offset": offsets, "index": None})


def _location(name: str, offset: int, length: int) -> _Opcodes:
    return _object("filesystem", "_StorageInfo", {"relative_path": name, "offset": offset, "length": length})


def _size(extents: Iterable[int]) -> _Opcodes:
    return _call("torch", "Size", tuple(extents))


# ``pickle.dumps`` would have to import PyTorch's classes, so the helpers below emit pickle opcodes directly.


@dataclass(frozen=True)
class _Opcodes:
    code: bytes


def _global(module: str, name: str) -> _Opcodes:
    return _Opcodes(pickle.GLOBAL + f"{module}\n{name}\n".encode())


def _call(module: str, name: str, *arguments: Any) -> _Opcodes:
    return _Opcodes(_global(module, name).code + _emit(arguments) + pickle.REDUCE)


def _object(module: str, name: str, state: Any) -> _Opcodes:
    instance = _global(f"{_DCP}.{module}", name).code + pickle.EMPTY_TUPLE + pickle.NEWOBJ
    return _Opcodes(instance + _emit(state) + pickle.BUILD)


def _emit(value: Any) -> bytes:
    if isinstance(value, _Opcodes):
        return value.code
    if isinstance(value, tuple):
        return pickle.MARK + b"".join(map(_emit, value)) + pickle.TUPLE
    if isinstance(value, list):
        return pickle.MARK + b"".join(map(_emit, value)) + pickle.LIST
    if isinstance(value, dict):
        return pickle.MARK + b"".join(_emit(key) + _emit(each) for key, each in value.items()) + pickle.DICT
    return pickle.dumps(value, _PROTOCOL)[2:-1]  # strip the PROTO header and the STOP opcode


def _pickled(value: _Opcodes) -> bytes:
    return pickle.PROTO + bytes([_PROTOCOL]) + value.code + pickle.STOP
