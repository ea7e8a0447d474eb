"""The benchmark of quorum latency, the time that replicas need to agree on the participants of a step."""

from __future__ import annotations

import pytest

from benchmarks.quorum import BARE, PROCGUARD, TORCHFT, Times, latency_ms
from tests.benchmarks.running import cases, report_of


def test_quorum_latency_is_the_time_from_the_last_request_to_the_last_reply() -> None:
    assert latency_ms([Times(1.0, 3.007), Times(3.0, 3.004), Times(2.0, 3.006)]) == pytest.approx(7.0)


@pytest.mark.release
@pytest.mark.py311("torchft")
def test_a_small_quorum() -> None:
    """A small run reports a latency for each implementation, with 2 and with 3 replicas.

    The implementations are ProcGuard, a baseline of plain sockets, and torchft.
    """
    report = report_of("quorum", "--rounds=1", "--members=2", "--members=3")
    kinds = PROCGUARD, BARE, TORCHFT
    assert cases(report) == {(kind, members, "ms") for kind in kinds for members in (2, 3)}
    assert len(report["targets"]) == 2
