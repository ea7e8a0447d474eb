"""Notes that the nodes of a run leave for each other, such as the states of their workers.

This module does no I/O.

Unlike the key-value store of a rendezvous round, notes remain readable after the round is canceled. A
lighthouse restart loses the notes, but the nodes then write them again. A note is sent as a store request
whose key has a reserved prefix. That key is the note's *topic*.
"""

from __future__ import annotations

from procguard.wire.messages import FRAME_BYTES_MAX
from procguard.wire.rendezvous_messages import NOTES_PREFIX, StoreAnswer, StoreRequest

TOPICS_MAX = 4
BYTES_MAX = FRAME_BYTES_MAX * 3 // 4
"""The size limit for all notes on one topic, so that they fit into one answer."""


class Notes:
    """One note per node and topic, for the most recently created topics."""

    def __init__(self) -> None:
        self._topics: dict[str, dict[str, tuple[int, bytes]]] = {}

    @staticmethod
    def handles(request: StoreRequest) -> bool:
        """Whether a request is about notes rather than the round's store."""
        return len(request.keys) == len(request.values) == 1 and request.keys[0].startswith(NOTES_PREFIX)

    def exchange(self, node: str, request: StoreRequest) -> StoreAnswer:
        """Replace a node's note, and answer with all nonempty notes on the topic."""
        notes = self._topics.setdefault(request.keys[0], {})
        if len(self._topics) > TOPICS_MAX:
            del self._topics[next(iter(self._topics))]
        if request.serial >= notes.get(node, (0, b""))[0]:  # ignore a delayed request
            others = sum(len(note) for name, (_, note) in notes.items() if name != node)
            fits = others + len(request.values[0]) <= BYTES_MAX
            notes[node] = request.serial, request.values[0] if fits else b""
        values = tuple([note for _, note in notes.values() if note])
        return StoreAnswer(request.round, request.serial, values, 1, "", round_over=False)
