"""Records the inputs of a step, so that this rank or a peer can compute it again with the same result.

Reading the samples again would not do: ``DataLoader`` workers would augment them differently.

``GradientChecker`` begins each *attempt* at a step with ``record``, or with ``replay`` to check suspicious
gradients. For each batch, ``ElasticLoader`` then calls ``read``, ``on_read`` and ``on_delivery``. A tensor's
*version* is PyTorch's count of its in-place changes.
"""

from __future__ import annotations

import copy
import dataclasses
import io
from collections import UserDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.replicas.data.batch_order import BatchPosition
from procguard.adapters.torch.state.rng import FrequentReader, generator_state
from procguard.adapters.torch.state.values import from_plain, to_plain
from procguard.client.healing.stream import Encoded, decode, encode
from procguard.errors import CheckpointError, UnsupportedState

SMALL_ELEMENTS = 1 << 16
"""A larger tensor is copied only after the script was seen to modify such a tensor."""
DEPTH_MAX = 8
_IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})

Buffers = list[tuple[nn.Module, str, torch.Tensor, torch.Tensor]]
"""Each buffer's module and name, the buffer, and a copy of its content."""


@dataclass
class Recording:
    """One rank's inputs in one step."""

    generators: list[dict[str, Any]] = field(default_factory=lambda: [generator_state()])
    """The random state when the step began, and when each batch was delivered."""
    batches: dict[str, Any] = field(default_factory=dict)
    """By the number of the loader and the position of the batch."""
    samples: list[int] = field(default_factory=list)
    """The samples that a message about an outlier lists."""
    shared: list[tuple[torch.Tensor, int]] = field(default_factory=list)
    """The tensors that were not copied, with their versions."""
    is_on_host: bool = True
    """Whether all tensors of the batches are on the CPU. Only then is the recording sent to a peer."""

    @property
    def is_modified(self) -> bool:
        """Whether the script has overwritten a shared tensor, so that this step cannot be repeated."""
        return any(internals.version_of(tensor) != version for tensor, version in self.shared)

    def encoded(self, extra: Any) -> Encoded | None:
        """Serialize for a peer, or return None if a batch holds a value that cannot be sent."""
        plain = {
            key: batch.data if isinstance(batch, UserDict) else batch for key, batch in self.batches.items()
        }
        try:
            return encode([self.generators, to_plain(plain), extra]) if self.is_on_host else None
        except (UnsupportedState, CheckpointError):
            return None

    def decoded(self, content: bytes) -> tuple[Recording, Any]:
        """Undo a peer's ``encoded``. The classes of its batches come from this recording."""
        stream = io.BytesIO(content)

        def read_into(view: memoryview) -> None:
            stream.readinto(view)

        generators, plain, extra = decode(read_into, len(content), len(content))
        # A key begins with the loader's number. The peer's positions differ, so match only that number.
        by_loader = {key.split()[0]: batch for key, batch in self.batches.items()}
        own = {key: by_loader.get(key.split()[0]) for key in plain}
        batches = from_plain(plain, lambda: own)
        for key, template in own.items():
            if isinstance(template, UserDict):
                data = batches[key]
                batches[key] = copy.copy(template)
                batches[key].data = data
        return Recording(generators, batches), extra


class Recorder:
    """Records or replays the current attempt. ``ElasticLoader`` passes each batch through it."""

    def __init__(self, model: nn.Module) -> None:
        self.current = Recording()
        self._generators = FrequentReader()
        self._is_replaying = False
        self._copies_large = False
        self._loaders: dict[int, int] = {}
        self._deliveries = 0
        self._initial_buffers = [
            (module, name, _identity(buffer))
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
        ]
        self._first_buffers: Buffers = []

    def record(self) -> None:
        """Start recording a new attempt."""
        self._copies_large = self._copies_large or self.current.is_modified
        self.current = Recording([self._generators.read()])
        self._is_replaying = False
        self._loaders = {}
        self._deliveries = 0
        self._first_buffers = self.buffers()

    def buffers(self) -> Buffers:
        """Copy the model's buffers that a forward pass may change, such as those of batch norm."""
        found: Buffers = []
        copies: dict[torch.dtype, list[tuple[torch.Tensor, torch.Tensor]]] = {}
        for module, name, initial in self._initial_buffers:
            own = internals.buffers_of(module)
            buffer: Any = own[name] if name in own else None  # a ScriptModule's is no dict
            is_plain = type(buffer) is torch.Tensor and buffer.layout is torch.strided
            if (
                is_plain
                and buffer.numel() <= SMALL_ELEMENTS
                and not (buffer.is_inference() or buffer.is_quantized)
            ):
                # These are filled below, with one call per dtype instead of one per buffer.
                content = torch.empty_like(buffer)
                found.append((module, name, buffer, content))
                copies.setdefault(buffer.dtype, []).append((content, buffer.detach()))
            else:
                # A large buffer is copied only if it has changed since the start, which a constant never
                # does.
                identity = _identity(buffer)
                if identity and (buffer.numel() <= SMALL_ELEMENTS or identity != initial):
                    found.append((module, name, buffer, buffer.detach().clone()))
        for pairs in copies.values():
            internals.copy_all(*zip(*pairs, strict=True))
        return found

    def replay(self, recording: Recording) -> None:
        self.current = recording
        self._is_replaying = True
        self._deliveries = 0
        self.rewind(recording)

    def rewind(self, recording: Recording) -> None:
        """Undo an attempt's changes to the random state and to the model's buffers."""
        self._generators.restore(recording.generators[0])
        restore_buffers(self._first_buffers)

    def read(self, source: Any, position: BatchPosition, *, is_stream: bool) -> Any:
        """Return a copy of the recorded batch in a replay. Otherwise, load the batch and record it."""
        loader = self._loaders.setdefault(id(source), len(self._loaders))
        recording = self.current
        key = f"{loader} {position.share} {position.part}"
        if self._is_replaying and key in recording.batches:
            if is_stream:  # the replicas agree on the stream's position in every attempt
                source.read(position)
            return _copied(recording.batches[key], torch.clone)
        batch = source.read(position)
        recording.batches[key] = _copied(batch, self._keep)
        return batch

    def on_read(self, samples: list[int]) -> None:
        if not self._is_replaying:
            self.current.samples += samples

    def on_delivery(self) -> None:
        """Record the RNG state as the script receives a batch, or restore it in a replay.

        A replay does not load the batch, which may have drawn random numbers.
        """
        self._deliveries += 1
        if self._deliveries < len(self.current.generators):
            self._generators.restore(self.current.generators[self._deliveries])
        else:
            self.current.generators.append(self._generators.read())

    def _keep(self, tensor: torch.Tensor) -> torch.Tensor:
        """Copy a tensor for the recording. For a large one, only note its version to detect changes."""
        self.current.is_on_host &= tensor.is_cpu
        if self._copies_large or tensor.numel() <= SMALL_ELEMENTS or tensor.is_inference():
            return tensor.clone()
        self.current.shared.append((tensor, internals.version_of(tensor)))
        return tensor


def restore_buffers(buffers: Buffers) -> None:
    for module, name, buffer, content in buffers:
        # A module that replaced a cache with a larger one may remember the new size.
        if getattr(getattr(module, name, None), "shape", None) == buffer.shape == content.shape:
            setattr(module, name, buffer)
            if all(buffer.stride()):  # an expanded tensor is read-only
                buffer.data.copy_(content)


def _identity(buffer: Any) -> tuple[int, int] | None:
    if not isinstance(buffer, torch.Tensor) or nn.parameter.is_lazy(buffer):
        return None
    is_plain = buffer.layout is torch.strided and not buffer.is_inference()
    return (id(buffer), internals.version_of(buffer)) if is_plain else None


def _copied(value: Any, keep: Callable[[torch.Tensor], torch.Tensor], depth: int = 0) -> Any:
    """Copy a batch's containers, because scripts write ``batch.pop("labels")`` or ``batch.to(device)``."""
    if type(value) in _IMMUTABLE or depth > DEPTH_MAX:
        return value
    if isinstance(value, torch.Tensor):
        return keep(value)
    if isinstance(value, np.ndarray):
        return value.copy()
    try:
        if type(value) is list or (isinstance(value, tuple) and not getattr(value, "__dict__", None)):
            copies = [_copied(item, keep, depth + 1) for item in value]
            return tuple.__new__(type(value), copies) if isinstance(value, tuple) else copies
        result = copy.copy(value)
        is_record = dataclasses.is_dataclass(value) and hasattr(value, "__dict__")
        items: Any = {}
        if isinstance(value, (dict, UserDict)):
            items = result
        elif is_record:
            items = vars(result)
        for key in list(items):
            items[key] = _copied(items[key], keep, depth + 1)
    except Exception:  # noqa: BLE001 - a script's own class may forbid copies in any way
        return value
    return result
