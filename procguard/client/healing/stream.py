"""The wire format in which a replica sends its state dict to a recovering peer.

::

    preamble    magic "PGSTATE2", header_bytes (uint64)
    header      msgpack [structure, [length of each buffer in bytes]]
    checksum    CRC-32 of preamble and header
    buffer 0    raw bytes; buffers are in depth-first order
    checksum    of buffer 0 (uint32)
    buffer 1    ...

Integers are big-endian. A *buffer* is the contents of one array (NumPy or torch) or ``bytes`` object. The
*structure* is the rest of the state dict. It stores None, bool, int, float and str directly, and every other
value as a tagged list:
- ``["tuple", ...]``, ``["dict", key, value, ...]``: a container.
- ``["bytes"]``, ``["ndarray", "<f4", [2, 3], False]``: a value whose contents are in the next buffer.
- ``["str", bytes]``, ``["int", bytes]``: a string with lone surrogates, or an int that exceeds 64 bits.
- ``["same", 3]``: another reference to the array in buffer 3. Tied weights are thus sent once and stay tied.

Buffers are sent and received without copying, except that noncontiguous and GPU arrays are staged in host
memory one at a time. A receiver may ask the sender to omit arrays, which then decode as ``Omitted``.

The checksum of a ``bytes`` object is its CRC-32. Arrays use a faster checksum. First, each 4 KiB page is
summed as little-endian uint64 values, modulo 2**64. The CRC-32 then covers these sums and the final partial
page. This detects any changed word, and lost, duplicated or reordered pages, but is not cryptographic.

A stream is untrusted input. Sizes are validated before memory is allocated, nothing is returned until every
checksum has matched, and pickle is not used. NumPy and torch are imported only when needed.
"""

from __future__ import annotations

import importlib
import io
import re
import struct
import sys
import zlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from msgspec import DecodeError, msgpack

from procguard.client.healing.device import current_stream
from procguard.errors import CheckpointError, UnsupportedState
from procguard.system.cuda.threads import in_stream

# Chunk sizes must be multiples of PAGE_BYTES. Sends are large, so that the GIL is reacquired less often.
# Reads are small, so that the data is still in the CPU cache when it is checksummed (2.9 GB/s over loopback,
# compared with 2.0 GB/s for 16 MiB reads).
SEND_CHUNK_BYTES = 16 << 20
READ_BYTES = 1 << 20
PREPARE_AHEAD_BYTES = 8 << 20
PAGE_BYTES = 4 << 10
HEADER_BYTES_MAX = 64 << 20  # limits the memory that decoding the structure can allocate
ELEMENTS_MAX = 1 << 63  # see _element_count
DEPTH_MAX = 64  # deeper nesting is a cycle, or an attempt to overflow the stack

_MAPPINGS: dict[str, Callable[[Iterable[tuple[Any, Any]]], dict[Any, Any]]] = {
    "dict": dict,
    "OrderedDict": OrderedDict,
    "Counter": lambda pairs: Counter(dict(pairs)),  # used by torch's MultiStepLR
}
MAGIC = b"PGSTATE2"
_WORD_BYTES = 8
_PREAMBLE = struct.Struct(">8sQ")
_CHECKSUM = struct.Struct(">I")
_PATH_SEGMENTS_MAX = 12
_SURROGATE = re.compile("[\ud800-\udfff]")  # surrogates occur in file names, but are invalid UTF-8
_NUMPY_DTYPE = re.compile(r"[<>|][biufcmMSU][0-9]{1,9}(\[[0-9a-zA-Z]{1,16}\])?")
_TORCH_DTYPE = re.compile(r"(bool|u?int|b?float|complex)[0-9]*(_[0-9a-z]+)?")  # excludes quantized dtypes
_NUMPY_KINDS = "biufcmMSU"  # not O (pointers), V (structured), T (variable width)
_SUPPORTED_TYPES_TEXT = (
    "None, bool, int, float, str, bytes, list, tuple, dict with str or int keys, "
    "numpy arrays and scalars of plain dtypes, dense torch tensors"
)

ReadInto = Callable[[memoryview], None]
"""Fills the whole view from the stream, or raises."""
Prepare = Callable[[memoryview], None]
"""A hook that is called on memory before data is read into it, for example to prefault its pages."""
Place = Callable[[Any], tuple[Any, memoryview]]
"""Takes a new, untouched array. Returns it or one of the same form, and the memory that fills the result."""
Checksum = Callable[[memoryview, int], int]
"""Updates a running checksum with a chunk. All but a buffer's last chunk must be whole pages."""


def _no_prepare(view: memoryview) -> None:
    """The ``Prepare`` function that does nothing."""


def in_memory(empty: Any) -> tuple[Any, memoryview]:
    """The ``Place`` function that keeps the array."""
    return empty, _ndarray_bytes(empty) if hasattr(empty, "strides") else _tensor_bytes(empty)


@dataclass(frozen=True)
class Omitted:
    """The placeholder in a decoded state for an array that was not requested."""

    buffer: int


@dataclass(frozen=True)
class _Buffer:
    length: int
    raw: Callable[[], memoryview]
    checksum: Checksum
    value: Any


_EMPTY = _Buffer(0, lambda: memoryview(b""), zlib.crc32, None)


@dataclass(frozen=True)
class Encoded:
    """A serialized state that can be sent repeatedly. It references the live arrays without copying them."""

    length_bytes: int
    _structure: Any
    _head: bytes
    _buffers: tuple[_Buffer, ...]
    _cuda_stream: Any
    """The CUDA stream that was current in ``encode``. Device-to-host copies run on it."""

    def buffers(self) -> list[tuple[Any, int]]:
        """Return the array or ``bytes`` object in each buffer, and its length."""
        return [(buffer.value, buffer.length) for buffer in self._buffers]

    def use_cuda_stream(self) -> AbstractContextManager[Any]:
        return in_stream(self._cuda_stream)

    def without(self, omitted: Collection[int]) -> Encoded:
        """Return a copy in which the buffers at the ``omitted`` indices are empty."""
        buffers = [_EMPTY if index in omitted else buffer for index, buffer in enumerate(self._buffers)]
        return _build_encoded(self._structure, buffers, self._cuda_stream)

    def parts(self) -> Iterator[memoryview]:
        """Yield the byte stream in chunks, reading the arrays lazily."""
        yield memoryview(self._head)
        for buffer in self._buffers:
            with self.use_cuda_stream():
                raw = buffer.raw()
            checksum = 0
            for chunk in chunks(raw, SEND_CHUNK_BYTES):
                checksum = buffer.checksum(chunk, checksum)
                yield chunk
            yield memoryview(_CHECKSUM.pack(checksum))


def encode(state: Any) -> Encoded:
    """Prepare ``state`` for sending. Raises ``UnsupportedState`` for the first unsupported object.

    Numbers and strings are captured now, but array contents only when ``parts`` is iterated.
    """
    encoder = _Encoder()
    structure = encoder.node(state)
    return _build_encoded(structure, encoder.buffers, current_stream())


def _build_encoded(structure: Any, buffers: list[_Buffer], cuda_stream: Any) -> Encoded:
    lengths = [buffer.length for buffer in buffers]
    header = msgpack.encode([structure, lengths])
    if len(header) > HEADER_BYTES_MAX:
        raise CheckpointError(
            f"the state without its arrays takes {len(header)} bytes, more than {HEADER_BYTES_MAX}; "
            "hold long lists of numbers in a numpy array or a torch tensor, long strings in bytes"
        )
    head = _PREAMBLE.pack(MAGIC, len(header)) + header
    head += _CHECKSUM.pack(zlib.crc32(head))
    length_bytes = len(head) + sum(lengths) + _CHECKSUM.size * len(lengths)
    return Encoded(length_bytes, structure, head, tuple(buffers), cuda_stream)


def decode(
    read_into: ReadInto,
    length_bytes: int,
    total_bytes_max: int,
    prepare: Prepare = _no_prepare,
    omitted: Collection[int] = (),
    place: Place = in_memory,
) -> Any:
    """Read a stream of ``length_bytes`` and return its state, with tensors in host memory.

    ``omitted`` lists the indices of the buffers that the sender was asked to leave out.

    Raises ``CheckpointError`` if the stream is larger than ``total_bytes_max``, malformed or corrupted.
    Exceptions from ``read_into`` propagate.
    """
    if length_bytes > total_bytes_max:
        raise CheckpointError(
            f"the state takes {length_bytes} bytes, more than the {total_bytes_max} allowed"
        )
    structure, lengths = _read_header(read_into, length_bytes)
    decoder = _Decoder(read_into, prepare, place, lengths, omitted)
    state = decoder.node(structure, 0)
    decoder.finish()
    return state


def encode_leaf(value: Any, path: Sequence[str | int]) -> tuple[Any, Callable[[], memoryview] | None]:
    """Encode a single value. Return its structure and a getter for its buffer, if it has one.

    Raises ``UnsupportedState``. ``path`` is used only in the error message.
    """
    encoder = _Encoder(path)
    structure = encoder.node(value)
    return structure, encoder.buffers[0].raw if encoder.buffers else None


class _Encoder:
    """Splits a state into its structure and its buffers."""

    def __init__(self, path: Sequence[str | int] = ()) -> None:
        self.buffers: list[_Buffer] = []
        self._path: list[Any] = [*path]
        self._indices: dict[Hashable, int] = {}
        """Maps an array's address and layout to its buffer index, to detect tied weights.

        ``buffers`` keeps the arrays alive, so no address is reused.
        """

    def node(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind in (bool, float):
            return value
        if kind is str:
            return ["str", value.encode("utf-8", "surrogatepass")] if _SURROGATE.search(value) else value
        if kind is int:
            return value if -(1 << 63) <= value < 1 << 64 else ["int", _int_to_bytes(value)]
        if kind is bytes:
            self.buffers.append(_Buffer(len(value), lambda: memoryview(value), zlib.crc32, value))
            return ["bytes"]
        if kind in (list, tuple):
            return [kind.__name__, *(self._child(i, item) for i, item in enumerate(value))]
        if kind in (dict, OrderedDict, Counter):
            return [kind.__name__, *self._pairs(value)]
        if kind is _type_if_imported("numpy", "ndarray"):
            return self._ndarray(value)
        if isinstance(value, _type_if_imported("numpy", "generic")):
            return ["numpy_scalar", self._ndarray(sys.modules["numpy"].asarray(value))]
        if kind is _type_if_imported("torch", "Tensor") or kind is _type_if_imported("torch.nn", "Parameter"):
            return self._tensor(value)
        if kind is Omitted:  # add an empty buffer, so that later buffers keep their indices
            if not self._deduplicate(value):
                self.buffers.append(_EMPTY)
            return None
        raise self._unsupported(f"object of type {kind.__module__}.{kind.__qualname__}")

    def _child(self, key: Any, value: Any) -> Any:
        self._path.append(key)
        if len(self._path) > DEPTH_MAX:
            raise self._unsupported(
                f"nested deeper than {DEPTH_MAX} levels, or an object that contains itself"
            )
        node = self.node(value)
        self._path.pop()
        return node

    def _pairs(self, mapping: dict[Any, Any]) -> Iterator[Any]:
        for key, value in mapping.items():
            if type(key) not in (str, int):
                raise self._unsupported(f"key {key!r} of type {type(key).__qualname__}")
            yield self.node(key)
            yield self._child(key, value)

    def _ndarray(self, array: Any) -> list[Any]:
        if array.dtype.kind not in _NUMPY_KINDS:
            raise self._unsupported(f"numpy array of dtype {array.dtype}")
        form = array.dtype.str, array.shape, array.strides
        if array.nbytes and (same := self._deduplicate(array.ctypes.data, *form)):
            return same
        fortran = bool(array.flags.f_contiguous and not array.flags.c_contiguous)
        self.buffers.append(_Buffer(array.nbytes, partial(_ndarray_bytes, array), _array_checksum, array))
        return ["ndarray", array.dtype.str, list(array.shape), fortran]

    def _tensor(self, tensor: Any) -> list[Any]:
        if tensor.layout is not sys.modules["torch"].strided or tensor.is_quantized or tensor.is_meta:
            raise self._unsupported(f"torch tensor that is not dense ({tensor.layout}, {tensor.dtype})")
        length = tensor.numel() * tensor.element_size()
        form = tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()
        if length and (same := self._deduplicate(tensor.device, tensor.data_ptr(), *form)):
            return same
        self.buffers.append(_Buffer(length, partial(_tensor_bytes, tensor), _array_checksum, tensor))
        return ["tensor", str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]

    def _deduplicate(self, *place: Hashable) -> list[Any] | None:
        """Return a ``["same", index]`` reference if the array was already encoded. Otherwise record it."""
        buffer = self._indices.setdefault(place, len(self.buffers))
        return ["same", buffer] if buffer < len(self.buffers) else None

    def _unsupported(self, problem: str) -> UnsupportedState:
        keys = [f"[{key!r}]" for key in self._path]
        if len(keys) > _PATH_SEGMENTS_MAX:
            keys[_PATH_SEGMENTS_MAX // 2 : -_PATH_SEGMENTS_MAX // 2] = ["..."]
        return UnsupportedState(f"state{''.join(keys)}: {problem}; allowed are {_SUPPORTED_TYPES_TEXT}")


class _Decoder:
    """Rebuilds a state from its structure, reading the buffers from the stream in order."""

    def __init__(
        self,
        read_into: ReadInto,
        prepare: Prepare,
        place: Place,
        lengths: list[int],
        omitted: Collection[int],
    ) -> None:
        self._place = place
        self._omitted = omitted
        self._read_into = read_into
        self._prepare = prepare
        self._lengths = lengths
        self._buffers_read = 0
        self._arrays_by_index: dict[int, Any] = {}

    def node(self, node: Any, depth: int) -> Any:
        if node is None or isinstance(node, (bool, int, float, str)):
            return node
        if depth > DEPTH_MAX:
            raise _malformed(f"nested deeper than {DEPTH_MAX} levels")
        if not isinstance(node, list):
            raise _malformed(f"{type(node).__name__} in the structure")
        match node:
            case ["list" | "tuple" as kind, *items]:
                found = [self.node(item, depth + 1) for item in items]
                return found if kind == "list" else tuple(found)
            case ["dict" | "OrderedDict" | "Counter" as kind, *pairs]:
                return _MAPPINGS[kind](self._pairs(pairs, depth + 1))
            case ["int", bytes(digits)]:
                return int.from_bytes(digits, "big", signed=True)
            case ["str", bytes(raw)]:
                return _decode_str(raw)
            case ["bytes"]:
                return self._bytes()
            case ["ndarray", str(dtype), list(shape), bool(fortran)]:
                return self._ndarray(dtype, shape, fortran)
            case ["numpy_scalar", ["ndarray", str(dtype), [], False]]:
                return self._ndarray(dtype, [], False)[()]
            case ["tensor", str(dtype), list(shape)]:
                return self._tensor(dtype, shape)
            case ["same", int(buffer)] if buffer in self._arrays_by_index:
                return self._arrays_by_index[buffer]
        raise _malformed("unknown tag in the structure")

    def finish(self) -> None:
        if self._buffers_read != len(self._lengths):
            raise _malformed(
                f"{len(self._lengths) - self._buffers_read} buffers that the structure does not name"
            )

    def _pairs(self, nodes: list[Any], depth: int) -> Iterator[tuple[Any, Any]]:
        seen = set()
        if len(nodes) % 2:
            raise _malformed("a key without a value")
        for key_node, value_node in zip(nodes[::2], nodes[1::2], strict=True):
            key = self.node(key_node, depth)
            if type(key) not in (str, int) or key in seen:
                raise _malformed("a duplicate key, or one that is not a str or int")
            seen.add(key)
            yield key, self.node(value_node, depth)

    def _omit(self) -> Omitted:
        if self._next_length():
            raise _malformed("it holds a buffer that was to be omitted")
        self._fill(memoryview(b""), zlib.crc32, _no_prepare)
        placeholder = Omitted(self._buffers_read - 1)
        self._arrays_by_index[self._buffers_read - 1] = placeholder
        return placeholder

    def _bytes(self) -> bytes:
        length = self._next_length()
        try:
            target = io.BytesIO(bytes(length))  # BytesIO converts to bytes without a copy
        except MemoryError as error:
            raise CheckpointError(f"no memory for {length} bytes of the state") from error
        with target.getbuffer() as view:
            # Skip the ``Prepare`` hook, which could retain the view. ``BytesIO.getvalue`` copies the data if
            # any view is still alive.
            self._fill(view, zlib.crc32, _no_prepare)
        return target.getvalue()

    def _ndarray(self, dtype_name: str, shape: list[Any], fortran: bool) -> Any:
        if self._buffers_read in self._omitted:
            return self._omit()
        numpy = _import_module("numpy")
        length = self._next_length()
        try:
            dtype = numpy.dtype(dtype_name) if _NUMPY_DTYPE.fullmatch(dtype_name) else None
            if dtype is None or dtype.itemsize * _element_count(shape) != length:
                raise _malformed(f"numpy array of dtype {dtype_name[:32]!r} in {length} bytes")
            array, view = self._place(numpy.ndarray(shape, dtype, order="F" if fortran else "C"))
        except (TypeError, ValueError, OverflowError, MemoryError) as error:
            raise _malformed(f"numpy array that cannot be made: {error}") from error
        self._fill(view, _array_checksum, self._prepare)
        self._arrays_by_index[self._buffers_read - 1] = array
        return array

    def _tensor(self, dtype_name: str, shape: list[Any]) -> Any:
        if self._buffers_read in self._omitted:
            return self._omit()
        torch = _import_module("torch")
        length = self._next_length()
        try:
            dtype = vars(torch).get(dtype_name) if _TORCH_DTYPE.fullmatch(dtype_name) else None
            if not isinstance(dtype, torch.dtype) or dtype.itemsize * _element_count(shape) != length:
                raise _malformed(f"torch tensor of dtype {dtype_name[:32]!r} in {length} bytes")
            tensor, view = self._place(torch.empty(shape, dtype=dtype, device="cpu"))
        except (TypeError, ValueError, OverflowError, MemoryError, RuntimeError) as error:
            raise _malformed(f"torch tensor that cannot be made: {error}") from error
        self._fill(view, _array_checksum, self._prepare)
        self._arrays_by_index[self._buffers_read - 1] = tensor
        return tensor

    def _next_length(self) -> int:
        if self._buffers_read == len(self._lengths):
            raise _malformed("the structure names more buffers than there are")
        self._buffers_read += 1
        return self._lengths[self._buffers_read - 1]

    def _fill(self, view: memoryview, checksum_of: Checksum, prepare: Prepare) -> None:
        if len(view) > READ_BYTES:
            prepare(view[:PREPARE_AHEAD_BYTES])
        checksum = 0
        for start in range(0, len(view), READ_BYTES):
            if ahead := view[start + PREPARE_AHEAD_BYTES :][:READ_BYTES]:
                prepare(ahead)
            piece = view[start : start + READ_BYTES]
            self._read_into(piece)
            checksum = checksum_of(piece, checksum)
        if _read(self._read_into, _CHECKSUM.size) != _CHECKSUM.pack(checksum):
            raise CheckpointError(
                f"corrupted state: the checksum of buffer {self._buffers_read - 1} does not match"
            )


def _read_header(read_into: ReadInto, length_bytes: int) -> tuple[Any, list[int]]:
    preamble = _read(read_into, _PREAMBLE.size)
    magic, header_bytes = _PREAMBLE.unpack(preamble)
    if magic != MAGIC:
        raise _malformed(f"it begins with {bytes(magic)!r}, not {MAGIC!r}")
    if header_bytes > min(HEADER_BYTES_MAX, length_bytes):
        raise _malformed(f"a header of {header_bytes} bytes in a stream of {length_bytes}")
    header = _read(read_into, header_bytes)
    if _read(read_into, _CHECKSUM.size) != _CHECKSUM.pack(zlib.crc32(header, zlib.crc32(preamble))):
        raise CheckpointError("corrupted state: the checksum of the header does not match")
    try:
        unpacked = msgpack.decode(header)
    except (DecodeError, ValueError, TypeError, RecursionError) as error:
        raise _malformed(f"a header that is not msgpack: {error}") from error
    match unpacked:
        case [structure, list(lengths)] if all(type(n) is int and n >= 0 for n in lengths):
            checksums_bytes = _CHECKSUM.size * (1 + len(lengths))
            if len(preamble) + header_bytes + sum(lengths) + checksums_bytes != length_bytes:
                raise _malformed(f"its buffers do not add up to the declared length of {length_bytes} bytes")
            return structure, lengths
    raise _malformed("a header without structure and lengths")


def _read(read_into: ReadInto, length: int) -> bytearray:
    target = bytearray(length)
    read_into(memoryview(target))
    return target


def chunks(view: memoryview, length: int) -> Iterator[memoryview]:
    return (view[start : start + length] for start in range(0, len(view), length))


def _array_checksum(piece: memoryview, checksum: int) -> int:
    """Update an array's running checksum. Requires NumPy, which is why ``bytes`` objects use plain CRC-32."""
    pages, rest = divmod(len(piece), PAGE_BYTES)
    if pages:
        words = sys.modules["numpy"].frombuffer(piece, "<u8", pages * PAGE_BYTES // _WORD_BYTES)
        sums = words.reshape(pages, -1).sum(axis=1, dtype="<u8")
        checksum = zlib.crc32(sums, checksum)
    return zlib.crc32(piece[len(piece) - rest :], checksum)


def _ndarray_bytes(array: Any) -> memoryview:
    """Return an array's memory, which is copied only if it is neither C- nor Fortran-contiguous."""
    if array.nbytes == 0:
        return memoryview(b"")
    ordered = array.T if array.flags.f_contiguous else array
    return memoryview(ordered.ravel().view("u1"))


def _tensor_bytes(tensor: Any) -> memoryview:
    """Return a tensor's memory, which is copied unless it is contiguous and on the host.

    It is viewed as uint8, because NumPy has no bfloat16.
    """
    if tensor.numel() == 0:
        return memoryview(b"")
    plain = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous().reshape(-1)
    return memoryview(plain.view(sys.modules["torch"].uint8).numpy())


def _element_count(shape: list[Any]) -> int:
    """Return the product of ``shape``, saturating at ``ELEMENTS_MAX``.

    A malicious header can declare a million dimensions, whose exact product would take minutes to compute.
    """
    count = 1
    for extent in shape:
        if type(extent) is not int or extent < 0:
            raise _malformed("a shape that is not made of counts")
        count = min(count * extent, ELEMENTS_MAX)
    return count


def _int_to_bytes(value: int) -> bytes:
    return value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True)


def _decode_str(raw: bytes) -> str:
    try:
        return raw.decode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        raise _malformed("a text that is not UTF-8") from error


def _type_if_imported(module: str, name: str) -> Any:
    """Return a type for ``isinstance``, or ``()`` if its module has not been imported."""
    return getattr(sys.modules.get(module), name, ())


def _import_module(module: str) -> ModuleType:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise CheckpointError(
            f"the state holds arrays of {module}, which cannot be imported here ({error}); install {module}"
        ) from error


def _malformed(problem: str) -> CheckpointError:
    return CheckpointError(f"malformed state stream: {problem}")
