"""Decides which tensors are copied while training continues, and proves that those copies are intact.

A script can write through ``.data`` at any time, and restore the old values before the copy ends. No version
counter shows that, so each copy is compared with a digest from the moment at which the snapshot began.

For each snapshot, ``Copier`` calls ``select``, then ``verify`` on its copying thread, and ``stop_watching``
before the next update. ``capture.trained`` has the keys of the parameters and the optimizer state.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import torch

from procguard.adapters.torch.checkpointing.buffers import Versions, side_stream
from procguard.adapters.torch.checkpointing.capture import Capture
from procguard.adapters.torch.state.digests import digest_on, digests
from procguard.errors import CheckpointError
from procguard.system.cuda.threads import in_stream

OVERLAPPED_BYTES_MIN = 1 << 20


def is_worth_overlapping(tensor: torch.Tensor) -> bool:
    """Return whether to copy a tensor in the background.

    In host memory, a digest costs more than a blocking copy. It also does for a small tensor on a GPU.
    """
    return bool(tensor.is_cuda) and tensor.nbytes >= OVERLAPPED_BYTES_MIN


class StableTensors:
    """Tracks which tensors change only in ``optimizer.step``, so that they can be read in the background."""

    def __init__(self) -> None:
        self._volatile: set[str] = set()
        """The keys of the tensors that have changed at another time, for example in the forward pass."""
        self._watched = Versions((), {})
        self._devices: dict[str, torch.device] = {}

    def select(self, keys: list[str], capture: Capture) -> list[str]:
        """Return those of ``keys`` to copy in the background, and watch their version counters."""
        stable = capture.trained - self._volatile
        selected = [key for key in keys if key in stable and is_worth_overlapping(capture.data[key])]
        self._watched = Versions(selected, capture.tensors)
        self._devices = {key: capture.data[key].device for key in selected}
        return selected

    def verify(self, copies: Mapping[str, torch.Tensor], expected: Mapping[str, bytes]) -> None:
        """Raise ``CheckpointError`` if a copy lacks its expected digest. Its tensor is no longer stable."""
        found = [_digest_of_copy(copies[key], self._devices[key]) for key in expected]
        if changed := [key for key, digest in zip(expected, found, strict=True) if digest != expected[key]]:
            self._volatile.update(changed)
            raise CheckpointError(f"{changed[0]!r} changed while it was copied")

    def stop_watching(self) -> None:
        """Call before an update. The watched tensors that have already changed are no longer stable."""
        self._volatile.update(self._watched.changed())
        self._watched = Versions((), {})


def _digest_of_copy(copy: torch.Tensor, device: torch.device) -> bytes:
    """Return the digest of a copy in host memory.

    The next update waits for this, so it uses the tensor's GPU if that has memory to spare.
    """
    if device.type == "cuda":
        with suppress(torch.OutOfMemoryError), in_stream(side_stream(device)):
            return digest_on(device, copy)
    return digests([copy])[0]
