"""Shared fixtures for the adapter tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.replicas import LONG, World


@pytest.fixture
def world() -> Iterator[World]:
    """Yield two replicas that communicate over Gloo. Requires PyTorch."""
    from procguard.adapters.torch import ProcessGroupGloo

    world = World([ProcessGroupGloo(LONG) for _ in range(2)])
    yield world
    world.close()
