"""Fixtures of the table."""

from __future__ import annotations

import pytest

from benchmarks import fleet


@pytest.fixture(scope="module")
def lighthouse():
    with fleet.lighthouse(
        "--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000"
    ) as address:
        yield address
