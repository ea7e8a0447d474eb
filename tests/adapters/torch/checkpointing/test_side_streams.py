"""The backoff of the wait for other CUDA streams, with a stand-in for the stream."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch")

from procguard.adapters.torch.checkpointing.saving import side_streams  # noqa: E402


def test_timeouts_between_which_a_stream_was_idle_leave_it_out_of_no_snapshot(monkeypatch):
    stream = Mock()
    stream.record_event.return_value.query.return_value = False
    monkeypatch.setattr(side_streams, "TIMEOUT_S", 0.0)
    monkeypatch.setattr(side_streams, "torch", Mock())
    monkeypatch.setattr(side_streams, "_pooled_streams", lambda _: {stream})
    streams = side_streams.SideStreams()
    parameters = [Mock(is_cuda=True)]
    for is_idle in [False, True] * 4:
        stream.query.return_value = is_idle
        streams.wait(parameters)
    assert stream.record_event.call_count == 4
