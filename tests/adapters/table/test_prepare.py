"""Loop styles by restart points with ``prepare()``. Each cell is compared with plain PyTorch."""

from __future__ import annotations

from functools import partial

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.adapters.table.cells import RESTARTS, check
from tests.adapters.table.runs import Threads
from tests.adapters.table.with_prepare import SCRIPTS

# A script steps its scheduler in an empty pass, or after a discarded step.
pytestmark = pytest.mark.filterwarnings("ignore:.*`lr_scheduler.step\\(\\)`")


@pytest.mark.parametrize("restart", RESTARTS)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_cell(script, restart, tmp_path, lighthouse):
    check(script, restart, tmp_path, partial(Threads, lighthouse))
