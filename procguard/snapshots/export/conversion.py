"""Gives a model's weights the names and the layout that ``save_pretrained`` writes.

Transformers renames, splits, joins and transposes the weights of many architectures when it saves them. The
job records the effect as a ``Conversion``, which this module repeats without PyTorch.

A *buffer* is a row-major array: either a weight of the live model, or a ``Concatenation``. A ``View`` selects
elements from a buffer, as ``torch.as_strided`` does.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from math import prod
from typing import Literal

import msgspec
from msgspec import Struct

from procguard.snapshots.export.tensors import Reader, Tensor
from procguard.snapshots.format import Damaged
from procguard.system.decoding import resolved
from procguard.system.text import join_names

RECORD_BYTES_MAX = 2**28
_UNSIGNED_FORMATS: dict[int, Literal["B", "H", "I", "Q"]] = {1: "B", 2: "H", 4: "I", 8: "Q"}


class View(Struct, array_like=True):
    buffer: str | int
    """The name of a live weight, or an index into ``Conversion.concatenations``."""
    shape: list[int]
    strides: list[int]
    offset: int


class Concatenation(Struct, array_like=True):
    """With one view, this is a contiguous copy. It refers only to earlier concatenations."""

    views: list[View]
    dimension: int


class Conversion(Struct):
    shapes: dict[str, list[int]]
    """The shape of each live weight, including those that are not saved."""
    saved: dict[str, str | View]
    """Each weight by its name in the file. A string names a live weight that keeps its layout."""
    concatenations: list[Concatenation] = []

    def pack(self) -> bytes:
        """Compress the record, because each snapshot holds it, and a model may have thousands of experts."""
        return zlib.compress(msgspec.json.encode(self))

    @staticmethod
    def unpack(packed: bytes) -> Conversion:
        try:
            content = zlib.decompressobj().decompress(packed, RECORD_BYTES_MAX)
            conversion: Conversion = msgspec.json.decode(content, type=resolved(Conversion))
            _validate(conversion)
        except (zlib.error, msgspec.MsgspecError, LookupError, ValueError) as error:
            raise Damaged(f"the conversion of the model's weights is malformed: {error}") from None
        return conversion


class CannotConvert(Exception):
    """The message gives the reason."""


def convert(tensors: Mapping[str, Tensor], conversions: Sequence[Conversion]) -> dict[str, Tensor]:
    """Return the saved tensors, or raise ``CannotConvert``. Each pipeline stage has a conversion."""
    known = {name for conversion in conversions for name in conversion.shapes}
    if unknown := [name for name in tensors if name not in known]:
        raise CannotConvert(f"{join_names(unknown)} were not parameters or buffers when training began")
    converted = {}
    cache = _Cache()
    for conversion in conversions:
        converter = _Converter(conversion, tensors, cache)
        for name, origin in conversion.saved.items():
            tensor = tensors.get(origin) if isinstance(origin, str) else converter.plan(name, origin)
            if tensor is not None:  # a tied weight is left out
                converted[name] = tensor
    return converted


class _Cache(Struct):
    """The buffers made from the weights that were read last. Hundreds of experts can come from one weight."""

    sources: set[str] = set()
    buffers: dict[str | int, bytearray] = {}


class _Converter:
    def __init__(self, conversion: Conversion, tensors: Mapping[str, Tensor], cache: _Cache) -> None:
        self._conversion = conversion
        self._tensors = tensors
        self._cache = cache

    def plan(self, name: str, view: View) -> Tensor | None:
        """Return a tensor that is computed when it is read, or None if all of its sources are left out."""
        names = sorted(self._sources(view))
        sources = [self._tensors[source] for source in names if source in self._tensors]
        if not sources:
            return None
        if [source.shape for source in sources] != [self._conversion.shapes[source] for source in names]:
            raise CannotConvert(f"the shape of {join_names(names)} has changed since training began")
        if len({source.dtype for source in sources}) > 1:
            raise CannotConvert(f"{join_names(names)} have different dtypes")
        chunks = [chunk for source in sources for chunk in source.chunks]
        compute = partial(self._compute, view, sources[0].item_bytes)
        return Tensor(name, sources[0].dtype, view.shape, chunks, compute=compute)

    def _sources(self, view: View) -> set[str]:
        if isinstance(view.buffer, str):
            return {view.buffer}
        parts = self._conversion.concatenations[view.buffer].views
        return {source for part in parts for source in self._sources(part)}

    def _compute(self, view: View, item_bytes: int, read: Reader) -> memoryview:
        if (sources := self._sources(view)) != self._cache.sources:
            self._cache.sources = sources
            self._cache.buffers = {}
        return self._select(view, item_bytes, read)

    def _select(self, view: View, item_bytes: int, read: Reader) -> memoryview:
        if view.buffer not in self._cache.buffers:
            content = bytearray()
            for piece in self._pieces(view.buffer, item_bytes, read):
                content += piece
            self._cache.buffers[view.buffer] = content
        return _gather(self._cache.buffers[view.buffer], view, item_bytes)

    def _pieces(self, buffer: str | int, item_bytes: int, read: Reader) -> Iterator[memoryview]:
        if isinstance(buffer, str):
            yield from read(self._tensors[buffer])
            return
        concatenation = self._conversion.concatenations[buffer]
        parts = [self._select(view, item_bytes, read) for view in concatenation.views]
        rows = prod(concatenation.views[0].shape[: concatenation.dimension])
        for row in range(rows):
            for part in parts:
                length = len(part) // rows
                yield part[row * length : (row + 1) * length]


def _gather(buffer: bytearray, view: View, item_bytes: int) -> memoryview:
    """Return the bytes of a view's elements, in row-major order."""
    if not prod(view.shape):
        return memoryview(b"")
    # Merge the last dimensions into one run, as far as their elements are evenly spaced.
    outer = [(size, stride) for size, stride in zip(view.shape, view.strides, strict=True) if size > 1]
    step = max(1, outer[-1][1]) if outer else 1
    span = step
    while outer and outer[-1][1] == span:
        size, _ = outer.pop()
        span *= size
    elements = memoryview(buffer).cast(_UNSIGNED_FORMATS[item_bytes])[view.offset :]
    if not outer and step == 1:
        return elements[:span].cast("B")
    content = bytearray()
    for distances in product(*([index * stride for index in range(size)] for size, stride in outer)):
        start = sum(distances)
        content += elements[start : start + span : step].tobytes()
    return memoryview(content)


def _validate(conversion: Conversion) -> None:
    """Raise ``ValueError`` or ``LookupError`` unless each view lies within an earlier buffer."""
    sizes: dict[str | int, int] = {name: prod(shape) for name, shape in conversion.shapes.items()}

    def check(view: View) -> None:
        available = sizes[view.buffer] - view.offset
        last = sum((size - 1) * stride for size, stride in zip(view.shape, view.strides, strict=True))
        if min([view.offset, *view.shape, *view.strides]) < 0 or (0 not in view.shape and last >= available):
            raise ValueError(f"a view lies outside of {view.buffer!r}")

    for index, concatenation in enumerate(conversion.concatenations):
        if len({tuple(view.shape[: concatenation.dimension]) for view in concatenation.views}) != 1:
            raise ValueError(f"the shapes in concatenation {index} do not match")
        for view in concatenation.views:
            check(view)
        sizes[index] = sum(prod(view.shape) for view in concatenation.views)
    for origin in conversion.saved.values():
        if isinstance(origin, View):
            check(origin)
