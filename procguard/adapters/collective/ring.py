"""Ring all-reduce over TCP: reduce-scatter, then all-gather (Patarasuk and Yuan, 2009).

A buffer is split into one segment per rank. In each of ``2 * (world_size - 1)`` ring steps, a rank sends one
segment to its successor and receives another from its predecessor. Each segment is reduced to its final value
on one rank and copied from there, so all ranks get bitwise identical results. An in-place all-reduce that is
small or has two ranks passes whole arrays around instead (see ``_gather_and_reduce``).

Every segment is preceded by a header (a *frame*) that identifies the collective and the ring step. A rank
raises ``CollectiveMismatch`` if the header that it receives differs from the one that it sends.

One thread at a time uses a ring. A ``Payload`` is a private copy of the caller's buffers, so an aborted
collective leaves them unchanged.

There are three kinds of collective. A ``Payload`` holds the NumPy arrays of an ordinary all-reduce. The
PyTorch process groups use ``InPlace`` for CPU tensors and barriers, and ``Announcement`` if Gloo or NCCL
carries the data. ``payload.step`` is the training step, whereas ``Ring._step`` is the ring step.
"""

from __future__ import annotations

import math
import select
import struct
import time
import zlib
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from procguard.adapters.collective.fenced_group import BufferPool, without_traceback
from procguard.adapters.collective.links import Links, RingConfig, close_link
from procguard.client.step.work import divide_in_place
from procguard.errors import CollectiveError, CollectiveMismatch, CollectiveTimeout, UsageError
from procguard.system.wakeup import Wakeup

DTYPES = tuple(np.dtype(name) for name in ("float16", "float32", "float64", "int32", "int64"))
OPS = ("sum", "avg", "max", "min")
_UFUNCS = {"sum": np.add, "avg": np.add, "max": np.maximum, "min": np.minimum}
SEGMENT_BYTES_MAX = 1 << 21
"""An in-place all-reduce is divided, so that each received segment is still in the cache when it is added."""
GATHERED_BYTES_MAX = 1 << 18
"""Up to this much per rank, latency dominates, so passing whole arrays in half as many steps is faster."""
_MAGIC = b"PGOP"
# Header: magic, checksum, sequence number, array index, ring step, op, dtype, array length.
_FRAME = struct.Struct("!4sIQHHBB2xQ")
# The low 32 bits of a header's sequence number count the collectives. The high 32 bits hold the training step
# plus one, or 0 if the step is unknown.
_SEQUENCE_MODULUS = 1 << 32


def new_pool() -> BufferPool[NDArray[Any]]:
    return BufferPool(_flat_array)


def _flat_array(kind: Hashable, size: int) -> NDArray[Any]:
    assert isinstance(kind, np.dtype)
    return np.empty(size, kind)


class Payload:
    """A copy of an all-reduce's buffers, in one flat array per dtype. ``step`` is the training step."""

    def __init__(
        self,
        buffers: Sequence[NDArray[Any]],
        op: str,
        pool: BufferPool[NDArray[Any]],
        step: int | None = None,
    ) -> None:
        _validate(buffers, op)
        self.step = step
        self._pool = pool
        self.op = op
        self.buffers = list(buffers)
        self.digest = zlib.crc32(repr((op, [(b.dtype.str, b.shape) for b in buffers])).encode())
        sizes = {dtype: sum(b.size for b in buffers if b.dtype == dtype) for dtype in DTYPES}
        flats = {
            dtype: pool.take(dtype, size) if size else np.empty(0, dtype) for dtype, size in sizes.items()
        }
        offsets = dict.fromkeys(DTYPES, 0)
        self._views: list[NDArray[Any]] = []
        for buffer in buffers:
            start = offsets[buffer.dtype]
            end = offsets[buffer.dtype] + buffer.size
            offsets[buffer.dtype] = end
            self._views.append(flats[buffer.dtype][start:end].reshape(buffer.shape))
            np.copyto(self._views[-1], buffer)
        # Even an empty all-reduce exchanges headers, so that a size mismatch between ranks is detected.
        self.parts = [flat for flat in flats.values() if flat.size] or [flats[DTYPES[0]]]

    def deliver(self) -> list[NDArray[Any]]:
        """Copy the result into the caller's buffers and return them. Call this only once."""
        for buffer, view in zip(self.buffers, self._views, strict=True):
            np.copyto(buffer, view)
        for flat in self.parts:
            if flat.size:
                self._pool.release(flat.dtype, flat.size, flat)
        return self.buffers


class Announcement(NamedTuple):
    """The metadata of a collective that runs on another backend, such as Gloo.

    Each rank sends this to its ring successor, which compares it with its own to detect mismatched
    collectives. ``step`` is the training step, ``digest`` is a checksum of the tensors' dtypes and sizes, and
    ``size`` is their total number of elements.
    """

    step: int
    op: str
    digest: int
    size: int

    def deliver(self) -> None:
        """Do nothing, because there is no result to copy."""


class InPlace(NamedTuple):
    """An all-reduce that works in the flat ``arrays``, even if it fails. It does not divide for "avg"."""

    step: int
    op: str
    digest: int
    arrays: Sequence[NDArray[Any]]

    def deliver(self) -> None:
        """Do nothing, because the result is already in place."""


Collective = Payload | Announcement | InPlace


def _validate(buffers: Sequence[NDArray[Any]], op: str) -> None:
    if op not in OPS:
        raise UsageError(f"allreduce op {op!r} is unknown; use one of {', '.join(OPS)}")
    for index, buffer in enumerate(buffers):
        if not isinstance(buffer, np.ndarray):
            raise UsageError(f"allreduce buffer {index} is a {type(buffer).__name__}, not a numpy array")
        if buffer.dtype not in DTYPES:
            names = ", ".join(dtype.name for dtype in DTYPES)
            raise UsageError(f"allreduce buffer {index} has dtype {buffer.dtype!s}; use one of {names}")
        if not buffer.flags.writeable:
            raise UsageError(f"allreduce buffer {index} is read-only; the result is written into it")


class Ring:
    """Runs all-reduces over the connections to this rank's two neighbors."""

    def __init__(
        self, config: RingConfig, links: Links, wakeup: Wakeup, error: Callable[[], CollectiveError | None]
    ) -> None:
        self._config = config
        self._predecessor, self._successor = links
        self._wakeup = wakeup
        self._get_error = error  # returns an error once the collective must abort
        self._outgoing: list[memoryview] = []
        self._incoming: list[memoryview] = []
        self._frame = b""
        self._received = memoryview(bytearray(_FRAME.size))
        self._scratch = np.empty(0, np.uint8)
        self._sequence = 0
        self._step = 0
        self._steps = 0
        self._last_part = 0
        self._deadline = math.inf
        self._is_last_step = False

    def allreduce(self, payload: Collective, sequence: int, timeout_s: float) -> None:
        """Reduce ``payload`` in place. After a ``CollectiveError``, the ring is unusable."""
        self._sequence = sequence
        self._steps = 2 * (self._config.world_size - 1)
        self._deadline = time.monotonic() + timeout_s
        if payload.step is not None:
            step_tag = (payload.step + 1) % _SEQUENCE_MODULUS
            sequence = step_tag * _SEQUENCE_MODULUS + sequence % _SEQUENCE_MODULUS
        # Exchange only the headers. The dtype code ``len(DTYPES)`` stands for no data.
        if isinstance(payload, Announcement):
            self._step = 0
            self._is_last_step = True
            code = OPS.index(payload.op)
            self._frame = _FRAME.pack(_MAGIC, payload.digest, sequence, 0, 0, code, len(DTYPES), payload.size)
            self._exchange(self._scratch[:0], self._scratch[:0])
            return
        ranks = self._config.world_size
        is_in_place = isinstance(payload, InPlace)
        parts = (
            _divided(payload.arrays, 1 if ranks == 2 else ranks)
            if isinstance(payload, InPlace)
            else payload.parts
        )
        self._last_part = len(parts) - 1
        with np.errstate(all="ignore"):  # do not warn about NaN or inf gradients
            for index, flat in enumerate(parts):
                # With two ranks, passing whole arrays sends the same number of bytes in one step instead of
                # two.
                if is_in_place and (ranks == 2 or ranks * flat.nbytes <= GATHERED_BYTES_MAX):
                    self._gather_and_reduce(payload, sequence, index, flat)
                else:
                    self._reduce(payload, sequence, index, flat)

    def _gather_and_reduce(
        self, payload: Payload | InPlace, sequence: int, part: int, flat: NDArray[Any]
    ) -> None:
        """Pass each rank's whole array around the ring, and reduce them all locally."""
        rank = self._config.rank
        ranks = self._config.world_size
        rows = list(self._scratch_like(flat, (ranks - 1) * flat.size).reshape(ranks - 1, flat.size))
        rows.insert(rank, flat)
        code = OPS.index(payload.op)
        dtype = DTYPES.index(flat.dtype)
        self._steps = ranks - 1
        for step in range(ranks - 1):
            self._step = step
            self._is_last_step = step == ranks - 2 and part == self._last_part
            self._frame = _FRAME.pack(_MAGIC, payload.digest, sequence, part, step, code, dtype, flat.size)
            self._exchange(rows[(rank - step) % ranks], rows[(rank - step - 1) % ranks])
        if not flat.size:
            return
        for row in rows[1:]:  # in rank order, so that all ranks round identically
            _UFUNCS[payload.op](rows[0], row, out=flat if row is rows[-1] else rows[0])

    def _scratch_like(self, flat: NDArray[Any], size: int) -> NDArray[Any]:
        if self._scratch.size < size * flat.itemsize:
            self._scratch = np.empty(size * flat.itemsize, np.uint8)
        return self._scratch[: size * flat.itemsize].view(flat.dtype)

    def _reduce(self, payload: Payload | InPlace, sequence: int, part: int, flat: NDArray[Any]) -> None:
        """Reduce one array with a reduce-scatter and an all-gather."""
        rank = self._config.rank
        ranks = self._config.world_size
        bounds = [flat.size * index // ranks for index in range(ranks + 1)]
        segments = [flat[bounds[i] : bounds[i + 1]] for i in range(ranks)]
        scratch = self._scratch_like(flat, flat.size // ranks + 1)
        self._steps = 2 * (ranks - 1)
        code = OPS.index(payload.op)
        dtype = DTYPES.index(flat.dtype)
        for step in range(2 * (ranks - 1)):
            self._step = step
            self._is_last_step = step == 2 * (ranks - 1) - 1 and part == self._last_part
            self._frame = _FRAME.pack(_MAGIC, payload.digest, sequence, part, step, code, dtype, flat.size)
            outgoing = segments[(rank - step) % ranks]
            segment = segments[(rank - step - 1) % ranks]
            if step >= ranks - 1:  # all-gather phase
                self._exchange(outgoing, segment)
                continue
            received = scratch[: segment.size]
            self._exchange(outgoing, received)
            _UFUNCS[payload.op](segment, received, out=segment)
            # This rank's segment now has its complete sum, so divide it once, before it is passed on.
            if payload.op == "avg" and step == ranks - 2 and isinstance(payload, Payload):
                divide_in_place([segment], ranks)

    def _exchange(self, outgoing: NDArray[Any], incoming: NDArray[Any]) -> None:
        """Send one segment and receive another concurrently, to avoid deadlock on full socket buffers."""
        self._outgoing = [memoryview(self._frame), outgoing.view(np.uint8).data]
        self._incoming = [self._received, incoming.view(np.uint8).data]
        while True:
            if (error := self._get_error()) is not None:
                raise without_traceback(error)  # copy the error, which other threads share
            has_sent = bool(self._outgoing) and self._push()
            has_received = bool(self._incoming) and self._pull()
            if not self._outgoing and not self._incoming:
                return
            if not has_sent and not has_received:
                self._wait()

    def _push(self) -> bool:
        try:
            sent = self._successor.sendmsg(self._outgoing)
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._successor_disconnect_error() from error
        _consume(self._outgoing, sent)
        return True

    def _pull(self) -> bool:
        try:
            received = self._predecessor.recvmsg_into(self._incoming)[0]
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._disconnect_error(self._config.predecessor) from error
        if not received:
            raise self._disconnect_error(self._config.predecessor)
        # ``_incoming`` holds the header and the data. Compare the header as soon as it is complete.
        is_frame_due = len(self._incoming) == 2
        _consume(self._incoming, received)
        if is_frame_due and len(self._incoming) < 2 and self._received != self._frame:
            raise self._mismatch_error()
        return True

    def _wait(self) -> None:
        poller = select.poll()
        poller.register(self._wakeup, select.POLLIN)
        if self._incoming:
            poller.register(self._predecessor, select.POLLIN)
        # The successor never sends data to this rank, so its socket becomes readable only if it disconnects.
        # A disconnect is an error unless this rank has already sent its last segment.
        if self._outgoing:
            poller.register(self._successor, select.POLLIN | select.POLLOUT)
        elif not self._is_last_step:
            poller.register(self._successor, select.POLLIN)
        left_s = self._deadline - time.monotonic()
        events = dict(poller.poll(max(left_s, 0) * 1000))
        if self._wakeup.fileno() in events:
            self._wakeup.clear()
        if left_s <= 0:
            missing, ranks = self.describe_wait()
            message = f"{self._op_label()} took too long: waiting for {missing}"
            raise CollectiveTimeout(message, self._config.quorum_id, ranks)
        if events.get(self._successor.fileno(), 0) & ~select.POLLOUT:
            raise self._successor_disconnect_error()

    def describe_wait(self) -> tuple[str, tuple[int, ...]]:
        """Describe which peers the current ring step is waiting for, and list them. Thread-safe."""
        config = self._config
        reasons = []
        ranks = []
        if self._incoming:
            ranks.append(config.predecessor)
            reasons.append(f"{config.name(config.predecessor)} to send")
        if self._outgoing:
            ranks.append(config.successor)
            reasons.append(f"{config.name(config.successor)} to receive")
        where = f"in step {self._step + 1} of {self._steps}"
        return f"{' and '.join(reasons) or 'this rank'} {where}", tuple(ranks)

    def close(self) -> None:
        close_link(self._predecessor)
        close_link(self._successor)

    def _op_label(self) -> str:
        return f"allreduce {self._sequence} of {self._config}"

    def _successor_disconnect_error(self) -> CollectiveError:
        # With two ranks, the successor is also the predecessor, and may have disconnected because of a header
        # mismatch. Read any pending input first, so that the mismatch is reported.
        while self._incoming and self._pull():
            pass
        return self._disconnect_error(self._config.successor)

    def _disconnect_error(self, rank: int) -> CollectiveError:
        message = (
            f"{self._op_label()}: {self._config.name(rank)} closed its connection: its process "
            "exited, or it aborted the collective"
        )
        return CollectiveError(message, self._config.quorum_id)

    def _mismatch_error(self) -> CollectiveError:
        name = self._config.name(self._config.predecessor)
        message = (
            f"{self._op_label()} differs between ranks: {name} sent {_describe(bytes(self._received))}, "
            f"this rank has {_describe(self._frame)}; all ranks must call the same collectives in the "
            "same order, with buffers of the same shapes and dtypes, and run the same number of backward "
            "passes outside no_sync() per step"
        )
        return CollectiveMismatch(message, self._config.quorum_id)


def _divided(arrays: Sequence[NDArray[Any]], segments: int) -> list[NDArray[Any]]:
    """Cut the arrays into views of at most ``segments`` full segments. An empty array keeps one view."""
    parts = []
    for array in arrays:
        size = segments * SEGMENT_BYTES_MAX // array.itemsize
        parts += [array[start : start + size] for start in range(0, array.size or 1, size)]
    return parts


def _consume(views: list[memoryview], count: int) -> None:
    """Remove the first ``count`` bytes from ``views``."""
    while views and count >= len(views[0]):
        count -= len(views.pop(0))
    if count:
        views[0] = views[0][count:]


def _describe(frame: bytes) -> str:
    magic, digest, sequence, part, step, op, dtype, size = _FRAME.unpack(frame)
    if magic != _MAGIC or op >= len(OPS) or dtype > len(DTYPES):
        return "an invalid frame"
    tag, sequence = divmod(sequence, _SEQUENCE_MODULUS)
    unit = DTYPES[dtype].name if dtype < len(DTYPES) else "elements"
    when = f" in training step {tag - 1}" if tag else ""
    where = f"operation {sequence}, part {part}, hop {step}, shapes {digest:08x}"
    return f"{OPS[op]} of {size} {unit}{when} ({where})"
