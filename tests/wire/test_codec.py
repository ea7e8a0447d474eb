"""The msgpack codec: valid messages round-trip, and invalid input is rejected with ``ProtocolError``.

A frame is one encoded message: an array of the protocol version, the kind (a number that identifies the
message type), and the message's fields.
"""

from __future__ import annotations

import random
import types
from contextlib import suppress
from enum import IntEnum
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import Meta

from procguard.adapters.torchft.messages import MANAGER
from procguard.errors import ProtocolError
from procguard.wire import messages as wire
from procguard.wire.account_messages import AccountReceipt
from procguard.wire.codec import WIRE, Codec, decode, encode
from procguard.wire.diagnosis_messages import SavedState, Vitals
from procguard.wire.feed_messages import FeedAnswer, FeedEvent, FeedRequest
from procguard.wire.group_messages import GROUP, RankRequest, Vote
from procguard.wire.guard_messages import GUARD
from procguard.wire.listener_messages import LINK, UncaughtError
from procguard.wire.messages import (
    FRAME_BYTES_MAX,
    Drain,
    Heartbeat,
    Hello,
    Incarnation,
    Leave,
    NoticeBatch,
    Participant,
    Phase,
    Process,
    Quorum,
    QuorumClaim,
    Resync,
    Seconds,
    Settings,
    StopScope,
    UInt63,
    Welcome,
)
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, NodeListRequest
from procguard.wire.outcome_messages import Departure, GroupReport, LaunchStatus
from procguard.wire.protocol import KIND_OF, KINDS, PROTOCOL_VERSION
from procguard.wire.recovery_messages import OpenIncident
from procguard.wire.rendezvous_messages import (
    CancelCause,
    CancelKind,
    NodeHistory,
    NodeOffer,
    NodeReport,
    RoundAssignment,
    RunStatus,
    Trial,
)
from procguard.wire.snapshot_messages import (
    CostView,
    HealthView,
    IncidentView,
    JobView,
    MemberView,
    QuorumView,
    RunView,
    SnapshotRequest,
)
from stress.fuzz.schema import INT_MAX, is_message

ITEMS_MAX = 3
HEARTBEAT = Heartbeat(bytes(range(16)), Incarnation(1, 2), True, False, Phase.COMPUTE, 4, 5)


def strategy_for(kind: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for the values that an annotation in ``messages`` allows."""
    bounds = Meta()
    if get_origin(kind) is Annotated:
        kind, bounds = get_args(kind)
    if get_origin(kind) in (Union, types.UnionType):
        return st.none() | st.one_of([strategy_for(k) for k in get_args(kind) if k is not type(None)])
    if get_origin(kind) is tuple:
        items = get_args(kind)
        if items[-1] is Ellipsis:
            return st.lists(strategy_for(items[0]), max_size=ITEMS_MAX).map(tuple)
        return st.tuples(*[strategy_for(item) for item in items])
    if issubclass(kind, tuple):
        hints = get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: strategy_for(hints[name]) for name in kind._fields})
    if issubclass(kind, IntEnum):
        return st.sampled_from(list(kind))
    if kind is bool:
        return st.booleans()
    if kind is int:
        return st.integers(0, INT_MAX)
    if kind is float:
        return st.floats(0, bounds.le, allow_nan=False)
    low = bounds.min_length or 0
    high = min(bounds.max_length or 0, low + 20)
    if kind is str:
        return st.text(st.characters(exclude_categories=["Cs"]), min_size=low, max_size=high)
    assert kind is bytes
    return st.binary(min_size=low, max_size=high)


MESSAGES = st.one_of([strategy_for(kind) for kind in KINDS.values()])


def rejection_of(frame: bytes) -> str:
    """Check that decoding the frame raises ``ProtocolError`` with a short message, and return the message."""
    with pytest.raises(ProtocolError) as raised:
        decode(frame)
    text = str(raised.value)
    assert len(text) < 300
    assert WIRE.try_decode(frame) is None
    return text


def packed(*array: Any) -> bytes:
    frame: bytes = msgpack.packb(array)
    return frame


def heartbeat_with(**fields: Any) -> bytes:
    values = {**HEARTBEAT._asdict(), **fields}
    return packed(PROTOCOL_VERSION, 2, *values.values())


def only_protocol_error(frame: bytes) -> None:
    """Decode the frame, and let any exception other than ``ProtocolError`` propagate."""
    with suppress(ProtocolError):
        decode(frame)


# --- valid messages


@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.__name__)
def test_every_message_round_trips(kind):
    @given(strategy_for(kind))
    def check(message):
        back = decode(encode(message))
        assert back == message
        assert same_types(back, message)

    check()


def same_types(one: Any, other: Any) -> bool:
    """Return whether the types match recursively. Equality alone ignores tuple classes and True versus 1."""
    if type(one) is not type(other):
        return False
    return not isinstance(one, tuple) or all(same_types(a, b) for a, b in zip(one, other, strict=True))


@given(MESSAGES)
def test_re_encoding_a_decoded_message_produces_the_same_bytes(message):
    assert encode(decode(encode(message))) == encode(message)


def test_the_length_and_value_limits_of_a_field_are_inclusive():
    class Bounded(NamedTuple):
        text: Annotated[str, Meta(min_length=1, max_length=3)]
        blob: Annotated[bytes, Meta(min_length=2, max_length=2)]
        number: UInt63

    codec: Codec[Bounded] = Codec(1, {1: Bounded})
    for message in (Bounded("a", b"ab", 0), Bounded("äöü", b"ab", INT_MAX)):
        assert codec.decode(codec.encode(message)) == message
    for bad in (
        ("", b"ab", 0),
        ("abcd", b"ab", 0),
        ("a", b"a", 0),
        ("a", b"abc", 0),
        ("a", b"ab", INT_MAX + 1),
    ):
        with pytest.raises(ProtocolError):
            codec.decode(packed(1, 1, *bad))


def test_an_int_is_decoded_as_a_float_in_a_float_field():
    class Timed(NamedTuple):
        seconds: Seconds

    codec: Codec[Timed] = Codec(1, {1: Timed})
    assert type(codec.decode(packed(1, 1, 3)).seconds) is float


# --- malformed frames -----------


@given(st.binary(max_size=200))
@example(b"")
@example(b"\xc1")
@example(b"\x90")
@example(b"\x91\x01")
def test_decoding_random_bytes_raises_no_exception_other_than_protocol_error(frame):
    only_protocol_error(frame)


@given(MESSAGES, st.data())
def test_truncated_frames_and_trailing_bytes_are_rejected(message, data):
    frame = encode(message)
    rejection_of(frame[: data.draw(st.integers(0, len(frame) - 1))])
    rejection_of(frame + data.draw(st.binary(min_size=1, max_size=20)))


@pytest.mark.subset("Hello", "Heartbeat", "QuorumRequest")
@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.__name__)
def test_decoding_a_frame_with_one_corrupted_byte_raises_nothing_but_protocol_error(kind, seed=7):
    """Try all 255 other values for every byte of a valid frame."""
    frame = bytearray(encode(sample(kind, random.Random(seed))))
    for at in range(len(frame)):
        right = frame[at]
        for wrong in range(256):
            frame[at] = wrong
            if wrong != right:
                only_protocol_error(bytes(frame))
        frame[at] = right


def sample(kind: Any, rng: random.Random) -> Any:
    """Return a deterministic message with every optional field set and one item in each sequence."""
    if get_origin(kind) is Annotated:
        kind, bounds = get_args(kind)
        if kind in (str, bytes):
            return rng.randbytes(bounds.min_length or 2) if kind is bytes else "nä"
    if get_origin(kind) in (Union, types.UnionType):
        return sample(next(k for k in get_args(kind) if k is not type(None)), rng)
    if get_origin(kind) is tuple:
        items = get_args(kind)
        if items[-1] is Ellipsis:
            items = items[:1]
        return tuple(sample(item, rng) for item in items)
    if issubclass(kind, tuple):
        hints = get_type_hints(kind, include_extras=True)
        return kind(*[sample(hints[name], rng) for name in kind._fields])
    if issubclass(kind, IntEnum):
        return rng.choice(list(kind))
    return {bool: True, int: rng.randrange(1 << 40), float: rng.random()}[kind]


@given(MESSAGES, st.data())
def test_decoding_a_frame_with_several_corrupted_bytes_raises_nothing_but_protocol_error(message, data):
    frame = bytearray(encode(message))
    for _ in range(data.draw(st.integers(1, 5))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    only_protocol_error(bytes(frame))


@pytest.mark.parametrize(
    "frame",
    [
        random.Random(1).randbytes(FRAME_BYTES_MAX),
        bytes(FRAME_BYTES_MAX),
        b"\xc0" * FRAME_BYTES_MAX,
        b"\x91" * FRAME_BYTES_MAX,
        b"\x81" * FRAME_BYTES_MAX,
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff" + b"\xc0" * 100,
        b"\xdb\xff\xff\xff\xff" + b"x" * 100,
        packed(PROTOCOL_VERSION, [None] * 1_000_000),
        packed([None] * 1_000_000, 2),
        packed(PROTOCOL_VERSION, 2, *[0] * 100_000),
        packed(PROTOCOL_VERSION, "x" * 1_000_000),
        heartbeat_with(token="ä" * 500_000),
        heartbeat_with(token=[["x"] * 1000] * 500),
    ],
    ids=lambda frame: frame[:4].hex(),
)
def test_invalid_frames_with_a_huge_actual_or_declared_size_are_rejected_with_a_short_error(frame):
    rejection_of(frame)


@pytest.mark.parametrize("depth", [1, 10, 500, 600, 1000, 1100, 100_000])
@pytest.mark.parametrize(
    "nesting_prefix", [b"\x91", b"\x81\x01", b"\x92\xc0"], ids=["arrays", "maps", "right arrays"]
)
def test_deeply_nested_frames_are_rejected(depth, nesting_prefix):
    nested = nesting_prefix * depth + b"\xc0"
    rejection_of(nested)
    rejection_of(b"\x93\x01\x02" + nested)
    rejection_of(b"\x99\x01\x02" + nested + b"\0" * 6)
    rejection_of(b"\x92" + nested + b"\x02")


# --- invalid messages -------------


@pytest.mark.parametrize("version", [0, 2, -1, 1 << 63])
def test_a_frame_of_another_protocol_version_is_rejected(version):
    expected = (
        f"version mismatch: the peer uses protocol version {version}, expected 1; upgrade the older side"
    )
    assert rejection_of(packed(version, 2, *HEARTBEAT)) == expected


@pytest.mark.parametrize("kind", [0, 31, 63, -2, 1 << 63])
def test_an_unknown_message_kind_is_rejected(kind):
    assert rejection_of(packed(PROTOCOL_VERSION, kind, *HEARTBEAT)) == f"unknown message kind {kind}"


@pytest.mark.parametrize("value", [True, 1.0, 2.0, "1", None, b"\1", [1], {}, {"a": 1}])
def test_a_non_integer_version_or_kind_is_rejected(value):
    assert rejection_of(packed(value, 2, *HEARTBEAT)).startswith("not a message")
    assert rejection_of(packed(PROTOCOL_VERSION, value, *HEARTBEAT)).startswith("not a message")


@pytest.mark.parametrize("value", [None, 1, "text", b"bytes", {}, {"a": 2}, [], [1]])
def test_a_frame_without_a_version_and_kind_is_rejected(value):
    assert rejection_of(msgpack.packb(value)).startswith("not a message")


@pytest.mark.parametrize("count", [0, 1, 6])
def test_a_message_with_too_few_fields_is_rejected(count):
    fields = [*HEARTBEAT][:count]
    expected = f"Heartbeat: Expected `array` of length 9 to 10, got {count + 2}"
    assert rejection_of(packed(PROTOCOL_VERSION, 2, *fields)) == expected


@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.__name__)
def test_unknown_trailing_fields_from_a_newer_release_are_ignored(kind):
    message = sample(kind, random.Random(7))
    frame = packed(PROTOCOL_VERSION, KIND_OF[kind], *with_later_fields(message))
    assert decode(frame) == WIRE.try_decode(frame) == message


def with_later_fields(value: Any) -> Any:
    """Return the value with one extra field in each record."""
    if not isinstance(value, tuple):
        return value
    fields = [with_later_fields(each) for each in value]
    return [*fields, "new"] if hasattr(value, "_fields") else fields


def test_a_message_may_omit_an_optional_trailing_field_but_not_a_required_field():
    """Peers that run an older release omit the fields that were added after it."""
    process = Process("host", "boot", 7, 8)
    hello = Hello("job", "a", bytes(16), process, claim=None)
    whole = msgpack.unpackb(encode(hello))
    assert len(whole[5]) == 5
    whole[5] = whole[5][:4]
    assert decode(msgpack.packb(whole)) == hello
    for fields in ([], [*process][:3]):
        whole[5] = fields
        expected = f"Hello.process: Expected `array` of length 4 to 5, got {len(fields)}"
        assert rejection_of(msgpack.packb(whole)) == expected


NOT_INTS = [True, False, -1, 1 << 63, (1 << 64) - 1, -(1 << 63), 1.0, float("nan"), "1", b"1", None, [1], {}]


@pytest.mark.parametrize("value", NOT_INTS)
def test_an_invalid_int_field_is_rejected(value):
    assert rejection_of(heartbeat_with(step=value)).startswith("Heartbeat.step: Expected `int`")


@pytest.mark.parametrize("value", [0, 1, "true", b"", None, [], 1.0])
def test_an_invalid_bool_field_is_rejected(value):
    assert rejection_of(heartbeat_with(stopped=value)).startswith("Heartbeat.stopped: Expected `bool`")


@pytest.mark.parametrize("value", [6, -1, True, 1.0, "COMPUTE", None, 1 << 63, [1]])
def test_an_invalid_enum_field_is_rejected(value):
    assert rejection_of(heartbeat_with(phase=value)).startswith("Heartbeat.phase: ")


@pytest.mark.parametrize("value", [b"", b"x" * 15, b"x" * 17, b"x" * 100_000])
def test_the_error_for_a_bytes_field_of_the_wrong_length_states_the_length_limit(value):
    bound = "<= 16" if len(value) > 16 else ">= 16"
    assert rejection_of(heartbeat_with(token=value)) == f"Heartbeat.token: Expected `bytes` of length {bound}"


@pytest.mark.parametrize(
    "value", ["x" * 16, 1, None, [b"x" * 16], msgpack.ExtType(5, b"x" * 16), msgpack.Timestamp(1)]
)
def test_a_value_of_another_type_in_a_bytes_field_is_rejected(value):
    assert rejection_of(heartbeat_with(token=value)).startswith("Heartbeat.token: Expected `bytes`, got ")


@pytest.mark.parametrize(
    "value", [float("nan"), float("inf"), -float("inf"), -1, -0.5, -5e-324, True, "1", b"1", None, [], {}]
)
def test_a_negative_non_finite_or_non_numeric_float_field_is_rejected(value):
    frame = packed(PROTOCOL_VERSION, 3, b"t" * 16, value, None)
    assert rejection_of(frame).startswith("QuorumRequest.ttl_s: Expected `float`")


def test_text_that_is_not_utf8_is_rejected():
    frame = packed(PROTOCOL_VERSION, 7, "job").replace(b"job", b"\xff" * 3)
    assert rejection_of(frame).startswith("SnapshotRequest: ")


@pytest.mark.parametrize(
    "a_map",
    [b"\x81\x01\x01", b"\x82\x01\x01\x01\x02", b"\x82\xa1a\x01\xa1a\x02", b"\x81\x90\x01", b"\x81\x80\x01"],
)
def test_msgpack_maps_are_rejected_with_or_without_duplicate_keys(a_map):
    rejection_of(a_map)
    rejection_of(b"\x92\x01" + a_map)
    rejection_of(b"\x99\x01\x02" + a_map + b"\0" * 6)


@pytest.mark.parametrize(
    "timestamp", [b"\xd6\xff" + bytes(4), b"\xc7\x0c\xff" + b"\xff" * 12, b"\xc7\x00\xff"]
)
def test_msgpack_timestamp_extension_values_are_rejected(timestamp):
    rejection_of(timestamp)
    rejection_of(b"\x92\x01" + timestamp)
    rejection_of(b"\x99\x01\x02" + timestamp + b"\0" * 6)


def test_the_error_for_an_invalid_nested_value_gives_the_field_name_and_index_path():
    participant = ["r0", [1, 1], 0, 0, 0, 1, "a", False, 0, b"", [["handle", 7]]]
    assert rejection_of(packed(PROTOCOL_VERSION, 36, 1, [[1, 1], "job", [participant]])) == (
        "QuorumFormed.quorum[2][0][10][0][1]: Expected `str`, got `int`"
    )
    participant[1] = [1]
    assert rejection_of(packed(PROTOCOL_VERSION, 3, b"t" * 16, 1.0, participant)) == (
        "QuorumRequest.participant[1]: Expected `array` of length 2, got 1"
    )


def test_subclasses_of_built_in_types_are_encoded_as_their_base_type():
    class Text(str):
        """A subclass like ``numpy.str_``."""

    class Number(float):
        """A subclass like ``numpy.float64``."""

    class Timed(NamedTuple):
        text: Annotated[str, Meta(max_length=5)]
        seconds: Seconds

    codec: Codec[Timed] = Codec(1, {1: Timed})
    assert codec.encode(Timed(Text("a"), Number(2.5))) == codec.encode(Timed("a", 2.5))
    with pytest.raises(TypeError, match="cannot serialize"):
        codec.encode(Timed("a", object()))


# --- comparison with an independent schema check


ODD_VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(1 << 63), (1 << 64) - 1),
    st.floats(),
    st.text(max_size=17),
    st.binary(max_size=17),
    st.sampled_from([0, 1, 5, 6, INT_MAX, INT_MAX + 1, -1, b"t" * 16, "t" * 16, msgpack.ExtType(5, b"ab")]),
    st.lists(st.integers(-1, 2), max_size=3),
    st.dictionaries(st.integers(0, 2), st.integers(0, 2), max_size=3),
)


def with_an_odd_value(array: Any, data: st.DataObject) -> Any:
    """Return the array with one element, at any depth, replaced, added or removed."""
    if not isinstance(array, tuple) or not array or data.draw(st.integers(0, 3)) == 0:
        return data.draw(ODD_VALUES)
    at = data.draw(st.integers(0, len(array) - 1))
    inside = data.draw(st.integers(0, 9))
    if inside == 0:
        return array[:at] + array[at + 1 :]
    if inside == 1:
        return (*array, data.draw(ODD_VALUES))
    return (*array[:at], with_an_odd_value(array[at], data), *array[at + 1 :])


@pytest.mark.subset("Hello", "Heartbeat", "QuorumRequest")
@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.__name__)
def test_the_decoder_accepts_a_mutated_message_exactly_when_a_reference_validator_does(kind):
    """The reference validator is an independent implementation that checks the type annotations."""

    @given(strategy_for(kind), st.data())
    def check(message, data):
        fields = with_an_odd_value(msgpack.unpackb(encode(message), use_list=False)[2:], data)
        frame = packed(PROTOCOL_VERSION, KIND_OF[kind], *(fields if isinstance(fields, tuple) else [fields]))
        if is_message(WIRE, frame):
            assert isinstance(decode(frame), kind)
        else:
            rejection_of(frame)

    check()


def test_all_message_fields_declare_bounds_and_only_the_expected_fields_have_defaults():
    """No field may be a plain ``int``, ``float``, ``str`` or ``bytes``, because these have no bounds.

    A peer may omit any field that has a default, so those fields are compared with a fixed list.
    """
    seen: set[Any] = set()
    for codec in (WIRE, GUARD, GROUP, LINK, MANAGER):
        for kind in codec.kinds.values():
            collect_annotations(kind, seen)
    assert not seen & {int, float, str, bytes}
    assert {kind: kind._field_defaults for kind in seen if getattr(kind, "_field_defaults", None)} == {
        wire.Cause: {"leave_reason": wire.LeaveReason.UNSTATED},
        FeedEvent: {"cause": None, "min_replicas": 0},
        FeedRequest: {"lighthouse_host": "", "account": None},
        FeedAnswer: {"server": None, "receipt": None},
        AccountReceipt: {"has_uninformed": False},
        CancelCause: {"shared_cause": ""},
        NodeListAnswer: {"is_other_job": False, "stop_request": "", "nodes": (), "spares": ()},
        LaunchStatus: {"remarks": ()},
        **{kind: {"sender": ""} for kind in (wire.Kill, wire.Drain)},
        NodeReport: {
            "failure_kind": CancelKind.WORKER_FAILED,
            "step": 0,
            "mirrored_step": None,
            "is_mirror_saved": False,
            "purpose": "",
            "origin": None,
            "has_handed_over": False,
            "attempt": None,
        },
        NodeHistory: {"suspects": (), "reasons": ()},
        Trial: {"followers": ()},
        OpenIncident: {"has_broken_link": False},
        LeaseUpdate: {"predecessor": "", "predecessor_silent_s": 0.0},
        RunView: {"step": 0, "mirrored_step": None, "round": None, "drain_obstacle": ""},
        RunStatus: {"cancel_cause": None, "purpose": "", "excluded": (), "absences": ()},
        RoundAssignment: {"purpose": "", "history": None, "absences": (), "decision": None},
        NodeOffer: {
            "keep_alive_s": 0.0,
            "replica": None,
            "has_default_keep_alive": False,
            "launcher": "",
            "host": "",
            "last_round": None,
            "trained_rounds": 0,
            "was_spare": False,
            "release": "",
        },
        Hello: {"capability_level": 0, "provenance": None, "rounds": 0, "has_auto_timeout": False},
        wire.Leave: {"reason": wire.LeaveReason.UNSTATED, "is_main": None},
        Departure: {"is_main": None},
        NodeListRequest: {"step": 0, "stop_request": ""},
        GroupReport: {"is_signaled": False},
        wire.Obituary: {"step": 0},
        wire.Directive: {"loss": "", "observers": ()},
        wire.StepReport: {
            "serves_observers": False,
            "observes": False,
            "waited_s": 0.0,
            "had_wrong_result": False,
        },
        wire.LookedUp: {"peer_step": None},
        UncaughtError: {"exit_code": None},
        **{kind: {"capability_level": 0} for kind in (Welcome, SnapshotRequest)},
        Process: {"pid_namespace": 0},
        IncidentView: {"undetected_s": 0.0},
        CostView: {"seconds_settled": None},
        JobView: {
            "divergence": None,
            "incidents": (),
            "cost": None,
            "run": None,
            "health": None,
            "outcome": None,
            "saved": None,
            "account": None,
        },
        wire.Provenance: {"replicas": 0},
        HealthView: {"expected_replicas": None},
        Vitals: {"saved": None},
        SavedState: {"mirror_age_s": None},
        Heartbeat: {"stops": StopScope.NONE},
        MemberView: {"stop_reason": "", "compute_s": None, "straggler": None, "quarantine": None},
        NoticeBatch: {"regroup": None, "asked_at": 0.0},
        Participant: {"can_stand": False, "stops": StopScope.NONE, "stop_reason": "", "report": None},
        Quorum: {"formation": 0, "lease_s": 0.0, "directive": None},
        QuorumClaim: {"formation": 0, "lease_s": 0.0},
        QuorumView: {"stands": False},
        RankRequest: {"reused_round": 0},
        Resync: {"asked_at": 0.0},
        Settings: {"standing_lease_s": 0.0, "observer_wait_s": 0.0},
        Vote: {"reused_round": 0},
    }


def collect_annotations(kind: Any, seen: set[Any]) -> None:
    """Add the annotation and all annotations nested in it to ``seen``."""
    seen.add(kind)
    if get_origin(kind) is Annotated:
        return
    hints = get_type_hints(kind, include_extras=True) if hasattr(kind, "_fields") else {}
    for inner in (*get_args(kind), *hints.values()):
        collect_annotations(inner, seen)


@pytest.mark.parametrize("unknown_fields", [0, 3])
def test_a_malformed_value_in_an_unknown_trailing_field_raises_protocol_error(unknown_fields):
    bad_timestamp = bytes.fromhex("c700ff")
    frame = encode(Leave(b"t" * 16, Incarnation(1, 1), 5))
    frame = bytes([frame[0] + unknown_fields + 1]) + frame[1:] + b"\x00" * unknown_fields + bad_timestamp
    assert rejection_of(frame).startswith("Leave: ")


def test_lone_surrogates_in_a_string_are_encoded_as_question_marks_within_the_length_limit():
    def message_with_text(reason):
        return Drain("job", "é", Incarnation(1, 2), StopScope.JOB, reason)

    assert decode(encode(message_with_text("caf" + "\udce9" * 4093))) == message_with_text("caf" + "?" * 4093)
