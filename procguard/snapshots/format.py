"""The metadata format of snapshots (in memory) and checkpoints (on disk).

``docs/reference/checkpoint-format.md`` specifies it. Later releases must be able to read it, so add only
fields with defaults, or increment ``FORMAT``.

A *milestone* is a checkpoint that is kept permanently.
"""

from __future__ import annotations

import base64
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from math import prod
from typing import Any, NamedTuple

from msgspec import Struct

from procguard.errors import CheckpointError

FORMAT = 2
"""The newest format. A checkpoint gets the oldest one that can describe it; see ``format_of``."""
INDEX_BYTES_MAX = 2 << 30
"""The size limit of one rank's encoded ``Part``."""
MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_PLAIN = frozenset({type(None), bool, int, float, str})
SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple}
ONE_REPLICA = "a job with one replica"
"""The name of a ``Job`` without a lighthouse."""

KeyPath = tuple[str | int, ...]


class Damaged(CheckpointError):
    """A file of a checkpoint is missing, truncated, or does not match its checksum."""


class Job(Struct, frozen=True):
    """Identifies a running job by its name and its *places*: the addresses of its coordination server.

    Replicas may know different addresses for one server, so ``is_same`` requires only one address to match.
    """

    name: str
    places: tuple[str, ...]
    since: float = 0.0
    """The Unix time at which this replica started. Runs that share a lighthouse can have the same name."""

    def is_same(self, other: Job) -> bool:
        return self.name == other.name and not set(self.places).isdisjoint(other.places)


class Chunk(Struct, frozen=True, omit_defaults=True):
    """A rectangular slice of a tensor, stored in row-major order."""

    key: str
    group: int
    """Identifies the group of ranks that hold slices of this tensor. The value is the group's lowest rank.

    ``key`` alone does not identify a tensor, because two ranks may use one key for different tensors.
    """
    dtype: str
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    start: int
    """The byte offset of the chunk's data."""
    length: int
    """The size in bytes."""
    is_spare: bool = False
    """True in a snapshot if the chunk is a spare copy of data that another node will write to disk."""
    crc32: int = 0
    record: tuple[int, int] = (0, 0)
    """In a checkpoint, the offset and length of the ``torch.save`` archive that contains the chunk."""
    is_frozen: bool = False
    """True if the chunk belongs to a parameter that needs no gradient. Its data may change nevertheless."""
    file: int = 0
    """In a checkpoint, the number of the rank's data file that contains the chunk. Always 0 in format 1."""
    is_on_every_node: bool = False
    """True in a snapshot if the job has several nodes and each has this chunk, so that mirrors omit it."""

    @property
    def identity(self) -> object:
        """Equal for the copies of one chunk that different ranks hold."""
        return self.key, self.group, self.dtype, self.offsets, self.sizes


class Devices(Struct, frozen=True):
    """The accelerators that held one rank's tensors. All other tensors were in host memory."""

    home: str
    """The model's first accelerator if ``holds_model``, and otherwise the current one."""
    holds_model: bool
    keys: dict[str, list[str]]
    """The keys of the tensors on each device, such as ``cuda:1``."""


class Part(Struct, frozen=True):
    """The portion of a snapshot or checkpoint that one rank holds."""

    snapshot: str
    """The snapshot's unique ID, which is identical on all ranks."""
    step: int
    rank: int
    ranks: int
    replica: str
    is_symmetric: bool
    """Whether all ranks train the same model, so that any rank can load ``state``. False for pipelines."""
    state: Any
    """The state dict, encoded as JSON lists of the form ``[tag, *fields]``. Tensor data is in ``chunks``."""
    chunks: tuple[Chunk, ...]
    job: Job | None = None
    """The job that took the snapshot. In a checkpoint, that of the manifest counts."""
    keep_every: int = 0
    """The steps between milestones, or 0 for none."""
    non_finite: tuple[str, ...] = ()
    """In a checkpoint, the keys of the model's chunks that hold NaN or an infinity."""
    sources: tuple[int, ...] = ()
    """The other ranks that write replicated chunks which this rank needs. Readers try their parts first."""
    unverified: tuple[int, str] | None = None
    """Set if tensors were stored as replicated without a comparison at this step.

    The lowest rank that shares them, and a digest of this rank's own values.
    """
    content_ids: dict[str, str] = {}
    """Random IDs of frozen chunks, by key. A chunk keeps its ID only while it is known to be unchanged."""
    keep_every_s: float = 0.0
    """The time between milestones, or 0 for none."""
    devices: Devices | None = None
    """None if all tensors were in host memory, and in the parts of releases up to 1.0.0rc1."""


class TensorNode(NamedTuple):
    """The placeholder for a tensor in ``Part.state``, where it is encoded as ``["tensor", *fields]``."""

    key: str
    group: int
    dtype: str
    shape: list[int]
    sharding: list[int | None] | None
    """A DTensor's placement on each mesh dimension: ``d`` for ``Shard(d)``, None for ``Replicate()``."""


def format_of(parts: Iterable[Part]) -> int:
    """Return the oldest format whose readers understand these parts of a checkpoint."""
    return 2 if any(chunk.file for part in parts for chunk in part.chunks) else 1


def decode(node: Any, load: Any) -> Any:
    """Decode ``Part.state``. The callback ``load(tag, fields)`` decodes each tensor or NumPy value."""
    if not isinstance(node, list):
        return node
    tag, *fields = node
    if tag in SEQUENCES:
        return SEQUENCES[tag](fields if is_flat(fields) else (decode(field, load) for field in fields))
    if tag in MAPPINGS:
        pairs = zip(fields[::2], fields[1::2], strict=True)
        return MAPPINGS[tag]({decode(key, load): decode(value, load) for key, value in pairs})
    if tag in ("bytes", "str"):
        raw = base64.b64decode(fields[0])
        return raw if tag == "bytes" else raw.decode("utf-8", "surrogatepass")
    if tag in ("int", "float"):
        return int(fields[0], 16) if tag == "int" else float(fields[0])
    return load(tag, fields)


def is_flat(nodes: list[Any]) -> bool:
    """Return whether these nodes are their own values. That spares a long list a call per item."""
    return list not in map(type, nodes)


def skeleton(part: Part) -> Any:
    """Decode ``part.state`` without loading tensor data: each tensor or array becomes a ``TensorNode``."""

    def load(tag: str, fields: list[Any]) -> Any:
        return TensorNode(*fields) if tag == "tensor" else decode(fields[0], load)

    return decode(part.state, load)


def leaves(value: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Flatten a result of ``skeleton`` into (path, value) pairs, as ``torch.distributed.checkpoint`` does."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, (*path, str(key)))
    elif not isinstance(value, TensorNode) and _is_container(value):
        for index, item in enumerate(value):
            yield from leaves(item, (*path, index))
    else:
        yield path, value


def _is_container(value: Any, flatten_all_dicts: bool = True) -> bool:
    """Whether ``torch.distributed.checkpoint`` flattens the value instead of storing it as one object.

    A dict is always flattened. A list is flattened if any of its items is a tensor or is flattened. A tuple
    is flattened only if it contains a tensor at some depth.
    """
    if isinstance(value, TensorNode):
        return True
    if isinstance(value, dict):
        return flatten_all_dicts or any(_is_container(item, False) for item in value.values())
    if isinstance(value, (list, tuple)) and not _PLAIN.issuperset(map(type, value)):
        return any(_is_container(item, flatten_all_dicts and isinstance(value, list)) for item in value)
    return False


def chunks_by_tensor(parts: Iterable[Part]) -> dict[tuple[str, int], list[tuple[int, Chunk]]]:
    """Map each tensor's ``(key, group)`` to its ``(rank, chunk)`` pairs, without duplicate chunks."""
    found: dict[tuple[str, int], dict[tuple[int, ...], tuple[int, Chunk]]] = {}
    for part in parts:
        for chunk in part.chunks:
            found.setdefault((chunk.key, chunk.group), {}).setdefault(chunk.offsets, (part.rank, chunk))
    return {tensor: list(chunks.values()) for tensor, chunks in found.items()}


def missing_tensor(parts: list[Part]) -> str | None:
    """Return the key of a tensor whose chunks do not cover it completely, or None if all are complete."""
    sizes = {
        tensor: sum(prod(chunk.sizes) for _, chunk in chunks)
        for tensor, chunks in chunks_by_tensor(parts).items()
    }
    for part in parts:
        for _, node in leaves(skeleton(part)):
            if isinstance(node, TensorNode) and sizes.get((node.key, node.group), 0) != prod(node.shape):
                return node.key
    return None
