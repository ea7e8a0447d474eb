"""Sending model state from an emulated GPU to another replica over HTTP."""

from __future__ import annotations

import torch

from procguard.client.healing.device import QueuedWork
from procguard.client.healing.transport import HTTPTransport
from tests.adapters.ranks import LONG


def test_state_transfer_waits_for_a_queued_weight_update_but_not_for_a_later_collective(cuda):
    """The receiver gets the updated weights even though later work in the sender's stream is blocked."""
    source, target = HTTPTransport(LONG, "127.0.0.1"), HTTPTransport(LONG, "127.0.0.1")
    with torch.cuda.device(3):
        weights = torch.zeros(1000, device="cuda")
        cuda.occupy(0.2)
        weights += 1
        queued, collective = QueuedWork(), cuda.block()
    try:
        with queued.wait_and_use_side_stream():
            source.send_checkpoint([1], 1, weights, LONG)
        assert target.recv_checkpoint(0, source.metadata(), 1, LONG).unique().tolist() == [1]
    finally:
        collective.set()
        source.shutdown()
        target.shutdown()
