"""Writes checkpoints in the ``torch.distributed.checkpoint`` (DCP) format without importing PyTorch.

A data file is a sequence of ``torch.save`` archives, and ``.metadata`` is a pickle that records their
offsets. PyTorch keeps both formats backward compatible. ProcGuard writes pickles, but never loads them.

A checkpoint has one *part* per rank, which lists *chunks* (tensor slices). A *box* is DCP's record of a
chunk's offsets and sizes.

A tensor is identified by its key and its *group*, the lowest rank that holds a slice of it, because ranks can
save different tensors under one key. A ``TensorNode`` stands for a tensor in a part's state.
"""

from __future__ import annotations

import io
import pickle  # noqa: TID251  # only writes
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import cache, lru_cache
from math import prod
from typing import Any, BinaryIO, NamedTuple

from msgspec import msgpack

from procguard.snapshots.format import Chunk, KeyPath, Part, TensorNode, leaves, skeleton

METADATA = ".metadata"
NON_TENSOR_FILE = "__values.distcp"
_PROTOCOL = 2
_HEADER = pickle.PROTO + bytes([_PROTOCOL])
_BEGIN_DICT = pickle.MARK
_END_DICT = pickle.DICT
_DCP = "torch.distributed.checkpoint"
SMALL_BYTES = 1 << 20
_DATA_NAME = "archive/data/0"
_CRC_IN_DESCRIPTOR = 4
_CRC_BEFORE_NAME = 30
"""A ZIP file repeats an entry's CRC-32 in the descriptor after its data, and in the central directory."""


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
    if chunk.length > SMALL_BYTES:
        return _write_archive(file, chunk.dtype, chunk.sizes, chunk.length, pieces)
    head, tail = _frame(chunk.dtype, tuple(chunk.sizes), chunk.length)
    first = file.tell()
    file.write(head)
    crc32 = 0
    for piece in pieces:
        file.write(piece)
        crc32 = zlib.crc32(piece, crc32)
    file.write(crc32.to_bytes(4, "little").join(tail))
    return ChunkLocation(first + len(head), crc32, (first, file.tell() - first))


@lru_cache(maxsize=1024)
def _frame(dtype: str, shape: tuple[int, ...], length: int) -> tuple[bytes, tuple[bytes, ...]]:
    """Return the bytes of an archive before its tensor, and those after it, split where the CRC-32 belongs.

    ``zipfile`` takes far longer to build these than a small tensor takes to write.
    """
    sample = io.BytesIO()
    start = _write_archive(sample, dtype, shape, length, [bytes(length)]).start
    head = sample.getvalue()[:start]
    tail = sample.getvalue()[start + length :]
    first = _CRC_IN_DESCRIPTOR
    second = tail.rindex(_DATA_NAME.encode()) - _CRC_BEFORE_NAME
    return head, (tail[:first], tail[first + 4 : second], tail[second + 4 :])


def _write_archive(
    file: BinaryIO, dtype: str, shape: tuple[int, ...], length: int, pieces: Iterable[bytes | memoryview]
) -> ChunkLocation:
    tensor = pickled_tensor("0", dtype, shape, length)
    first = file.tell()
    with new_archive(file, _pickled(tensor)) as archive:
        entry = zipfile.ZipInfo(_DATA_NAME)
        entry.file_size = length  # lets zipfile switch to ZIP64 for large tensors
        with archive.open(entry, "w") as data:
            start = file.tell()
            for piece in pieces:
                data.write(piece)
    return ChunkLocation(start, entry.CRC, (first, file.tell() - first))


def pickled_tensor(storage_name: str, dtype: str, shape: tuple[int, ...], length: int) -> _Opcodes:
    """Return the opcodes of a tensor whose ``length`` bytes are the archive's ``data/STORAGE_NAME``."""
    reference = ("storage", _global("torch.storage", "UntypedStorage"), storage_name, "cpu", length)
    storage = _Opcodes(_emit(reference) + pickle.BINPERSID)
    strides = tuple(prod(shape[index + 1 :]) for index in range(len(shape)))
    hooks = _call("collections", "OrderedDict")
    return _call(
        "torch._utils",
        "_rebuild_tensor_v3",
        storage,
        0,
        shape,
        strides,
        False,
        hooks,
        _global("torch", dtype),
    )


def pickled_dict(entries: dict[str, Any], base: bytes | None) -> bytes:
    """Pickle plain values and results of ``pickled_tensor``, as an update of the pickled dict ``base``."""
    start = _HEADER + pickle.EMPTY_DICT if base is None else base.removesuffix(pickle.STOP)
    return start + pickle.MARK + _items(entries) + pickle.SETITEMS + pickle.STOP


def write_metadata(
    parts: Iterable[Part],
    new_file: Callable[[str], AbstractContextManager[BinaryIO]],
    on_progress: Callable[[], None],
) -> dict[str, int]:
    """Write the files that only ``dcp.load`` reads, with one part in memory. Return the CRC-32 of each.

    ``parts`` are in the order of their ranks. DCP stores one value per key, so the lowest rank's wins.
    """
    checksums = {NON_TENSOR_FILE: 0, METADATA: 0}
    with new_file(METADATA) as metadata, new_file(NON_TENSOR_FILE) as values:
        for name, piece in _metadata_pieces(parts):
            (metadata if name == METADATA else values).write(piece)
            checksums[name] = zlib.crc32(piece, checksums[name])
            on_progress()
    return checksums


def _metadata_pieces(parts: Iterable[Part]) -> Iterator[tuple[str, bytes]]:
    """Yield the name of a file and its next bytes.

    The metadata's pickle is streamed, because it can be very large. It loads as::

        Metadata(
            storage_data={(key, offsets): (file, offset, length)},  # written as the parts arrive
            state_dict_metadata={key: (dtype, shape, boxes)},       # needs all parts
            planner_data={key: path in the state dict},
        )
    """
    entries = _MetadataEntries()
    yield (
        METADATA,
        _HEADER + _instance("metadata", "Metadata") + _BEGIN_DICT + _emit("storage_data") + _BEGIN_DICT,
    )
    for part in parts:
        yield from entries.add_leaves(part)
        yield METADATA, entries.add_chunks(part)
    yield from entries.resolve_aliases()
    yield METADATA, _END_DICT + _emit("state_dict_metadata") + _BEGIN_DICT
    yield from entries.describe()
    rest = _items({"planner_data": entries.paths, "storage_meta": None, "version": "1.0.0"})
    yield METADATA, _END_DICT + rest + _END_DICT + pickle.BUILD + pickle.STOP


class _MetadataEntries:
    """Collects the keys of all parts, and produces the items of the metadata's dicts."""

    def __init__(self) -> None:
        self.paths: dict[str, KeyPath] = {}
        self._tensors: dict[str, TensorNode] = {}
        self._boxes: dict[tuple[str, int], dict[_Opcodes, _Opcodes]] = {}
        """Each tensor's boxes, by their offsets."""
        self._aliases: dict[str, TensorNode] = {}
        """The further keys of unsharded tensors that are stored under an earlier key."""
        self._first_chunks = _FirstChunks()
        self._values_bytes = 0

    def add_leaves(self, part: Part) -> Iterator[tuple[str, bytes]]:
        """Record the keys that no lower rank has, and store those values that are not tensors."""
        for key, path, value in _entries(part):
            if key in self.paths:
                continue
            # ``{"a.b": x, "a": {"b": y}}`` has two paths that flatten to one key, which DCP rejects. A tensor
            # that was given another key therefore moves to the top level.
            self.paths[key] = path if key == _joined(path) else (key,)
            if not isinstance(value, TensorNode):
                yield from self._store_value(key, value)
            elif value.key == key:
                self._tensors[key] = value
                self._boxes[key, value.group] = {}
            else:
                self._aliases[key] = value

    def _store_value(self, key: str, value: Any) -> Iterator[tuple[str, bytes]]:
        record = io.BytesIO()
        new_archive(record, pickle.dumps(value, _PROTOCOL)).close()
        yield NON_TENSOR_FILE, record.getvalue()
        yield METADATA, _storage_item(key, None, NON_TENSOR_FILE, (self._values_bytes, record.tell()))
        self._values_bytes += record.tell()

    def add_chunks(self, part: Part) -> bytes:
        """Return the ``storage_data`` items of the chunks that no lower rank has."""
        self._first_chunks.add(part)
        items = []
        for chunk in part.chunks:
            boxes = self._boxes.get((chunk.key, chunk.group))  # None if another group's tensor has the key
            offsets = _size(chunk.offsets)
            if boxes is not None and offsets not in boxes:
                boxes[offsets] = _box(chunk.offsets, chunk.sizes)
                items.append(
                    _storage_item(chunk.key, offsets, data_file(part.rank, chunk.file), chunk.record)
                )
        return b"".join(items)

    def resolve_aliases(self) -> Iterator[tuple[str, bytes]]:
        """Yield a ``storage_data`` item for each alias, which points to its tensor's only chunk."""
        records = self._first_chunks.find({(alias.key, alias.group) for alias in self._aliases.values()})
        for key, alias in self._aliases.items():
            origin = (0,) * len(alias.shape)
            self._tensors[key] = alias
            self._boxes[key, alias.group] = {_size(origin): _box(origin, tuple(alias.shape))}
            yield METADATA, _storage_item(key, _size(origin), *records[alias.key, alias.group])

    def describe(self) -> Iterator[tuple[str, bytes]]:
        """Yield the items of ``state_dict_metadata``."""
        non_tensor = _object("metadata", "BytesStorageMetadata", {})
        for key in self.paths:
            described = non_tensor
            if node := self._tensors.get(key):
                boxes = tuple(self._boxes[key, node.group].values())
                described = _tensor_metadata(node.dtype, tuple(node.shape), boxes)
            yield METADATA, _emit(key) + described.code


class _FirstChunks:
    """Remembers where each tensor begins, because an alias in a later part may refer to any of them.

    The lists are compressed, because every rank has tensors of its own, such as the optimizer's counters.
    """

    def __init__(self) -> None:
        self._by_rank: dict[int, bytes] = {}

    def add(self, part: Part) -> None:
        rows = [
            (chunk.key, chunk.group, chunk.file, chunk.record)
            for chunk in part.chunks
            if not any(chunk.offsets)
        ]
        self._by_rank[part.rank] = zlib.compress(msgpack.encode(rows))

    def find(self, tensors: set[tuple[str, int]]) -> dict[tuple[str, int], tuple[str, tuple[int, int]]]:
        """Return the data file and the ``Chunk.record`` of each tensor, given its key and group."""
        found = {}
        for rank, rows in self._by_rank.items():
            for key, group, file, (start, length) in msgpack.decode(zlib.decompress(rows)):
                if (key, group) in tensors:
                    found[key, group] = data_file(rank, file), (start, length)
        return found


def _entries(part: Part) -> Iterator[tuple[str, KeyPath, Any]]:
    """Yield DCP's key, the path and the value of each leaf.

    In ``{"best": t, "last": t}``, both leaves can be a node with the key "best". The second is then an
    *alias*, and is yielded under its own path, "last".
    """
    seen: set[str] = set()
    for path, value in leaves(skeleton(part)):
        if isinstance(value, TensorNode) and value.key not in seen:
            seen.add(value.key)
            yield value.key, path, value
        else:
            yield _joined(path), path, value


def _joined(path: KeyPath) -> str:
    return ".".join(map(str, path))


class _Appender:
    """A write-only wrapper that makes ``zipfile`` treat a file's current position as offset 0."""

    def __init__(self, file: BinaryIO) -> None:
        self.write = file.write

    def flush(self) -> None:
        """Do nothing. The code that opened the file flushes it."""


def new_archive(file: BinaryIO, pickled: bytes) -> zipfile.ZipFile:
    """Begin a ``torch.save`` archive, to which the caller adds the storages that ``pickled`` names."""
    stream: Any = _Appender(file)
    with ExitStack() as on_error:  # otherwise, the archive's finalizer would write to a closed file
        archive = on_error.enter_context(zipfile.ZipFile(stream, "w"))
        for name, content in (("data.pkl", pickled), ("byteorder", b"little"), ("version", b"3\n")):
            archive.writestr(zipfile.ZipInfo(f"archive/{name}"), content)
        on_error.pop_all()
    return archive


@lru_cache(maxsize=16)  # an entry has one box per rank
def _tensor_metadata(dtype: str, shape: tuple[int, ...], boxes: tuple[_Opcodes, ...]) -> _Opcodes:
    layout = _call("torch.serialization", "_get_layout", "torch.strided")
    contiguous = _call(f"{_DCP}.metadata", "_MEM_FORMAT_ENCODING", 0)
    properties = _object(
        "metadata", "TensorProperties", (_global("torch", dtype), layout, False, contiguous, False)
    )
    fields = {"properties": properties, "size": _size(shape), "chunks": list(boxes)}
    return _object("metadata", "TensorStorageMetadata", fields)


def _storage_item(key: str, offsets: _Opcodes | None, name: str, record: tuple[int, int]) -> bytes:
    """Return a key of ``storage_data`` and its value."""
    return _storage_template() % tuple(map(_emit, (key, offsets, name, *record)))


@cache
def _storage_template() -> bytes:
    """Return the opcodes of one item, with ``%b`` for the five values that differ between chunks."""
    gap = _Opcodes(b"%b")
    index = _object("metadata", "MetadataIndex", {"fqn": gap, "offset": gap, "index": None})
    location = _object("filesystem", "_StorageInfo", {"relative_path": gap, "offset": gap, "length": gap})
    return index.code + location.code


@lru_cache(maxsize=1024)  # a rank's thousands of chunks have few distinct boxes
def _box(offsets: tuple[int, ...], sizes: tuple[int, ...]) -> _Opcodes:
    return _object("metadata", "ChunkStorageMetadata", {"offsets": _size(offsets), "sizes": _size(sizes)})


@lru_cache(maxsize=1024)
def _size(extents: tuple[int, ...]) -> _Opcodes:
    return _call("torch", "Size", extents)


# ``pickle.dumps`` would have to import PyTorch's classes, so the helpers below emit pickle opcodes directly.


@dataclass(frozen=True)
class _Opcodes:
    code: bytes


def _global(module: str, name: str) -> _Opcodes:
    return _Opcodes(pickle.GLOBAL + f"{module}\n{name}\n".encode())


def _call(module: str, name: str, *arguments: Any) -> _Opcodes:
    return _Opcodes(_global(module, name).code + _emit(arguments) + pickle.REDUCE)


def _instance(module: str, name: str) -> bytes:
    return _global(f"{_DCP}.{module}", name).code + pickle.EMPTY_TUPLE + pickle.NEWOBJ


def _object(module: str, name: str, state: Any) -> _Opcodes:
    return _Opcodes(_instance(module, name) + _emit(state) + pickle.BUILD)


def _items(mapping: dict[Any, Any]) -> bytes:
    return b"".join(_emit(key) + _emit(value) for key, value in mapping.items())


def _emit(value: Any) -> bytes:
    if isinstance(value, _Opcodes):
        return value.code
    if isinstance(value, tuple):
        return pickle.MARK + b"".join(map(_emit, value)) + pickle.TUPLE
    # ``torch.load(weights_only=True)`` rejects the shorter opcodes LIST and DICT.
    if isinstance(value, list):
        return pickle.EMPTY_LIST + pickle.MARK + b"".join(map(_emit, value)) + pickle.APPENDS
    if isinstance(value, dict):
        return pickle.EMPTY_DICT + pickle.MARK + _items(value) + pickle.SETITEMS
    return pickle.dumps(value, _PROTOCOL)[2:-1]  # strip the PROTO header and the STOP opcode


def _pickled(value: _Opcodes) -> bytes:
    return _HEADER + value.code + pickle.STOP
