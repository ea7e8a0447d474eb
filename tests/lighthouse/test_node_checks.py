"""How the lighthouse compares the built-in checks of a job's nodes."""

from __future__ import annotations

import pytest

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.node_checks import COMPARE_S, REMEMBER_S, STARTUP_COMPARE_S, NodeCheckResults
from procguard.wire.check_messages import CheckDecision, CheckReport

STAY, WAIT, RETIRE = CheckDecision


@pytest.fixture
def report():
    """Return a function that reports a result, in a job whose nodes a to d have passed at time 0."""
    results = NodeCheckResults(Outbox())

    def send(now, host, *failed, **fields):
        message = CheckReport("job", 4, host, (f"{host}-gpu",), failed, "why")._replace(**fields)
        return results.decide(message, now).decision

    assert [send(0, host) for host in "abcd"] == [STAY] * 4
    return send


def test_a_failed_node_retires_once_half_of_the_nodes_have_passed_since(report):
    assert report(100, "a", "gpu") is WAIT
    report(101, "b")
    assert report(102, "a", "gpu", waited_s=2) is WAIT
    report(103, "c")
    assert report(104, "a", "gpu", waited_s=4) is RETIRE


def test_retired_hardware_is_rejected_under_any_host_name_in_the_same_job(report):
    assert report(100, "a", "all-reduce", is_isolated=True) is RETIRE
    assert report(900, "pod", hardware=("other", "a-gpu")) is RETIRE
    assert report(900, "a", hardware=("other",)) is STAY
    assert report(900, "a", job_id="another") is STAY
    assert report(100 + REMEMBER_S, "a") is STAY


def test_a_check_that_most_nodes_fail_is_distrusted_but_other_checks_are_not(report):
    assert report(100, "a", "infiniband", waited_s=COMPARE_S) is RETIRE
    assert [report(110, host, "infiniband") for host in "bcba"] == [WAIT, STAY, STAY, STAY]
    assert report(120, "d", "gpu", "infiniband", waited_s=COMPARE_S) is RETIRE


def test_unrelated_faults_do_not_add_up_to_a_majority(report):
    for hour, host in enumerate("abcd", 1):
        assert report(3600 * hour, host, "gpu", waited_s=STARTUP_COMPARE_S) is RETIRE


def test_the_replicas_of_one_node_are_not_a_majority(report):
    assert {report(100, "a", "gpu", hardware=(gpu,), waited_s=COMPARE_S) for gpu in "1234"} == {RETIRE}


def test_the_first_node_of_a_job_waits_longer_for_the_others(report):
    assert report(100, "a", "gpu", job_id="new", waited_s=COMPARE_S) is WAIT
    assert report(120, "a", "gpu", job_id="new", waited_s=STARTUP_COMPARE_S) is RETIRE
