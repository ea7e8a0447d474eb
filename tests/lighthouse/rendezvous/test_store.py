"""The store of a round: values, waiting, numbers; bounded, and over with its round."""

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


def test_a_value_is_read_by_all(nodes: Nodes) -> None:
    nodes.store("a", SET, "x", "y", values=(b"1", b"2"))
    answer = nodes.store("b", GET, "y", "x")
    assert answer and answer.values == (b"2", b"1")


def test_who_wants_a_value_waits_for_the_last_of_its_keys(nodes: Nodes) -> None:
    assert nodes.store("b", GET, "x", "y") is None
    nodes.store("a", SET, "x", values=(b"1",))
    assert nodes.store_answer("b") is None
    nodes.store("a", SET, "y", values=(b"2",))
    answer = nodes.store_answer("b")
    assert answer and answer.values == (b"1", b"2")


def test_a_sum_counts_each_request_once(nodes: Nodes) -> None:
    first = nodes.store("a", ADD, "n", amount=1)
    nodes.trainer("a").progress -= 1  # the answer was lost, and it asks again
    again = nodes.store("a", ADD, "n", amount=1)
    last = nodes.store("b", ADD, "n", amount=2)
    assert first and first == again and first.amount == 1
    assert last and last.amount == 3


def test_nothing_is_added_to_what_is_no_number(nodes: Nodes) -> None:
    nodes.store("a", SET, "x", values=(b"9" * 5_000,))
    answer = nodes.store("a", ADD, "x", amount=1)
    assert answer and "'x'" in answer.problem


def test_whoever_waits_is_told_that_the_round_is_over(nodes: Nodes) -> None:
    assert nodes.store("b", GET, "x") is None
    nodes.kill("a")
    answer = nodes.store_answer("b")
    assert answer and answer.round_over
    answer = nodes.store("b", SET, "x", values=(b"",))
    assert answer and answer.round_over


def test_the_store_of_a_round_is_bounded(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "BYTES_MAX", 10)
    assert (answer := nodes.store("a", SET, "x", values=(b"0123456789",))) and not answer.problem
    assert (answer := nodes.store("a", SET, "x", values=(b"9876543210",))) and not answer.problem
    assert (answer := nodes.store("a", SET, "y", values=(b"0",))) and "is full" in answer.problem
