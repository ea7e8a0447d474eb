"""The protocol between workers and the guard (the process supervisor).

It reuses some messages of the lighthouse (quorum server) protocol and adds ``Command`` and ``Answer``. A kind
number identifies the type of a message on the wire.
"""

from __future__ import annotations

import pytest

from procguard.errors import ProtocolError
from procguard.wire import codec
from procguard.wire.guard_messages import GUARD, GUARD_KINDS, Answer, Command
from procguard.wire.messages import Heartbeat, Incarnation, Phase
from procguard.wire.protocol import KIND_OF, KINDS
from procguard.wire.snapshot_messages import SnapshotRequest


def test_shared_messages_are_encoded_identically_in_both_protocols() -> None:
    beat = Heartbeat(b"t" * 16, Incarnation(7, 1), False, False, Phase.COMPUTE, 3, 0)
    assert GUARD.encode(beat) == codec.encode(beat)
    for number, kind in GUARD_KINDS.items():
        assert KIND_OF.get(kind, number) == number  # type: ignore[call-overload]


def test_command_and_answer_have_kind_numbers_that_no_lighthouse_message_uses() -> None:
    own = {number for number, kind in GUARD_KINDS.items() if kind in (Command, Answer)}
    assert len(own) == 2
    assert not own & set(KINDS)


@pytest.mark.parametrize("message", [Command(1 << 62, "save", b"{}"), Answer(b"t" * 16, 0, True, b"", "")])
def test_command_and_answer_round_trip_in_the_guard_codec_but_the_lighthouse_codec_rejects_them(
    message: Command | Answer,
) -> None:
    assert GUARD.decode(GUARD.encode(message)) == message
    with pytest.raises(ProtocolError, match="unknown message kind"):
        codec.decode(GUARD.encode(message))


@pytest.mark.parametrize(
    "message",
    [
        Command(-1, "save", b"{}"),
        Command(1, "", b"{}"),
        Command(1, "save", bytes((1 << 16) + 1)),
        Answer(b"short", 0, True, b"", ""),
        Answer(b"t" * 16, 0, 1, b"", ""),  # type: ignore[arg-type]
        Answer(b"t" * 16, 0, False, b"", "x" * 4097),
    ],
)
def test_a_command_or_answer_with_an_invalid_field_is_rejected(message: Command | Answer) -> None:
    with pytest.raises(ProtocolError):
        GUARD.decode(GUARD.encode(message))


def test_the_guard_protocol_rejects_lighthouse_only_messages() -> None:
    with pytest.raises(ProtocolError, match="unknown message kind"):
        GUARD.decode(codec.encode(SnapshotRequest("")))
