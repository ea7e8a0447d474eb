"""Finds the arrays of a source's state that this rank already has, such as frozen weights.

``HTTPTransport`` leaves these arrays out when it downloads the state of a peer, the *source*. A *manifest*
lists a fast checksum and the size of each array (or *buffer*) in a serialized state.

The manifest's fast checksums select the candidates, so that trained weights are not hashed. Those checksums
can collide, so SHA-256 digests decide. This rank hashes a private copy of each candidate, which stays valid
whatever the script does to the live array before the state is loaded.

The healing rank calls ``find_held``, and the source answers with ``digests_of``. ``request_digests`` serves
``sharing``, with which the ranks of one node download an array only once.
"""

from __future__ import annotations

import hashlib
import sys
import time
from collections.abc import Callable, Container, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from msgspec import msgpack

from procguard.client.healing.host_memory import HostMemory
from procguard.client.healing.server import DIGESTS_QUERY, MANIFEST_QUERY, format_query
from procguard.client.healing.sharing import Manifest, manifest_of, validate_manifest
from procguard.client.healing.stream import Encoded, chunks, encode_leaf

STATE_BYTES_MIN = 1 << 20
"""The smallest state that is compared.

Sending a smaller state costs less than the additional requests.
"""
BATCH_BYTES = 256 << 20
"""How much one request makes the source hash. The answer must come before the request counts as stalled."""
HASH_CHUNK_BYTES = 4 << 20
HASH_THREADS = 8
"""The number of threads that hash one array.

One core hashes more slowly than a fast network transfers.
"""


def find_held(own: Encoded | None, request: Callable[[str], Any], time_limit_s: float) -> dict[int, Any]:
    """Return copies of the arrays in ``own`` that the source has too, by the source's buffer index.

    Args:
        request: sends a query to the source, and returns its answer, or None if it does not know the query.
        time_limit_s: when to stop comparing. A source keeps serving after its step only during a transfer.
    """
    held: dict[int, Any] = {}
    if own is None or own.length_bytes < STATE_BYTES_MIN:
        return held
    deadline = time.monotonic() + time_limit_s
    memory = HostMemory()
    with ThreadPoolExecutor(1, "procguard-compare") as requester, own.use_cuda_stream():
        answer = requester.submit(request, MANIFEST_QUERY)
        arrays = {name: array for (name, _), (array, _) in zip(manifest_of(own), own.buffers(), strict=True)}
        # An array's *name* is its fast checksum. Small arrays have none, and are always downloaded.
        arrays.pop("", None)
        for batch in _batches(validate_manifest(answer.result() or []), arrays):
            if time.monotonic() > deadline:
                break
            # The request runs in the background, so that both sides hash at the same time.
            answer = requester.submit(request, format_query(DIGESTS_QUERY, batch))
            copies = {index: _host_copy(arrays[name], memory) for index, name in batch.items()}
            own_digests = {index: _digest(copy) for index, copy in copies.items()}
            source_digests = answer.result()
            if not isinstance(source_digests, dict):
                break
            held |= {
                index: copy
                for index, copy in copies.items()
                if source_digests.get(index) == own_digests[index]
            }
    return held


def request_digests(
    manifest: Manifest, names: Container[str], request: Callable[[str], Any], time_limit_s: float
) -> dict[int, bytes]:
    """Return the source's digests of the arrays in ``names``, by buffer index, as far as it provides them.

    See ``find_held`` for the other arguments.
    """
    digests: dict[int, bytes] = {}
    deadline = time.monotonic() + time_limit_s
    for batch in _batches(manifest, names):
        if time.monotonic() > deadline:
            break
        answer = request(format_query(DIGESTS_QUERY, batch))
        if not isinstance(answer, dict):
            break
        digests |= {index: answer[index] for index in batch if type(answer.get(index)) is bytes}
    return digests


def digests_of(encoded: Encoded, known: dict[int, bytes], wanted: set[int]) -> dict[int, bytes]:
    """Return the digests of the ``wanted`` buffers. ``known`` caches them for other receivers."""
    with encoded.use_cuda_stream():
        for index, (array, _) in enumerate(encoded.buffers()):
            if index in wanted and index not in known:
                known[index] = _digest(array)
    return {index: known[index] for index in wanted & known.keys()}


def _digest(array: Any) -> bytes:
    """Return the SHA-256 of an array's dtype and shape, followed by the SHA-256 of each of its chunks."""
    form, content = encode_leaf(array, ())
    assert content is not None
    with ThreadPoolExecutor(HASH_THREADS, "procguard-hash") as pool:
        parts = pool.map(lambda chunk: hashlib.sha256(chunk).digest(), chunks(content(), HASH_CHUNK_BYTES))
        return hashlib.sha256(msgpack.encode(form) + b"".join(parts)).digest()


def _batches(manifest: Manifest, names: Container[str]) -> Iterator[dict[int, str]]:
    """Yield the manifest's arrays that are in ``names`` as ``{index: name}``, about ``BATCH_BYTES`` each."""
    batch = {}
    batch_bytes = 0
    for index, (name, length) in enumerate(manifest):
        if name in names:
            batch[index] = name
            batch_bytes += length
        if batch_bytes >= BATCH_BYTES:
            yield batch
            batch = {}
            batch_bytes = 0
    if batch:
        yield batch


def _host_copy(array: Any, memory: HostMemory) -> Any:
    if hasattr(array, "strides"):  # a NumPy array
        copy, target = memory.place(sys.modules["numpy"].empty_like(array, order="A"))
    else:
        copy, target = memory.place(sys.modules["torch"].empty(array.shape, dtype=array.dtype, device="cpu"))
    _, content = encode_leaf(array, ())
    assert content is not None
    target[:] = content()
    return copy
