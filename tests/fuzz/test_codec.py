"""A fixed sample of codec fuzzing, and checks that the fuzzer detects bugs."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgpack
import pytest

from fuzz.codec import (
    ROTATION,
    Decoder,
    Total,
    decoders,
    judge_message,
    payload_of,
    run_chunk,
    same,
)
from fuzz.mutation import EDGE_VALUES, HEAVY, Mutator, frame_of, frames_of
from procguard.errors import ProtocolError
from procguard.wire.codec import WIRE, Codec
from procguard.wire.messages import Beacon, HelloWanted, Incarnation, Participant, Token

REPOSITORY = Path(__file__).parent.parent.parent
SEED = 1
INPUTS = 24_000


def test_a_fixed_sample_of_inputs_finds_no_failure() -> None:
    chunk = run_chunk(SEED, 0, INPUTS)
    replays = [
        f"python -m fuzz.codec --seed {SEED} --only {f.number} ({f.decoder}: {f.text})"
        for f in chunk.failures
    ]
    assert not replays
    for name in set(ROTATION):
        share = INPUTS * ROTATION.count(name) // len(ROTATION)
        assert chunk.accepted[name] + chunk.rejected[name] == share
        assert share // 50 < chunk.accepted[name] < share // 4, "most inputs must be invalid, and some valid"


def test_inputs_are_deterministic_in_any_order() -> None:
    by_name, rng = decoders(), Random()
    made = [payload_of(by_name, SEED, number, rng) for number in range(500)]
    others = decoders()
    assert [payload_of(others, SEED, number, Random()) for number in reversed(range(500))] == made[::-1]
    assert len({payload for _, payload in made}) > 450


def test_the_command_line_replays_one_input() -> None:
    command = [sys.executable, "-m", "fuzz.codec", "--seed", "1", "--only", "2"]
    ran = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=True)
    assert ran.stdout.startswith("input 2 of seed 1, for wire, ")


# --- The fuzzer detects bugs ---


def caught(
    judge: Callable[[bytes], bool],
    inputs: int = 8_000,
    hostile: Callable[[Random], bytes] | None = None,
) -> str:
    """Fuzz a wire decoder, and return the first error or an empty string."""
    only = dict.fromkeys(ROTATION, Decoder(hostile or decoders()["wire"].hostile, judge))
    rng = Random()
    for number in range(inputs):
        _, payload = payload_of(only, SEED, number, rng)
        try:
            judge(payload)
        except Exception as error:  # noqa: BLE001  any exception is a finding
            return f"{type(error).__name__}: {error}"
    return ""


def test_the_fuzzer_finds_no_bug_in_the_unmodified_decoder() -> None:
    assert not caught(lambda payload: judge_message(WIRE, payload), inputs=1_000)


class AnyInt(NamedTuple):
    """A ``Leave`` whose step may be negative."""

    token: Token
    incarnation: Incarnation
    step: int


class AnyFloat(NamedTuple):
    """A ``QuorumRequest`` that accepts invalid durations."""

    token: Token
    ttl_s: float
    participant: Participant


@pytest.mark.parametrize(("number", "unbounded"), [(4, AnyInt), (3, AnyFloat)])
def test_a_field_without_constraints_is_caught(number: int, unbounded: Any) -> None:
    codec: Codec[Any] = Codec(WIRE.version, {number: unbounded})
    frames = frames_of(WIRE, [WIRE.kinds[number]], Random(SEED), 12)
    error = caught(lambda payload: judge_message(codec, payload), hostile=Mutator(frames).hostile)
    assert "should have been rejected" in error


def test_an_unexpected_exception_type_is_caught() -> None:
    def unguarded(payload: bytes) -> bool:
        with suppress(ProtocolError):
            return bool(WIRE.decode(msgpack.packb(msgpack.unpackb(payload))))
        return False

    assert caught(unguarded)


def test_a_slow_input_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fuzz.codec.SLOW_S", 0.0)
    (failure,) = run_chunk(SEED, 0, 10).failures
    assert failure.text.endswith("s of CPU")


def test_the_fuzzers_equality_check_compares_types_as_well_as_values() -> None:
    assert same(HelloWanted(1), HelloWanted(1))
    assert not same(HelloWanted(1), HelloWanted(True))
    assert not same(Beacon(1, 2), (1, 2))
    assert not same((1, 2), (1, 2, 3))


# --- Frames ---


def test_frame_of_finds_the_byte_range_of_each_encoded_value() -> None:
    payload = msgpack.packb([1, ["a", [b"bc", None]], 300])
    values = [msgpack.unpackb(payload[start:end]) for start, end in frame_of(payload).places]
    assert values == [
        1,
        "a",
        b"bc",
        None,
        [b"bc", None],
        ["a", [b"bc", None]],
        300,
        [1, ["a", [b"bc", None]], 300],
    ]


def test_mutations_produce_varied_frames_with_every_special_value() -> None:
    frames = [frame_of(WIRE.encode(Beacon(1, 2))), frame_of(WIRE.encode(HelloWanted(3)))]
    mutator, rng = Mutator(frames), Random(SEED)
    made = {mutator.hostile(rng) for _ in range(20_000)}
    assert len(made) > 5_000
    assert any(odd in frame for odd in HEAVY for frame in made)
    assert all(any(odd in frame for frame in made) for odd in EDGE_VALUES)


def test_memory_growth_is_measured_from_the_end_of_each_workers_first_chunk() -> None:
    """Each fuzzing process runs its inputs in chunks.

    Its memory use after the first chunk is the baseline.
    """
    total = Total()
    chunk = run_chunk(SEED, 0, 10)
    for pid, rss_mib in ((1, 50.0), (2, 60.0), (1, 53.0), (2, 61.0)):
        total.add(chunk._replace(pid=pid, rss_mib=rss_mib))
    assert total.rss_growth_mib == 4
    report = total.report(1.0)
    assert [target.met for target in report.targets] == [True, True]
