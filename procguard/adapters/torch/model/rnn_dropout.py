"""Saves the RNG state of the dropout in cuDNN's RNNs, which ``torch.cuda.get_rng_state`` leaves out.

Without it, a multilayer LSTM or GRU would get other dropout masks after a resume.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypedDict

import torch
from torch import nn

from procguard.adapters.torch.internals import cudnn


class DropoutRecord(TypedDict):
    device: int | None
    """None for the rank's current GPU, whose index may change in a restart."""
    state: torch.Tensor | None
    """None if the next RNN call seeds the state from the GPU's generator."""


def rnns_with_dropout(modules: Iterable[nn.Module]) -> list[nn.Module]:
    return list(filter(cudnn.has_dropout_state, modules))


def save(rnns: Sequence[nn.Module]) -> list[DropoutRecord]:
    """Return the state on each GPU of ``rnns``. Reading it changes nothing."""
    devices = {weight.device.index for rnn in rnns for weight in rnn.parameters() if weight.is_cuda}
    records = []
    for device in sorted(devices) if cudnn.is_available() else ():
        state = cudnn.dropout_state(device)
        records.append(
            DropoutRecord(
                device=None if device == torch.cuda.current_device() else device,
                # The next forward pass changes the state, while a snapshot may still be copying it.
                state=None if state is None else state.clone(),
            )
        )
    return records


def load(records: Sequence[DropoutRecord]) -> None:
    """Restore the states. This may advance the GPUs' generators, so restore those afterward."""
    for record in records if torch.cuda.is_initialized() and cudnn.is_available() else ():
        device = torch.cuda.current_device() if record["device"] is None else record["device"]
        if device >= torch.cuda.device_count():
            continue
        saved = record["state"]
        live = None if saved is None else cudnn.seeded_dropout_state(device)
        # The size depends on the GPU's model.
        if saved is not None and live is not None and live.shape == saved.shape:
            live.copy_(saved)
        else:
            cudnn.request_seeding(device)


def is_restored(rnns: Sequence[nn.Module], records: Sequence[DropoutRecord]) -> bool:
    """Return whether ``load`` has succeeded. The checkpoints of earlier releases have no records."""
    has_state = [record["state"] is not None for record in save(rnns)]
    return not has_state or has_state == [record["state"] is not None for record in records]
