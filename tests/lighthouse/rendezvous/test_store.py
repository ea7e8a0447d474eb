"""The key-value store that the lighthouse provides for each rendezvous round of an elastic job."""

from __future__ import annotations

import pytest

from procguard.lighthouse.rendezvous import store
from procguard.wire.rendezvous_messages import StoreOperation
from tests.lighthouse.rendezvous.nodes import Nodes

SET, ADD, GET = StoreOperation


@pytest.fixture
def nodes() -> Nodes:
    nodes = Nodes("2:2")
    nodes.start("a", "b")
    nodes.expect_round("a", "b")
    return nodes


def test_a_value_that_one_node_sets_is_readable_by_all_nodes(nodes: Nodes) -> None:
    nodes.store("a", SET, "x", "y", values=(b"1", b"2"))
    answer = nodes.store("b", GET, "y", "x")
    assert answer and answer.values == (b"2", b"1")


def test_a_get_blocks_until_all_its_keys_are_set(nodes: Nodes) -> None:
    assert nodes.store("b", GET, "x", "y") is None
    nodes.store("a", SET, "x", values=(b"1",))
    assert nodes.store_answer("b") is None
    nodes.store("a", SET, "y", values=(b"2",))
    answer = nodes.store_answer("b")
    assert answer and answer.values == (b"1", b"2")


def test_an_add_request_that_is_resent_increments_the_value_only_once(nodes: Nodes) -> None:
    first = nodes.store("a", ADD, "n", amount=1)
    nodes.trainer("a").progress -= 1  # Repeat the request, as if the response were lost.
    again = nodes.store("a", ADD, "n", amount=1)
    last = nodes.store("b", ADD, "n", amount=2)
    assert first and first == again and first.amount == 1
    assert last and last.amount == 3


def test_adding_to_a_value_that_cannot_be_parsed_as_an_integer_is_an_error(nodes: Nodes) -> None:
    nodes.store("a", SET, "x", values=(b"9" * 5_000,))
    answer = nodes.store("a", ADD, "x", amount=1)
    assert answer and "'x'" in answer.problem


def test_pending_and_new_requests_report_that_the_round_is_canceled_after_a_node_crashes(
    nodes: Nodes,
) -> None:
    assert nodes.store("b", GET, "x") is None
    nodes.kill("a")
    answer = nodes.store_answer("b")
    assert answer and answer.round_over
    answer = nodes.store("b", SET, "x", values=(b"",))
    assert answer and answer.round_over


def test_a_set_that_exceeds_the_size_limit_is_rejected_but_an_overwrite_is_allowed(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "BYTES_MAX", 10)
    assert (answer := nodes.store("a", SET, "x", values=(b"0123456789",))) and not answer.problem
    assert (answer := nodes.store("a", SET, "x", values=(b"9876543210",))) and not answer.problem
    assert (answer := nodes.store("a", SET, "y", values=(b"0",))) and "is full" in answer.problem
