"""A loader works even if its workers cannot be protected from SIGTERM."""

from __future__ import annotations

import signal
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from procguard.adapters.torch.internals import loader_workers


def test_a_pytorch_without_the_private_iterator_does_not_end_the_job(monkeypatch, internal_errors):
    monkeypatch.setattr(loader_workers, "dataloader", SimpleNamespace())
    loader_workers.protect_all_workers.__wrapped__()
    (text,) = internal_errors()
    assert "AttributeError" in text


def test_a_worker_without_its_thread_is_initialized_and_can_be_terminated(monkeypatch, internal_errors):
    monkeypatch.setattr(loader_workers, "parent_process", lambda: SimpleNamespace(pid=1))
    monkeypatch.setattr(loader_workers, "threading", SimpleNamespace())
    initialized = []
    loader_workers.initialize_worker(initialized.append, 3)
    assert initialized == [3]
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert len(internal_errors()) == 1
