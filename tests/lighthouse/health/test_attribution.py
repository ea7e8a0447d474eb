"""Which replicas the lighthouse blames for a failed step, and how it detects stragglers (slow replicas).

The lighthouse blames as few replicas as possible. A link is the network path between two replicas, and a
probe tests a link.
"""

from __future__ import annotations

from itertools import combinations
from random import Random

import pytest

from procguard.lighthouse.health.attribution import Fault, attribute, smallest_cover
from procguard.lighthouse.health.probes import confirmed_failures
from procguard.lighthouse.health.stragglers import find_stragglers, worth_evicting
from procguard.wire.messages import Failure, StepReport

PEER, LOCAL, HEAL = (StepReport(failure=kind) for kind in (Failure.PEER, Failure.LOCAL, Failure.HEAL))
WAITED = StepReport(failure=Failure.TIMEOUT, compute_s=1.0, timeout_s=60.0)


def faults(links=(), up_to_date="abcd", others=PEER, **reports):
    """Return the fault of each blamed replica, given the failed links and the replicas' step reports."""
    blamed = attribute({name: reports.get(name, others) for name in "abcd"}, "abcd", links, up_to_date)
    return {name: blame.fault for name, blame in blamed.items()}


def test_a_replica_that_reports_its_own_error_is_blamed_despite_link_failures_and_timeouts():
    assert faults([("a", "c")], b=LOCAL, c=HEAL, d=WAITED) == {"b": Fault.ERROR}


@pytest.mark.parametrize("report", [PEER, LOCAL, WAITED, HEAL])
def test_no_replica_is_blamed_if_all_report_the_same_failure(report):
    assert faults(others=report) == {}


@pytest.mark.parametrize("victim", "abcd")
@pytest.mark.parametrize("direction", ["out", "in", "both"])
def test_a_network_partition_is_blamed_on_the_isolated_replica(victim, direction):
    out = [(victim, peer) for peer in "abcd" if peer != victim]
    links = out * (direction != "in") + [link[::-1] for link in out] * (direction != "out")
    assert faults(links) == {victim: Fault.UNREACHABLE}


def test_one_failed_link_is_blamed_on_one_of_its_two_replicas_preferably_one_with_stale_state():
    assert faults([("a", "c")]) == {"c": Fault.UNREACHABLE}
    assert faults([("a", "c")], up_to_date="c") == {"a": Fault.UNREACHABLE}


def test_an_outage_of_the_whole_network_is_blamed_on_no_replica():
    assert faults(list(combinations("abcd", 2))) == {}


def test_a_slow_replica_is_blamed_only_if_it_kept_its_peers_waiting_for_most_of_their_timeout():
    assert faults(others=WAITED, b=PEER._replace(compute_s=70.0)) == {"b": Fault.LATE}
    assert faults(others=WAITED, b=WAITED._replace(compute_s=20.0)) == {}


def test_a_replica_reported_as_unresponsive_is_blamed_instead_of_the_replica_that_reported_it():
    assert faults(d=WAITED._replace(silent_peers=("a", "unknown"))) == {"a": Fault.UNREACHABLE}


def test_a_replica_that_fails_to_load_the_state_from_a_peer_is_blamed():
    assert faults(others=StepReport(), c=HEAL) == {"c": Fault.CANNOT_HEAL}


def test_smallest_cover_returns_the_fewest_replicas_that_include_an_end_of_every_failed_link():
    random, names = Random(1), "abcdefg"
    for _ in range(100):
        links = random.sample(list(combinations(names, 2)), random.randint(1, 8))
        subsets = [{name for bit, name in enumerate(names) if mask >> bit & 1} for mask in range(128)]
        covers = [subset for subset in subsets if all(subset & set(link) for link in links)]
        cover = set(smallest_cover(links, names))
        assert cover in covers
        assert len(cover) == min(map(len, covers))


def test_in_a_large_job_the_isolated_replicas_are_blamed_for_the_failed_links():
    names = [f"r{number}" for number in range(100)]
    links = [
        (names[victim], names[victim + offset]) for victim in (10, 50) for offset in range(-4, 5) if offset
    ]
    assert set(smallest_cover(links, names)) == {"r10", "r50"}


def test_a_link_that_fails_a_probe_in_one_direction_only_is_confirmed_only_if_it_fails_again():
    lone = frozenset({("a", "b")})
    assert confirmed_failures(lone, frozenset()) == frozenset()
    assert confirmed_failures(lone, lone) == lone


def test_a_straggler_is_reported_with_its_slowdown_and_the_fraction_of_step_time_lost():
    assert find_stragglers({"a": 1.0, "b": 1.1, "c": 1.5, "d": 1.0}, step_s=2.0) == {"c": (1.5, 0.25)}
    assert find_stragglers({"a": 0.0001, "b": 0.0009}, step_s=0.001) == {}


@pytest.mark.parametrize(
    ("slow_s", "step_s", "max_evictions", "evicted"),
    [(10.0, 10.0, 2, ["d"]), (1.4, 1.4, 2, []), (3.0, 30.0, 2, []), (10.0, 10.0, 0, [])],
)
def test_a_straggler_is_evicted_only_if_that_raises_throughput_and_evictions_are_allowed(
    slow_s, step_s, max_evictions, evicted
):
    assert worth_evicting({"a": 1.0, "b": 1.0, "c": 1.0, "d": slow_s}, "d", step_s, max_evictions) == evicted
