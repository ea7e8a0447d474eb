"""Lets the nodes of an elastic job share small values through the lighthouse (the rendezvous server).

Each node publishes one value (a *note*) per topic, such as the state of its workers, and gets back the notes
of all nodes. Unlike values in the rendezvous store, notes remain readable after the workers are told to
restart. If the lighthouse restarts, the notes are lost and the nodes publish them again.

Notes reuse the ``StoreRequest`` message. Each topic must start with ``NOTES_PREFIX``.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.messages import FRAME_BYTES_MAX
from procguard.wire.rendezvous_messages import NOTES_PREFIX, StoreAnswer, StoreRequest

TOPICS_MAX = 4
BYTES_MAX = FRAME_BYTES_MAX * 3 // 4
"""The limit on the total size of a topic's notes, which must fit in a single response."""


class _Note(NamedTuple):
    serial: int
    value: bytes


class Notes:
    """Stores each node's latest note per topic. Beyond ``TOPICS_MAX`` topics, the oldest is evicted."""

    def __init__(self) -> None:
        self._topics: dict[str, dict[str, _Note]] = {}

    @staticmethod
    def is_note_request(request: StoreRequest) -> bool:
        return len(request.keys) == len(request.values) == 1 and request.keys[0].startswith(NOTES_PREFIX)

    def exchange(self, node: str, request: StoreRequest) -> StoreAnswer:
        """Store this node's note, and return the nonempty notes of all nodes for the same topic."""
        notes = self._topics.setdefault(request.keys[0], {})
        if len(self._topics) > TOPICS_MAX:
            del self._topics[next(iter(self._topics))]
        if node not in notes or request.serial >= notes[node].serial:  # ignore an out-of-order request
            other_bytes = sum(len(note.value) for name, note in notes.items() if name != node)
            fits = other_bytes + len(request.values[0]) <= BYTES_MAX
            notes[node] = _Note(request.serial, request.values[0] if fits else b"")
        values = tuple([note.value for note in notes.values() if note.value])
        # The amount of 1 shows the node that this lighthouse supports notes.
        return StoreAnswer(request.round, request.serial, values, amount=1, problem="", round_over=False)
