"""Encoding and decoding of the byte stream in which a replica sends its training state to a peer.

A stream starts with a header that describes the structure of the state: its containers, scalars, dtypes and
shapes. One buffer per array follows, each with a checksum.
"""

from __future__ import annotations

import collections
import contextlib
import io
import math
import random
import struct
import subprocess
import sys
import tracemalloc
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.client.healing import stream as state_stream
from procguard.client.healing.stream import (
    DEPTH_MAX,
    PAGE_BYTES,
    PREPARE_AHEAD_BYTES,
    READ_BYTES,
    decode,
    encode,
)
from procguard.errors import CheckpointError, UnsupportedState

LIMIT_BYTES = 1 << 30


def stream_of(state: Any) -> bytes:
    encoded = encode(state)
    stream = b"".join(encoded.parts())
    assert len(stream) == encoded.length_bytes
    return stream


def state_of(stream: bytes, length_bytes: int | None = None, limit_bytes: int = LIMIT_BYTES) -> Any:
    source = io.BytesIO(stream)

    def read_into(view: memoryview) -> None:
        if source.readinto(view) < len(view):
            raise CheckpointError("the stream ended early")

    return decode(read_into, len(stream) if length_bytes is None else length_bytes, limit_bytes)


def forged(structure: Any, lengths: Any = (), buffers: bytes = b"") -> bytes:
    """Return a stream with arbitrary contents and a valid header checksum."""
    return with_preamble(msgpack.packb([structure, lengths])) + buffers


def with_preamble(header: bytes) -> bytes:
    head = struct.pack(">8sQ", b"PGSTATE2", len(header)) + header
    return head + struct.pack(">I", zlib.crc32(head))


def buffer(contents: bytes) -> bytes:
    return contents + struct.pack(">I", zlib.crc32(contents))


def identical(left: Any, right: Any) -> bool:
    """Return whether both values have the same types and bits, recursively."""
    if type(left) is not type(right):
        return False
    if isinstance(left, dict):
        return identical(list(left.items()), list(right.items()))
    if isinstance(left, (list, tuple)):
        return len(left) == len(right) and all(map(identical, left, right))
    if isinstance(left, float):
        return struct.pack("d", left) == struct.pack("d", right)
    if isinstance(left, (np.ndarray, np.generic)):
        same_form = left.dtype == right.dtype and left.shape == right.shape
        return (
            same_form and left.dtype.byteorder == right.dtype.byteorder and left.tobytes() == right.tobytes()
        )
    return bool(left == right)


# --- round trips ---


@pytest.mark.parametrize(
    "state",
    [
        *(None, True, False, 0, -1, 2**63 - 1, -(2**63), 2**64 - 1, 2**64, -(2**63) - 1, 10**5000, -(2**200)),
        *(0.0, -0.0, 1e-323, math.pi, math.inf, -math.inf, math.nan),
        *("", "weights", "żółw\0", "\ud800", b"", b"\0\xff", bytes(100_000)),
        *([], (), {}, [()], ([],), [[1], (1,)], (1, [2, (3, [4])])),
        {"1": "str", 1: "int", 2**70: "big", -1: [], "": {}},
        {"b": 1, "a": 2},
        collections.OrderedDict([("b", 1), ("a", {})]),
        collections.Counter([5, 2, 5]),
    ],
    ids=lambda state: type(state).__name__,
)
def test_plain_objects_round_trip_exactly(state: Any) -> None:
    assert identical(state_of(stream_of(state)), state)


BYTES = st.binary(max_size=30)
KEYS = st.text(max_size=5) | st.integers()
LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=9) | BYTES
STATES = st.recursive(
    LEAVES | BYTES.map(lambda raw: np.frombuffer(raw, np.uint8)),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | st.dictionaries(KEYS, inner, max_size=4)
    ),
    max_leaves=12,
)


@given(STATES)
def test_any_nested_combination_of_plain_objects_round_trips_exactly(state: Any) -> None:
    assert identical(state_of(stream_of(state)), state)


def test_nested_containers_round_trip_up_to_the_depth_limit() -> None:
    state: Any = [7]
    for _ in range(DEPTH_MAX - 1):
        state = [state]
    assert state_of(stream_of(state)) == state


NUMBERS = np.arange(24, dtype=np.float32).reshape(2, 3, 4)
ARRAYS = {
    "plain": NUMBERS,
    "no dimension": np.array(5.5),
    "empty": np.zeros((0, 3), np.int16),
    "empty and huge": np.zeros((0, 1 << 40), np.int8),
    "strided": NUMBERS[:, ::2, 1:],
    "reversed": NUMBERS[::-1],
    "transposed": NUMBERS.transpose(1, 0, 2),
    "broadcast": np.broadcast_to(np.float64(3), (4, 5)),
    "fortran": np.asfortranarray(NUMBERS),
    "big-endian": np.arange(5, dtype=">i8"),
    "bool": np.array([True, False]),
    "half": np.array([1, math.nan], np.float16),
    "long double": np.array([1, 2], np.longdouble),
    "complex": np.array([1j, 2], np.complex64),
    "dates": np.array(["2024-01-01", "NaT"], "M8[ns]"),
    "durations": np.array([3], "m8[25s]"),
    "text": np.array(["a", "żó"]),
    "byte strings": np.array([b"ab", b"c"]),
    "zero item size": np.zeros(3, "S0"),
    "read-only": np.frombuffer(b"abc", np.uint8),
}


@pytest.mark.parametrize("array", ARRAYS.values(), ids=ARRAYS)
def test_numpy_arrays_round_trip_exactly(array: np.ndarray) -> None:
    state = state_of(stream_of({"w": array, "after": b"x"}))
    assert identical(state["w"], array)
    assert state["w"].flags.writeable
    assert state["after"] == b"x"


def test_a_fortran_ordered_array_is_decoded_in_fortran_order() -> None:
    assert state_of(stream_of(ARRAYS["fortran"])).flags.f_contiguous


@pytest.mark.parametrize(
    "scalar",
    [
        np.float32(1.5),
        np.float64(math.nan),
        np.int64(-3),
        np.bool_(True),
        np.str_("ab"),
        np.datetime64("2024"),
    ],
    ids=repr,
)
def test_numpy_scalars_round_trip_as_scalars_of_the_same_type(scalar: Any) -> None:
    assert identical(state_of(stream_of([scalar])), [scalar])


def test_an_array_that_is_referenced_several_times_is_sent_once_and_decoded_as_one_object() -> None:
    """With separate copies, in-place updates would give different results on the sender and the receiver."""
    large = np.arange(10_000.0)
    state = [large, {"again": large, "a view": large[:]}, large[1:], large.reshape(100, 100), large * 1]
    arrived = state_of(stream := stream_of(state))
    assert identical(arrived, state)
    assert arrived[0] is arrived[1]["again"] is arrived[1]["a view"]
    assert not any(np.shares_memory(arrived[0], other) for other in arrived[2:]), (
        "other shapes are separate arrays"
    )
    assert len(stream) < 4.1 * large.nbytes


def test_tied_weights_are_sent_once_and_stay_tied() -> None:
    torch = pytest.importorskip("torch")
    model = torch.nn.ModuleDict(
        {"in": torch.nn.Embedding(100, 8), "out": torch.nn.Linear(8, 100, bias=False)}
    )
    model["out"].weight = model["in"].weight
    arrived = state_of(stream := stream_of(model.state_dict()))
    assert arrived["in.weight"] is arrived["out.weight"]
    assert torch.equal(arrived["in.weight"], model["in"].weight)
    assert len(stream) < 1.1 * model["in"].weight.nbytes
    complex_value = torch.tensor([1 + 2j])
    assert [state_of(stream_of([complex_value, complex_value.conj()]))[at].item() for at in (0, 1)] == [
        1 + 2j,
        1 - 2j,
    ]


def test_torch_tensors_round_trip_exactly() -> None:
    torch = pytest.importorskip("torch")
    base = torch.arange(24, dtype=torch.float32).reshape(2, 3, 4)
    floats = [torch.bfloat16, torch.float16, torch.float64, torch.float8_e4m3fn, torch.complex64]
    state = {
        "by type": [base.to(dtype) for dtype in (*floats, torch.int8, torch.uint16, torch.int64, torch.bool)],
        "strided": base[:, ::2, 1:],
        "transposed": base.permute(2, 0, 1),
        "conjugate": torch.tensor([1 + 2j]).conj(),
        "no dimension": torch.tensor(3.5, dtype=torch.bfloat16),
        "empty": torch.zeros(0, 4),
        "expanded": torch.ones(1).expand(5),
        "special": torch.tensor([math.nan, math.inf, -0.0], dtype=torch.bfloat16),
        "parameter": torch.nn.Parameter(torch.ones(2)),
        "has a grad_fn": torch.full((3,), 2.0, requires_grad=True) * 2,
    }
    arrived = state_of(stream_of(state))
    for sent, received in zip(flat(state), flat(arrived), strict=True):
        assert type(received) is torch.Tensor
        assert (received.dtype, received.shape, received.requires_grad) == (sent.dtype, sent.shape, False)
        bits = [
            bytes(t.detach().resolve_conj().contiguous().flatten().view(torch.uint8).tolist())
            for t in (sent, received)
        ]
        assert bits[0] == bits[1]


def test_a_torch_module_and_its_optimizer_round_trip() -> None:
    torch = pytest.importorskip("torch")
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(4, 3)).sum().backward()
    optimizer.step()
    arrived = state_of(stream_of({"model": model.state_dict(), "optimizer": optimizer.state_dict()}))
    other = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    adam = torch.optim.Adam(other.parameters())
    other.load_state_dict(arrived["model"])
    adam.load_state_dict(arrived["optimizer"])
    torch.testing.assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(adam.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)


def flat(state: Any) -> list[Any]:
    parts = state.values() if isinstance(state, dict) else state
    return [leaf for part in parts for leaf in (flat(part) if isinstance(part, (dict, list)) else [part])]


# --- copies, chunks and imports ---


def test_encode_references_array_memory_instead_of_copying_it() -> None:
    array = np.zeros(1000)
    encoded = encode({"w": array})
    assert any(np.shares_memory(np.frombuffer(part, np.uint8), array) for part in encoded.parts())
    array[:] = 7  # a write after encode() must show up in the stream
    assert identical(state_of(b"".join(encoded.parts())), {"w": array})


def test_an_encoded_state_yields_the_same_bytes_each_time_it_is_sent() -> None:
    encoded = encode({"w": NUMBERS, "step": 3})
    assert b"".join(encoded.parts()) == b"".join(encoded.parts())


def test_large_buffers_are_sent_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_stream, "SEND_CHUNK_BYTES", 100)
    monkeypatch.setattr(state_stream, "READ_BYTES", 70)
    state = {"w": np.arange(64), "raw": bytes(range(201))}
    assert max(map(len, list(encode(state).parts())[1:])) == 100
    assert identical(state_of(stream_of(state)), state)


@pytest.mark.parametrize("state", [np.ones(1 << 20), bytes(8 << 20)], ids=["ndarray", "bytes"])
def test_neither_the_sender_nor_the_receiver_holds_a_second_copy_of_the_state(state: Any) -> None:
    encoded = encode(state)
    stream = b"".join(encoded.parts())
    source = memoryview(stream)
    position = 0

    def read_into(view: memoryview) -> None:
        nonlocal position
        view[:] = source[position : position + len(view)]
        position += len(view)

    def peak_bytes(work: Any) -> int:
        tracemalloc.start()
        try:
            work()
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(lambda: [None for _ in encoded.parts()]) < 100_000
    assert peak_bytes(lambda: decode(read_into, len(stream), LIMIT_BYTES)) < (8 << 20) + 100_000


def test_numpy_and_torch_are_not_imported_for_a_state_without_them() -> None:
    program = """
import io, sys
from procguard.client.healing.stream import decode, encode
stream = io.BytesIO(b"".join(encode({"step": (1, [2.0], b"x")}).parts()))
assert decode(stream.readinto, len(stream.getvalue()), 1000) == {"step": (1, [2.0], b"x")}
assert not {"numpy", "torch", "pickle"} & set(sys.modules), sys.modules.keys()
"""
    answer = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert answer.returncode == 0, answer.stderr


def test_decoding_an_array_without_numpy_installed_raises_an_error_with_an_install_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stream = stream_of(NUMBERS)
    monkeypatch.setitem(sys.modules, "numpy", None)
    with pytest.raises(CheckpointError, match="install numpy"):
        state_of(stream)


# --- unsupported states ---


class Pair(NamedTuple):
    left: int
    right: int


class OwnInt(int): ...


class OwnDict(dict[str, int]): ...


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (object(), "state: object of type builtins.object; allowed are None, bool, int"),
        ({"optim": [0, 1, 2, {"lr": {1, 2}}]}, "state['optim'][3]['lr']: object of type builtins.set"),
        ({"a": {7: (1, lambda: 0)}}, "state['a'][7][1]: object of type builtins.function"),
        ([bytearray(b"x")], "state[0]: object of type builtins.bytearray"),
        ([Pair(1, 2)], "state[0]: object of type Pair"),
        ([OwnInt(1)], "state[0]: object of type OwnInt"),
        ({"a": OwnDict()}, "state['a']: object of type OwnDict"),
        ({"a": {True: 1}}, "state['a']: key True of type bool"),
        ({"a": {(1, 2): 1}}, "state['a']: key (1, 2) of type tuple"),
        ({None: 1}, "state: key None of type NoneType"),
        ({"w": np.array([object()])}, "state['w']: numpy array of dtype object"),
        ({"w": np.zeros(2, "i4,f4")}, "state['w']: numpy array of dtype [('f0'"),
        ({"w": np.zeros(2, "V3")}, "state['w']: numpy array of dtype |V3"),
        ({"w": np.zeros(2, "i4,f4")[0]}, "state['w']: numpy array of dtype [('f0'"),
        ({"w": np.ma.masked_array([1], [True])}, "state['w']: object of type numpy.ma"),
        ({"w": 1j}, "state['w']: object of type builtins.complex"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_error_for_an_unsupported_value_names_its_type_and_its_path_in_the_state(
    state: Any, message: str
) -> None:
    with pytest.raises(UnsupportedState) as caught:
        encode(state)
    assert message in str(caught.value).replace(f"{__name__}.", "")


def test_encode_rejects_sparse_tensors_meta_tensors_and_torch_size_objects() -> None:
    torch = pytest.importorskip("torch")
    with pytest.raises(UnsupportedState, match=r"state\['w'\]: torch tensor that is not dense"):
        encode({"w": torch.eye(2).to_sparse()})
    with pytest.raises(UnsupportedState, match=r"state\['w'\]: torch tensor that is not dense"):
        encode({"w": torch.ones(2, device="meta")})
    with pytest.raises(UnsupportedState, match=r"state\[0\]: object of type torch.Size"):
        encode([torch.Size([1])])


def test_encode_rejects_a_reference_cycle_and_names_its_path_in_the_state() -> None:
    state: dict[str, Any] = {"inner": {}}
    state["inner"]["outer"] = state
    with pytest.raises(UnsupportedState, match=r"state\['inner'\]\['outer'\].*\.\.\..*contains itself"):
        encode(state)


def test_encode_rejects_a_state_whose_header_would_exceed_the_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_stream, "HEADER_BYTES_MAX", 1000)
    encode({"w": np.zeros(10_000)})
    with pytest.raises(CheckpointError, match="hold long lists of numbers in a numpy array"):
        encode(list(range(10_000)))


# --- corrupt streams ---

STATE = {"step": 3, "w": np.arange(6, dtype=np.int16), "raw": b"abc", "empty": np.zeros(0), "at": (1.5, None)}


def test_decode_detects_a_corrupted_byte_at_any_position_in_the_stream() -> None:
    stream = stream_of(STATE)
    for position in range(len(stream)):
        for flip in (0x01, 0x80, 0xFF):
            broken = bytearray(stream)
            broken[position] ^= flip
            with pytest.raises(CheckpointError):
                state_of(bytes(broken))


def test_a_truncated_or_overlong_stream_is_rejected() -> None:
    stream = stream_of(STATE)
    for length in range(len(stream)):
        with pytest.raises(CheckpointError, match="ended early"):
            state_of(stream[:length], len(stream))
        with pytest.raises(CheckpointError):
            state_of(stream[:length])
    with pytest.raises(CheckpointError, match="do not add up"):
        state_of(stream + b"x")


def test_decode_rejects_a_stream_in_which_the_checksums_of_two_buffers_are_swapped() -> None:
    first, second = buffer(b"aaaa"), buffer(b"bbbb")
    head = forged(["list", ["bytes"], ["bytes"]], [4, 4])
    assert state_of(head + first + second) == [b"aaaa", b"bbbb"]
    with pytest.raises(CheckpointError, match="checksum of buffer 0"):
        state_of(head + first[:4] + second[4:] + second[:4] + first[4:])


def test_an_arrays_checksum_is_the_crc32_of_the_sums_of_its_4_kib_pages() -> None:
    """Each page is summed as 64-bit words. Bytes after the last full page are added to the CRC directly."""
    contents = random.Random(7).randbytes(2 * PAGE_BYTES + 1001)
    words = [struct.unpack("<512Q", contents[at : at + PAGE_BYTES]) for at in (0, PAGE_BYTES)]
    sums = b"".join(struct.pack("<Q", sum(page) % 2**64) for page in words)
    expected = zlib.crc32(sums + contents[2 * PAGE_BYTES :])
    assert stream_of(np.frombuffer(contents, "u1"))[-4:] == struct.pack(">I", expected)


def changed_byte(contents: bytearray, at: int) -> None:
    contents[at] ^= 1 << at % 8


def page_swapped_with_the_first(contents: bytearray, at: int) -> None:
    page = slice(at // PAGE_BYTES * PAGE_BYTES, (at // PAGE_BYTES + 1) * PAGE_BYTES)
    contents[page], contents[:PAGE_BYTES] = contents[:PAGE_BYTES], contents[page]


def page_twice(contents: bytearray, at: int) -> None:
    page = at // PAGE_BYTES * PAGE_BYTES
    contents[page : page + PAGE_BYTES] = contents[page - PAGE_BYTES : page]


@pytest.mark.parametrize("damage", [changed_byte, page_swapped_with_the_first, page_twice])
def test_corruption_is_detected_in_an_array_that_is_read_in_several_chunks(
    damage: Callable[[bytearray, int], None],
) -> None:
    rng = random.Random(7)
    array = np.frombuffer(rng.randbytes(2 * READ_BYTES + PAGE_BYTES + 5), "u1")
    stream = stream_of(array)
    assert identical(state_of(stream), array)
    head = len(stream) - len(array) - 4
    last_page = 2 * READ_BYTES + PAGE_BYTES - 1
    for at in (
        PAGE_BYTES,
        READ_BYTES,
        last_page,
        *(rng.randrange(PAGE_BYTES, last_page) for _ in range(9)),
    ):
        contents = bytearray(array)
        damage(contents, at)
        with pytest.raises(CheckpointError, match="checksum of buffer 0"):
            state_of(stream[:head] + contents + stream[-4:])


def test_decode_prefaults_each_part_of_a_large_array_before_it_reads_data_into_it() -> None:
    """Prefaulting maps memory pages into RAM ahead of use. Small arrays are not prefaulted."""
    array = np.ones(PREPARE_AHEAD_BYTES + 3 * READ_BYTES + 1, "u1")
    stream = io.BytesIO(stream_of([array, b"x" * (2 * READ_BYTES), array[:READ_BYTES]]))
    prepared: list[tuple[int, int]] = []
    filled: list[tuple[tuple[int, int], list[tuple[int, int]]]] = []

    def address_range(view: memoryview) -> tuple[int, int]:
        address = np.frombuffer(view, "u1").ctypes.data
        return address, address + len(view)

    def read_into(view: memoryview) -> None:
        filled.append((address_range(view), merged(prepared)))
        stream.readinto(view)

    length = len(stream.getvalue())
    state = decode(read_into, length, length, lambda view: prepared.append(address_range(view)))
    assert identical(state[0], array)
    whole = address_range(memoryview(state[0]))
    assert merged(prepared) == [whole], "only large arrays are prefaulted"
    pieces = [(end, so_far) for (start, end), so_far in filled if whole[0] <= start < whole[1]]
    assert len(pieces) == PREPARE_AHEAD_BYTES // READ_BYTES + 4
    assert all(so_far[0][0] == whole[0] and so_far[0][1] >= end for end, so_far in pieces)


def merged(places: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge adjacent address ranges."""
    whole: list[tuple[int, int]] = []
    for start, end in places:
        follows = whole and whole[-1][1] == start
        whole.append((whole.pop()[0] if follows else start, end))
    return whole


def test_a_state_over_the_size_limit_is_rejected_before_it_is_read() -> None:
    stream = stream_of(STATE)
    assert identical(state_of(stream, limit_bytes=len(stream)), STATE)
    with pytest.raises(CheckpointError, match="more than the"):
        decode(lambda view: pytest.fail("read"), len(stream), len(stream) - 1)


MALFORMED = {
    "a map": {"a": 1},
    "bytes in the structure": b"x",
    "an extension": msgpack.ExtType(5, b"x"),
    "a time": msgpack.Timestamp(1, 2),
    "no tag": [],
    "an unknown tag": ["set", 1],
    "a tag that is not a str": [["list"]],
    "a key without a value": ["dict", "a"],
    "a key twice": ["dict", "a", 1, "a", 2],
    "a key twice in two spellings": ["dict", 1, 1, ["int", b"\1"], 2],
    "a list as key": ["dict", ["list"], 1],
    "a tuple as key": ["dict", ["tuple"], 1],
    "a bool as key": ["dict", True, 1],
    "an int that is not bytes": ["int", 5],
    "a buffer that is not there": ["bytes"],
    "an array without its buffer": ["ndarray", "<f4", [0], False],
    "a reference to a missing buffer": ["same", 0],
    "a reference to a later buffer": ["list", ["same", 0], ["ndarray", "<f4", [0], False]],
}


@pytest.mark.parametrize("structure", MALFORMED.values(), ids=MALFORMED)
def test_decode_rejects_a_header_that_describes_a_malformed_structure(structure: Any) -> None:
    with pytest.raises(CheckpointError):
        state_of(forged(structure))


@pytest.mark.parametrize(
    "array_description",
    [
        ["ndarray", "<f4", [3], False],
        ["ndarray", "<f4", [-1, -2], False],
        ["ndarray", "<f4", [2.0], False],
        ["ndarray", "<f4", [True, 2], False],
        ["ndarray", "<f4", [2], 0],
        ["ndarray", "<f4", 2, False],
        ["ndarray", "|O8", [1], False],
        ["ndarray", "|V8", [1], False],
        ["ndarray", "<f3", [1], False],
        ["ndarray", "<f4,<f4", [1], False],
        ["ndarray", "<M8[nonsense]", [1], False],
        ["ndarray", "<i4", [1] * 70 + [2], False],
        ["ndarray", "<i4", [0, 1 << 62, 1 << 62], False],
        ["ndarray", "<U999999999", [1], False],
        ["numpy_scalar", ["ndarray", "<f4", [2], False]],
        ["numpy_scalar", 5],
        ["tensor", "os", [1]],
        ["tensor", "float32", [3]],
        ["tensor", "float32", [-1]],
        ["tensor", "quint4x2", [8]],
    ],
    ids=repr,
)
def test_arrays_with_an_invalid_dtype_or_shape_are_rejected(array_description: Any) -> None:
    for length in (8, 0):
        with pytest.raises(CheckpointError):
            state_of(forged(array_description, [length], buffer(bytes(length))))


def test_a_shape_with_too_many_dimensions_is_rejected_quickly() -> None:
    """Computing the element count of this 300,000-dimensional shape would take minutes."""
    shape = [1 << 62] * 300_000
    with pytest.raises(CheckpointError, match="numpy array of dtype"):
        state_of(forged(["ndarray", "<f4", shape, False], [0], buffer(b"")))


def test_decode_rejects_a_buffer_that_the_header_structure_does_not_refer_to() -> None:
    with pytest.raises(CheckpointError, match="1 buffers that the structure does not name"):
        state_of(forged(["list"], [4], buffer(b"abcd")))


@pytest.mark.parametrize(
    "header", [b"", b"\xc1", b"\x91", msgpack.packb([1]), msgpack.packb([1, 2]), b"\x91" * 5000]
)
def test_decode_rejects_a_header_that_is_not_msgpack_of_the_expected_form(header: bytes) -> None:
    with pytest.raises(CheckpointError, match="malformed"):
        state_of(with_preamble(header))


@pytest.mark.parametrize("lengths", [[-1], [1.0], [True], ["1"], [None]], ids=repr)
def test_invalid_buffer_lengths_are_rejected(lengths: Any) -> None:
    with pytest.raises(CheckpointError, match="malformed"):
        state_of(forged(["bytes"], lengths, buffer(b"x")))


def test_a_structure_nested_too_deeply_is_rejected() -> None:
    structure: list[Any] = ["list"]
    for _ in range(DEPTH_MAX + 1):
        structure = ["list", structure]
    with pytest.raises(CheckpointError, match="nested deeper"):
        state_of(forged(structure))


def test_huge_sizes_declared_in_a_truncated_stream_are_not_allocated() -> None:
    huge = 1 << 50
    declared_header = struct.pack(">8sQ", b"PGSTATE2", huge)
    declared_buffer = forged(["bytes"], [huge])
    declared_array = forged(["ndarray", "<f8", [huge // 8], False], [huge])
    tracemalloc.start()
    try:
        for stream in (declared_header, declared_buffer, declared_array):
            with pytest.raises(CheckpointError):
                state_of(stream + bytes(64), limit_bytes=huge * 2)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


NODES = st.recursive(
    LEAVES
    | st.sampled_from(["list", "tuple", "dict", "int", "bytes", "ndarray", "<f4", "numpy_scalar", "tensor"]),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=15,
)


@given(NODES, st.lists(st.integers(0, 16), max_size=3))
def test_decoding_a_random_structure_either_succeeds_or_raises_checkpoint_error(
    structure: Any, lengths: list[int]
) -> None:
    buffers = b"".join(buffer(bytes(length)) for length in lengths)
    try:
        header = msgpack.packb([structure, lengths], unicode_errors="surrogatepass")
    except OverflowError:
        return  # skip generated integers that are too large for msgpack
    with contextlib.suppress(CheckpointError):
        state_of(with_preamble(header) + buffers)


@given(st.binary(max_size=100))
def test_decoding_a_header_of_random_bytes_raises_checkpoint_error(header: bytes) -> None:
    with pytest.raises(CheckpointError):
        state_of(with_preamble(header))
