"""Runs the fuzzer for ProcGuard's message decoders with a fixed seed, and tests the fuzzer itself.

The fuzzer creates its inputs by mutating valid msgpack-encoded messages, called frames.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

import msgpack
import pytest

from procguard.errors import ProtocolError
from procguard.wire.codec import WIRE, Codec
from procguard.wire.messages import Beacon, HelloWanted, Incarnation, Participant, Token
from stress.fuzz.codec import (
    ROTATION,
    Decoder,
    Total,
    decoders,
    judge_message,
    payload_of,
    run_chunk,
    same,
)
from stress.fuzz.mutation import EDGE_VALUES, HEAVY, Mutator, frame_of, frames_of
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

SEED = 1
INPUTS = 24_000


def test_fuzzing_the_decoders_with_a_fixed_seed_finds_no_bug() -> None:
    """Each decoder must get its share of the inputs, and must reject most of them but accept some."""
    chunk = run_chunk(SEED, 0, INPUTS)
    replays = [
        f"python -m stress.fuzz.codec --seed {SEED} --only {f.number} ({f.decoder}: {f.text})"
        for f in chunk.failures
    ]
    assert not replays
    for name in set(ROTATION):
        share = INPUTS * ROTATION.count(name) // len(ROTATION)
        assert chunk.accepted[name] + chunk.rejected[name] == share
        assert share // 50 < chunk.accepted[name] < share // 4, "most inputs must be invalid, and some valid"


def test_each_input_depends_only_on_the_seed_and_its_index_not_on_the_generation_order() -> None:
    by_name, rng = decoders(), Random()
    made = [payload_of(by_name, SEED, number, rng) for number in range(500)]
    others = decoders()
    assert [payload_of(others, SEED, number, Random()) for number in reversed(range(500))] == made[::-1]
    assert len({payload for _, payload in made}) > 450


def test_the_fuzzer_cli_replays_a_single_input_given_its_seed_and_index() -> None:
    command = [sys.executable, "-m", "stress.fuzz.codec", "--seed", "1", "--only", "2"]
    ran = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60, check=True)
    assert ran.stdout.startswith("input 2 of seed 1, for wire, ")


# --- The fuzzer detects bugs ---


def first_fuzzing_error(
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
    assert not first_fuzzing_error(lambda payload: judge_message(WIRE, payload), inputs=1_000)


class AnyInt(NamedTuple):
    """A variant of the ``Leave`` message that wrongly accepts a negative step."""

    token: Token
    incarnation: Incarnation
    step: int


class AnyFloat(NamedTuple):
    """A variant of the ``QuorumRequest`` message that wrongly accepts invalid durations."""

    token: Token
    ttl_s: float
    participant: Participant


@pytest.mark.parametrize(("message_type_id", "unchecked_class"), [(4, AnyInt), (3, AnyFloat)])
def test_the_fuzzer_detects_a_decoder_that_lacks_a_range_check_on_a_numeric_field(
    message_type_id: int, unchecked_class: Any
) -> None:
    codec: Codec[Any] = Codec(WIRE.version, {message_type_id: unchecked_class})
    frames = frames_of(WIRE, [WIRE.kinds[message_type_id]], Random(SEED), 12)
    error = first_fuzzing_error(
        lambda payload: judge_message(codec, payload), hostile=Mutator(frames).hostile
    )
    assert "should have been rejected" in error


def test_the_fuzzer_detects_a_decoder_that_raises_an_exception_other_than_protocol_error() -> None:
    def decode_leaking_msgpack_errors(payload: bytes) -> bool:
        with suppress(ProtocolError):
            return bool(WIRE.decode(msgpack.packb(msgpack.unpackb(payload))))
        return False

    assert first_fuzzing_error(decode_leaking_msgpack_errors)


def test_the_fuzzer_reports_an_input_that_exceeds_the_cpu_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stress.fuzz.codec.SLOW_S", 0.0)
    (failure,) = run_chunk(SEED, 0, 10).failures
    assert failure.text.endswith("s of CPU")


def test_the_fuzzers_equality_check_compares_types_as_well_as_values() -> None:
    assert same(HelloWanted(1), HelloWanted(1))
    assert not same(HelloWanted(1), HelloWanted(True))
    assert not same(Beacon(1, 2), (1, 2))
    assert not same((1, 2), (1, 2, 3))


# --- Frames ---


def test_the_fuzzer_finds_the_byte_range_of_every_nested_value_in_a_msgpack_payload() -> None:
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


def test_the_mutator_produces_varied_frames_that_cover_every_predefined_edge_case_value() -> None:
    frames = [frame_of(WIRE.encode(Beacon(1, 2))), frame_of(WIRE.encode(HelloWanted(3)))]
    mutator, rng = Mutator(frames), Random(SEED)
    made = {mutator.hostile(rng) for _ in range(20_000)}
    assert len(made) > 5_000
    assert any(odd in frame for odd in HEAVY for frame in made)
    assert all(any(odd in frame for frame in made) for odd in EDGE_VALUES)


def test_reported_memory_growth_is_the_total_rss_increase_of_all_fuzzer_processes() -> None:
    """Each process runs its inputs in batches. Its RSS after the first batch is the baseline."""
    total = Total()
    chunk = run_chunk(SEED, 0, 10)
    for pid, rss_mib in ((1, 50.0), (2, 60.0), (1, 53.0), (2, 61.0)):
        total.add(chunk._replace(pid=pid, rss_mib=rss_mib))
    assert total.rss_growth_mib == 4
    report = total.report(1.0)
    assert [target.met for target in report.targets] == [True, True]
