"""Splits the download of a peer's state among the ranks of one node.

If several ranks need the same array, one of them downloads it and serves it to the others. Arrays are matched
by content rather than by name, because optimizer state and buffers with the same name may differ between
ranks, even in an unsharded model.

The manifests' fast checksums only select the candidates, so that shards are not hashed. They can collide for
ordinary arrays, such as block masks, so the SHA-256 digests that the source's ranks compute decide.

In ``HTTPTransport.recv_missing``, each rank calls ``assign_downloads`` twice: with the plain manifests to
find the candidates, and with the ``confirmed`` ones. All ranks get the same result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from procguard.client.healing.state_checksum import state_sum
from procguard.client.healing.stream import Encoded
from procguard.errors import CheckpointError

SHARED_BYTES_MIN = 4 << 10

Manifest = list[tuple[str, int]]
"""The ID and size in bytes of each array in one rank's serialized state.

Equal IDs prove equal contents only after ``confirmed``.
The ID of a small array, a scalar or a ``bytes`` object is empty, and it is always downloaded.
"""


def manifest_of(encoded: Encoded) -> Manifest:
    """Build a manifest. The Nth array with a given fast checksum gets the ID ``<checksum>-<N>``.

    The counter keeps equal arrays within one state distinct.
    """
    manifest: Manifest = []
    seen: Counter[int] = Counter()
    with encoded.use_cuda_stream():
        for value, length in encoded.buffers():
            name = ""
            if length >= SHARED_BYTES_MIN and getattr(value, "ndim", 0) > 0:
                checksum = state_sum(value, (), _device_sums)
                seen[checksum] += 1
                name = f"{checksum:016x}-{seen[checksum]}"
            manifest.append((name, length))
    return manifest


def validate_manifest(received: Any) -> Manifest:
    if type(received) is not list or not all(
        type(item) is tuple and [*map(type, item)] == [str, int] for item in received
    ):
        raise CheckpointError("the peer sent a malformed manifest; do all replicas run the same version?")
    return received


def confirmed(manifest: Manifest, digests: Mapping[int, bytes]) -> Manifest:
    """Add each array's SHA-256 digest, given by buffer index, to its ID. An array without one gets no ID."""
    return [
        (f"{name}-{digests[index].hex()}" if index in digests else "", length)
        for index, (name, length) in enumerate(manifest)
    ]


def assign_downloads(manifests: Sequence[Manifest]) -> dict[str, int]:
    """Choose the rank that downloads each shared array, balancing the number of bytes per rank."""
    needed_by: dict[tuple[str, int], list[int]] = {}
    for rank, manifest in enumerate(manifests):
        for name, length in manifest:
            if name:
                needed_by.setdefault((name, length), []).append(rank)
    loads = [0] * len(manifests)
    chosen = {}
    largest_first = sorted((-length, name, length) for name, length in needed_by)
    for _, name, length in largest_first:
        ranks = needed_by[name, length]
        if len(ranks) > 1:
            rank = min(ranks, key=loads.__getitem__)
            chosen[name] = rank
            loads[rank] += length
    return chosen


def _device_sums(tensors: Sequence[Any], row_bytes: int) -> Sequence[bytes]:
    from procguard.arrays.device_sums import device_sums  # imports torch

    return device_sums(tensors, row_bytes)
