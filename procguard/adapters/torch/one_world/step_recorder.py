"""Records the fingerprint of a step, without waiting for a GPU or entering a compiled graph.

A *fingerprint* holds checksums of the step's first batches, and for its first optimizer updates the learning
rates, a checksum of the RNG state, and a few elements of the weights and gradients. It ends with the next
step's rates. ``ResumeCheck`` calls the recorder in the step after a snapshot, and compares the fingerprints
of a step before and after a restart.
"""

from __future__ import annotations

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

from procguard.adapters.torch.checkpointing.capture import PLAIN_TENSOR_TYPES
from procguard.adapters.torch.state import rng
from procguard.arrays.dtensors import local
from procguard.containment.causes import reading_script_objects
from procguard.snapshots.fingerprints import Fingerprint, Update

# With these limits, a fingerprint fits in the header page of its snapshot.
BATCHES_MAX = 2
UPDATES_MAX = 2
RATES_MAX = 32
TENSORS = 4
BATCH_ELEMENTS = 128
PARAMETER_ELEMENTS = 16
LEAVES_MAX = 64
DEPTH_MAX = 6
DTYPES = {torch.float64, torch.float32, torch.float16, torch.bfloat16}
DTYPES |= {torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool}
"""``torch.cat`` can join any of these."""


class Sample:
    """Some elements of each tensor, as float32. Those of a GPU reach the host in the background."""

    def __init__(self, tensors: Iterable[Any], count: int, suffix: bytes = b"") -> None:
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for tensor in tensors:
            if (elements := _elements(tensor, count)) is not None:
                by_device.setdefault(elements.device, []).append(elements)
        self._suffix = suffix
        self._copies = []
        self._events = []
        for device, parts in by_device.items():
            joined = torch.cat(parts)
            is_ready = joined.is_cpu and joined.dtype is torch.float32
            self._copies.append(joined if is_ready else joined.to("cpu", torch.float32, non_blocking=True))
            if joined.is_cuda:
                self._events.append(torch.cuda.current_stream(device).record_event())

    def has_arrived(self) -> bool:
        return not self._events or all(event.query() for event in self._events)

    def read(self) -> bytes:
        for event in self._events:
            if not event.query():
                event.synchronize()
        return b"".join(copy.numpy().tobytes() for copy in self._copies) + self._suffix


class _OpenUpdate(NamedTuple):
    optimizer: Any
    parameters: list[torch.Tensor]
    before: Sample


class _Pending(NamedTuple):
    """Samples on their way to the host, and the function that adds their bytes to the fingerprint."""

    add: Callable[..., None]
    samples: Sequence[Sample]


class StepRecorder:
    """Follows one step. A crash can come at any time, so ``store`` receives each addition."""

    def __init__(
        self, snapshot: str, optimizers: Sequence[Any], store: Callable[[Fingerprint], None]
    ) -> None:
        self.fingerprint = Fingerprint(snapshot)
        self._store = store
        self._optimizers = optimizers
        self._pending = deque[_Pending]()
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
                self._pending.append(_Pending(self._add_batch, [_sample_of_batch(batch)]))

    def before_update(self, optimizer: Any) -> None:
        if not self._has_ended and self._open is None and self._updates < UPDATES_MAX:
            self._updates += 1
            with self._recording():
                parameters = _some_parameters(optimizer)
                self._open = _OpenUpdate(optimizer, parameters, Sample(parameters, PARAMETER_ELEMENTS))

    def after_update(self, optimizer: Any) -> None:
        """Sample the result of the update that ``before_update`` has opened.

        The gradients are read only now, because a closure computes them during ``optimizer.step``.
        """
        if self._open is None or self._open.optimizer is not optimizer:
            return
        _, parameters, before = self._open
        self._open = None
        with self._recording():
            gradients = Sample([parameter.grad for parameter in parameters], PARAMETER_ELEMENTS)
            samples = [_rates([optimizer]), before, gradients, Sample(parameters, PARAMETER_ELEMENTS)]
            index = next((index for index, known in enumerate(self._optimizers) if known is optimizer), -1)
            self._pending.append(_Pending(partial(self._add_update, index, _rng_checksum()), samples))

    def step_ended(self) -> None:
        with self._recording():
            if not self._has_ended:
                self._has_ended = True
                self._open = None
                self._pending.append(
                    _Pending(partial(setattr, self.fingerprint, "next_rates"), [_rates(self._optimizers)])
                )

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
        """Run the block, and store the samples that have arrived. An unreadable batch ends the recording."""
        with reading_script_objects():
            yield
            count = len(self._pending)
            while self._pending and (waits or all(map(Sample.has_arrived, self._pending[0].samples))):
                add, samples = self._pending.popleft()
                add(*map(Sample.read, samples))
            if len(self._pending) < count:
                self._store(self.fingerprint)
            return
        self._has_ended = self.has_failed = True
        self._pending.clear()

    def _add_batch(self, content: bytes) -> None:
        if content:
            self.fingerprint.batches.append(zlib.crc32(content))

    def _add_update(self, optimizer: int, rng_checksum: int, *contents: bytes) -> None:
        self.fingerprint.updates.append(Update(optimizer, rng_checksum, *contents))


def may_have_low_precision(optimizer: Any) -> bool:
    """Return whether the gradients may have come from bfloat16. On a GPU, assume that they have.

    ``ResumeCheck`` then allows larger rounding differences between the two attempts.
    """
    with reading_script_objects():
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if not parameter.is_cpu:
                    return True
                gradient = _elements(parameter.grad, BATCH_ELEMENTS)
                if gradient is None or len(gradient.unique()) < PARAMETER_ELEMENTS:
                    continue
                # Many distinct values fit bfloat16 exactly only if they were computed in it.
                if (gradient.bfloat16() == gradient).all():
                    return True
    return False


def _elements(tensor: Any, count: int) -> torch.Tensor | None:
    """Return about ``count`` evenly spaced elements, or None if ``tensor`` has no plain data."""
    if type(tensor) not in PLAIN_TENSOR_TYPES and type(tensor := local(tensor)) not in PLAIN_TENSOR_TYPES:
        return None
    if not (tensor.is_cpu or tensor.is_cuda) or tensor.dtype not in DTYPES:
        return None
    if tensor.layout is not torch.strided or tensor.is_nested or not tensor.data_ptr():  # FSDP frees weights
        return None
    tensor = tensor.data if tensor.requires_grad else tensor
    if not tensor.is_contiguous():  # flattening would copy all of it
        per_dimension = round(count ** (1 / tensor.dim())) + 1
        slices = tuple(slice(None, None, max(1, size // per_dimension)) for size in tensor.shape)
        tensor = tensor[slices].contiguous()
    size = tensor.numel()
    stride = size // count | 1  # odd, so that it does not stay in one column
    elements: torch.Tensor = tensor.as_strided((min(count, size // stride),), (stride,))
    return elements


def _some_parameters(optimizer: Any) -> list[torch.Tensor]:
    """Return trained parameters from all over the model, without examining each of its thousands."""
    groups = [group["params"] for group in optimizer.param_groups]
    spacing = -(-sum(map(len, groups)) // TENSORS)
    chosen = []
    index = 0
    for parameters in groups:
        while index < len(parameters):
            if parameters[index].requires_grad:
                chosen.append(parameters[index])
                index += spacing
            else:
                index += 1
        index -= len(parameters)
    return chosen


def _rates(optimizers: Sequence[Any]) -> Sample:
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    rates = [group.get("lr") for group in islice(groups, RATES_MAX)]
    numbers = array("f", [rate for rate in rates if isinstance(rate, (int, float))])
    return Sample([rate for rate in rates if isinstance(rate, torch.Tensor)], 1, numbers.tobytes())


def _rng_checksum() -> int:
    """Return a checksum of the RNG states of PyTorch and NumPy.

    Python's generator is left out, because reading it takes as long as all of these.
    """
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else [])]
    content = b"".join(state.numpy().tobytes() for state in states) + rng.numpy_words(
        np.random.get_state(legacy=False)
    )
    return zlib.crc32(content)


def _sample_of_batch(batch: Any) -> Sample:
    """Sample the first tensors of a batch.

    Text counts only in a batch without tensors. Next to them, it is often a temporary path or an ID.
    """
    leaves = list(islice(_leaves(batch, 0), LEAVES_MAX))
    if tensors := [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]:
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
        for item in value[:LEAVES_MAX] if isinstance(value, (list, tuple)) else ():
            yield from _leaves(item, depth + 1)
