"""Notes that nodes exchange through the lighthouse.

A note is a small value, such as the state of a node's workers. Each node has at most one note per topic.
"""

from __future__ import annotations

from procguard.lighthouse.rendezvous.notes import BYTES_MAX, TOPICS_MAX, Notes
from procguard.wire.rendezvous_messages import NOTES_PREFIX, StoreOperation, StoreRequest
from tests.lighthouse.rendezvous.nodes import Nodes


def write(notes, node, serial, note, topic="a"):
    request = StoreRequest(b"", 1, serial, StoreOperation.SET, (NOTES_PREFIX + topic,), (note,), 0)
    assert notes.is_note_request(request)
    return notes.exchange(node, request).values


def test_a_nodes_newer_note_replaces_its_older_one_and_an_out_of_order_write_is_ignored():
    notes = Notes()
    write(notes, "a", 2, b"new")
    assert write(notes, "b", 1, b"other") == (b"new", b"other")
    assert write(notes, "a", 1, b"old") == (b"new", b"other")
    assert write(notes, "a", 3, b"") == (b"other",)


def test_the_size_of_notes_and_the_number_of_topics_are_bounded():
    notes = Notes()
    write(notes, "a", 1, bytes(BYTES_MAX))
    assert len(write(notes, "b", 1, b"x")) == 1
    for topic in range(TOPICS_MAX):
        write(notes, "a", 2, b"x", str(topic))
    assert write(notes, "b", 2, b"") == ()


def test_the_note_of_a_crashed_node_stays_readable_after_the_rendezvous_round_is_canceled():
    nodes = Nodes("2:2")
    nodes.start("a", "b")
    nodes.expect_round("a", "b")
    nodes.store("a", StoreOperation.SET, NOTES_PREFIX, values=(b"last words",))
    nodes.kill("a")
    answer = nodes.store("b", StoreOperation.SET, NOTES_PREFIX, values=(b"",))
    assert (answer.values, answer.amount, answer.round_over) == ((b"last words",), 1, False)
