"""Records the fingerprint of a step, without waiting for a GPU or entering a compiled graph."""

from __future__ import annotations

import logging
import random
import zlib
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import is_dataclass
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch

from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.signatures import is_dense
from procguard.arrays.dtensors import local
from procguard.snapshots.fingerprints import Fingerprint, Update

# With these limits, a fingerprint fits in the header page of its snapshot.
BATCHES_MAX, UPDATES_MAX, RATES_MAX = 2, 2, 32
TENSORS, BATCH_ELEMENTS, PARAMETER_ELEMENTS = 4, 256, 32
LEAVES_MAX, DEPTH_MAX = 64, 6

_log = logging.getLogger(__name__)


class Sample:
    """Some elements of each tensor, as float32. Those of a GPU reach the host in the background."""

    def __init__(self, tensors: Iterable[Any], count: int, suffix: bytes = b"") -> None:
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for each in filter(_can_sample, tensors):
            by_device.setdefault(each.device, []).append(_elements(local(each).detach(), count))
        self._suffix = suffix
        self._copies = [torch.cat(each).to("cpu", non_blocking=True) for each in by_device.values()]
        self._events = [
            torch.cuda.current_stream(device).record_event() for device in by_device if device.type == "cuda"
        ]

    @property
    def has_arrived(self) -> bool:
        return all(each.query() for each in self._events)

    def read(self) -> bytes:
        for event in self._events:
            if not event.query():
                event.synchronize()
        return b"".join(each.numpy().tobytes() for each in self._copies) + self._suffix


class _OpenUpdate(NamedTuple):
    optimizer: Any
    parameters: list[torch.Tensor]
    before: Sample


class StepRecorder:
    """Follows one step. A crash can come at any time, so ``store`` receives each addition."""

    def __init__(self, snapshot: str, store: Callable[[Fingerprint], None]) -> None:
        self.fingerprint, self._store = Fingerprint(snapshot), store
        self._pending = deque[tuple[Callable[..., None], Sequence[Sample]]]()
        self._batches = self._updates = 0
        self._open: _OpenUpdate | None = None
        self._has_ended = self.has_failed = False

    @property
    def is_done(self) -> bool:
        return self._has_ended and not self._pending

    def batch_fetched(self, batch: Any) -> None:
        if not self._has_ended and self._batches < BATCHES_MAX:
            self._batches += 1
            with self._recording():
                self._pending.append((self._add_batch, [_sample_of_batch(batch)]))

    def before_update(self, optimizer: Any) -> None:
        if not self._has_ended and self._open is None and self._updates < UPDATES_MAX:
            self._updates += 1
            with self._recording():
                parameters = _some_parameters(optimizer)
                self._open = _OpenUpdate(optimizer, parameters, Sample(parameters, PARAMETER_ELEMENTS))

    def after_update(self, optimizer: Any) -> None:
        """The gradients are read only now, because a closure computes them during ``optimizer.step``."""
        if self._open is None or self._open.optimizer is not optimizer:
            return
        (_, parameters, before), self._open = self._open, None
        with self._recording():
            gradients = Sample([each.grad for each in parameters], PARAMETER_ELEMENTS)
            samples = [_rates([optimizer]), before, gradients, Sample(parameters, PARAMETER_ELEMENTS)]
            self._pending.append((partial(self._add_update, _rng_checksum()), samples))

    def step_ended(self, optimizers: Sequence[Any]) -> None:
        with self._recording():
            if not self._has_ended:
                self._has_ended, self._open = True, None
                self._pending.append((partial(setattr, self.fingerprint, "next_rates"), [_rates(optimizers)]))

    def step_raised(self) -> None:
        if not self._has_ended:
            self._has_ended = self.fingerprint.has_raised = True
            with self._recording():
                self._store(self.fingerprint)

    def flush(self, *, waits: bool = False) -> None:
        """Store the samples that have reached the host."""
        with self._recording(waits=waits):
            pass

    @contextmanager
    def _recording(self, *, waits: bool = False) -> Iterator[None]:
        try:
            yield
            count = len(self._pending)
            while self._pending and (waits or all(each.has_arrived for each in self._pending[0][1])):
                add, samples = self._pending.popleft()
                add(*(each.read() for each in samples))
            if len(self._pending) < count:
                self._store(self.fingerprint)
        except Exception as error:  # noqa: BLE001  # an unusual batch or optimizer must not end training
            _log.debug("The rest of this step has no fingerprint: %r", error)
            self._has_ended = self.has_failed = True
            self._pending.clear()

    def _add_batch(self, content: bytes) -> None:
        if content:
            self.fingerprint.batches.append(zlib.crc32(content))

    def _add_update(self, rng_checksum: int, *contents: bytes) -> None:
        self.fingerprint.updates.append(Update(rng_checksum, *contents))


def _can_sample(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and (value.is_cpu or value.is_cuda) and is_dense(value)


def _elements(tensor: torch.Tensor, count: int) -> torch.Tensor:
    if tensor.is_complex():
        tensor = tensor.real
    if not tensor.is_contiguous():  # flattening would copy all of it
        per_dimension = round(count ** (1 / tensor.dim())) + 1
        tensor = tensor[tuple(slice(None, None, max(1, size // per_dimension)) for size in tensor.shape)]
    stride = tensor.numel() // count | 1  # odd, so that it does not stay in one column
    return tensor.reshape(-1)[: stride * count : stride].float()


def _some_parameters(optimizer: Any) -> list[torch.Tensor]:
    trained = [each for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
    if len(trained) <= TENSORS:
        return trained
    return [trained[index * (len(trained) - 1) // (TENSORS - 1)] for index in range(TENSORS)]


def _rates(optimizers: Sequence[Any]) -> Sample:
    groups = (group for each in optimizers for group in getattr(each, "param_groups", ()))
    rates = [group.get("lr") for group in islice(groups, RATES_MAX)]
    numbers = array("f", [each for each in rates if isinstance(each, (int, float))])
    return Sample(rates, 1, numbers.tobytes())


def _rng_checksum() -> int:
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else [])]
    content = b"".join(each.numpy().tobytes() for each in states) + rng.numpy_memory()
    return zlib.crc32(content) ^ hash(random.getstate()[1])


def _sample_of_batch(batch: Any) -> Sample:
    """Text counts only in a batch without tensors. Next to them, it is often a temporary path or an ID."""
    leaves = list(islice(_leaves(batch, 0), LEAVES_MAX))
    if tensors := [each for each in leaves if isinstance(each, torch.Tensor)]:
        return Sample(tensors[:TENSORS], BATCH_ELEMENTS)
    return Sample((), 0, ascii(leaves).encode() if leaves else b"")


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, (torch.Tensor, str, int, float)):
        yield value
    elif isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        yield torch.from_numpy(value.flat[:: value.size // BATCH_ELEMENTS | 1].astype(np.float32))
    elif depth < DEPTH_MAX:
        if is_dataclass(value) and not isinstance(value, Mapping):
            value = getattr(value, "__dict__", {})
        if isinstance(value, Mapping):  # its order may be that of a set, which differs between processes
            value = [value[key] for key in sorted(value, key=str)]
        for each in value[:LEAVES_MAX] if isinstance(value, (list, tuple)) else ():
            yield from _leaves(each, depth + 1)
