"""A replica that catches up fetches the state twice, but must hold only one copy at a time."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest.importorskip("torch", reason="PyTorch is not installed")


def test_the_first_fetch_is_freed_before_the_second_begins(job):
    job.start("late_joiner", 0)
    job.until((job.directory / "step 2").exists)
    (held,) = job.results(job.start("late_joiner", 1))
    assert len(held) >= 2 and not any(held), held
