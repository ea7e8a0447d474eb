"""Sending model state from an emulated GPU to another replica over HTTP."""

from __future__ import annotations

import torch

from procguard.client.healing.device import QueuedWork
from procguard.client.healing.stream import encode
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


def test_a_receiver_reuses_its_own_gpu_tensor_only_if_it_is_equal(cuda, caplog):
    source, target = HTTPTransport(LONG, "127.0.0.1"), HTTPTransport(LONG, "127.0.0.1")
    theirs = [torch.arange(250_000.0) + number for number in range(2)]
    ours = [theirs[0].cuda(), theirs[1].flip(0).cuda()]
    try:
        source.send_checkpoint([1], 1, [each.cuda() for each in theirs], LONG)
        with caplog.at_level("INFO"):
            state = target.recv_missing(
                0, source.metadata(), 1, LONG, [target.metadata()], 0, lambda: encode(ours)
            )
    finally:
        source.shutdown()
        target.shutdown()
    assert all(map(torch.equal, state, theirs)) and "Reusing 1.0 MB" in caplog.text
