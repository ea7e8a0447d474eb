"""Shared fixtures for the adapter tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.replicas import LONG, ReplicaSet


@pytest.fixture
def replica_set() -> Iterator[ReplicaSet]:
    """Yield two replicas that communicate over Gloo. Requires PyTorch."""
    from procguard.adapters.torch import ProcessGroupGloo

    replica_set = ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)])
    yield replica_set
    replica_set.close()


@pytest.fixture
def auto_prepare(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return ``auto_prepare`` for a job that needs a Manager. Its effect lasts until the end of the test."""
    from procguard.adapters import auto

    monkeypatch.setenv("PROCGUARD_ELASTIC", "1")
    monkeypatch.setattr(auto._patches, "options", None)
    monkeypatch.setattr(auto.tracker_scope, "_mode", None)
    return auto.auto_prepare
