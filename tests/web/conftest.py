"""The browser fixture, which the tests of one module share."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.web import browser as browsers


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    if reason := browsers.missing():
        pytest.skip(reason)
    with browsers.chromium() as opened:
        yield opened
