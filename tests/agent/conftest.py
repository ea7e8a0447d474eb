"""Fixtures that start ``procguard-run`` as a subprocess and check that it leaves nothing behind."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.guard.conftest import no_leaked_processes
from tests.harness.process import Subprocess

__all__ = ["no_leaked_processes"]

Run = Callable[..., Subprocess]


def first_words(console: str) -> list[str]:
    """Return how each of the launcher's lines begins."""
    return [line.removeprefix("procguard-run: ").split()[0] for line in console.splitlines()]


@pytest.fixture
def run(job) -> Run:
    """Return ``Job.launch``, for tests that need nothing else of the job."""
    return job.launch
