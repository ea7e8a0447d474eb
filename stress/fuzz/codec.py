"""Fuzz every decoder of untrusted input with nearly valid frames.

A decoder must either return a value that survives an encode and decode round trip, or raise its documented
error. A hang, a crash, any other exception, or a disagreement with ``stress.fuzz.schema`` is a failure, which
is printed with the command that replays it.

Input ``n`` of a seed is deterministic, so each input can be replayed alone.
"""

from __future__ import annotations

import os
import socket
import struct
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import islice
from multiprocessing import get_context
from random import Random
from typing import Any, NamedTuple

import click
import numpy as np
import psutil

from benchmarks.report import Case, Report, Target, new_report
from procguard.adapters.torchft.messages import (
    MANAGER,
    CheckpointAddress,
    GetCheckpoint,
    GetGroup,
    GroupDescription,
)
from procguard.client.healing import stream as state_stream
from procguard.client.membership.link import LENGTH, Link, link_pair
from procguard.errors import CheckpointError, ProtocolError
from procguard.wire.codec import WIRE, Codec
from procguard.wire.divergence import CHECKSUM_MARKER, StateChecksum, append_checksum, split_checksum
from procguard.wire.group_messages import GROUP, FromRank, FromServer
from procguard.wire.guard_messages import GUARD, FromGuard, FromWorker
from procguard.wire.listener_messages import LINK, FromListener, FromTrainer
from procguard.wire.protocol import KINDS
from stress.fuzz import control_lines
from stress.fuzz.mutation import Frame, Mutator, frame_of, frames_of
from stress.fuzz.schema import is_message

MEBIBYTE = 1 << 20
CHUNK_COUNT = 20_000
CHUNKS_AHEAD_PER_WORKER = 2
FRAMES_EACH = 12
"""The number of valid frames per message kind in the corpus."""
CORPUS_SEED = 7
SEED_BITS = 64
ERROR_CHARACTERS_MAX = 300
STATE_BYTES_MAX = MEBIBYTE
SLOW_S = 1.0
"""An input that takes this much CPU time counts as a denial of service."""
RSS_GROWTH_MIB_MAX = 64
FAILURES_SHOWN_MAX = 10


class ContractViolation(Exception):
    """A decoder violated its contract."""


class Decoder(NamedTuple):
    """A decoder under test."""

    hostile: Callable[[Random], bytes]
    """Makes an input."""
    judge: Callable[[bytes], bool]
    """Returns whether the input was accepted. Raises ``ContractViolation`` or the decoder's own exception."""


def same(one: Any, other: Any) -> bool:
    """Compare values and types. ``==`` ignores tuple classes and treats True as 1."""
    if type(one) is not type(other):
        return False
    if not isinstance(one, tuple):
        return bool(one == other)
    return len(one) == len(other) and all(map(same, one, other))


# --- messages -----------------------------------------------------------------------------------------


def judge_message(codec: Codec[Any], payload: bytes) -> bool:
    right = is_message(codec, payload)
    try:
        found = codec.decode(payload)
    except ProtocolError as error:
        if right:
            raise ContractViolation(f"a valid message was rejected: {error}") from None
        if len(str(error)) > ERROR_CHARACTERS_MAX:
            raise ContractViolation(f"an error text of {len(str(error))} characters") from None
        if codec.try_decode(payload) is not None:
            raise ContractViolation("try_decode accepts a frame that decode rejects") from None
        return False
    if not right:
        raise ContractViolation(f"{found!r} should have been rejected")
    if not same(codec.try_decode(payload), found):
        raise ContractViolation(f"try_decode does not return {found!r}")
    again = codec.decode(codec.encode(found))
    if not same(again, found):
        raise ContractViolation(f"{found!r} became {again!r} in a round trip")
    return True


def judge_link(payload: bytes) -> bool:
    """Read the payload from a listener link as a trainer does, until the link closes."""
    ours, theirs = link_pair()
    with ours, theirs:
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MEBIBYTE)
        theirs.sendall(LENGTH.pack(len(payload)) + payload)
        theirs.shutdown(socket.SHUT_WR)
        link = Link(ours)
        accepted = False
        while (messages := link.receive()) is not None:
            for message in messages:
                accepted = True
                if not same(LINK.decode(LINK.encode(message)), message):
                    raise ContractViolation(f"{message!r} changed in a round trip")
    return accepted


# --- states -------------------------------------------------------------------------------------------


class Truncated(Exception):
    """The stream ended early. This stands in for a connection error."""


class State(NamedTuple):
    """A valid state stream, split into its header and body."""

    head: Frame
    body: bytes
    """The bytes after the header and its checksum."""


def states() -> Iterator[Any]:
    yield {"step": 7, "lr": 0.1, "name": "r0", "flags": [True, None], "big": 1 << 200, "raw": b"abc"}
    yield {"w": np.arange(6, dtype="<f4").reshape(2, 3), "t": np.asfortranarray(np.ones((2, 2))), 3: (1, 2)}
    yield [np.float64(0.5), np.array([], dtype="<i8"), np.array(["ab", "c"]), b"", "half \ud800"]
    yield (np.arange(3).astype("M8[s]"), np.array([True, False]), {"deep": [[[[[1]]]]]})


class StateStreams:
    """Generates invalid state streams with valid checksums, as a malicious source would send."""

    def __init__(self) -> None:
        self._states = [self._state(state) for state in states()]
        self._mutator = Mutator([state.head for state in self._states])

    def _state(self, state: Any) -> State:
        stream = b"".join(state_stream.encode(state).parts())
        (head_bytes,) = struct.unpack_from(">Q", stream, 8)
        return State(frame_of(stream[16 : 16 + head_bytes]), stream[16 + head_bytes + 4 :])

    def hostile(self, rng: Random) -> bytes:
        state = rng.choice(self._states)
        head = self._mutator.hostile(rng, state.head)
        claimed = len(head) if rng.random() < 0.95 else rng.getrandbits(rng.choice([8, 24, 64]))
        stream = state_stream.MAGIC + struct.pack(">Q", claimed) + head
        stream += struct.pack(">I", zlib.crc32(stream)) + state.body
        return stream if rng.random() < 0.9 else stream[: rng.randint(0, len(stream))]

    def judge(self, payload: bytes) -> bool:
        try:
            state = decoded_state(payload)
        except (CheckpointError, Truncated):
            return False
        first = b"".join(state_stream.encode(state).parts())
        if b"".join(state_stream.encode(decoded_state(first)).parts()) != first:
            raise ContractViolation("an accepted state changed in a round trip")
        return True


def decoded_state(stream: bytes) -> Any:
    read = 0

    def read_into(view: memoryview) -> None:
        nonlocal read
        if read + len(view) > len(stream):
            raise Truncated
        view[:] = stream[read : read + len(view)]
        read += len(view)

    return state_stream.decode(read_into, len(stream), STATE_BYTES_MAX)


# --- State checksums ---


def hostile_sum(rng: Random) -> bytes:
    """Return a participant's ``data`` with a state checksum in which some bytes are changed or missing."""
    reported = StateChecksum(
        rng.random() < 0.5, tuple([rng.getrandbits(64) for _ in range(rng.randint(1, 3))])
    )
    text = rng.randbytes(rng.randint(0, 20))
    payload = bytearray(append_checksum(text, reported))
    for _ in range(rng.randint(0, 5)):
        at = rng.randrange(len(text), len(payload))
        payload[at : at + 1] = rng.choice([b"", b" ", b"\n", b"G", b"0", CHECKSUM_MARKER])
    return bytes(payload)


def judge_sum(payload: bytes) -> bool:
    text, reported = split_checksum(payload)
    if append_checksum(text, reported) != payload:
        raise ContractViolation(f"{text!r} and {reported} do not reproduce the input")
    return reported is not None


# --- All decoders ---


def decoders() -> dict[str, Decoder]:
    """Return the decoders by name. Their inputs depend only on the ``Random`` passed to ``hostile``."""
    rng = Random(CORPUS_SEED)
    wire = Mutator(frames_of(WIRE, KINDS.values(), rng, FRAMES_EACH))
    link_kinds = (FromTrainer | FromListener).__args__
    link = Mutator(frames_of(LINK, link_kinds, rng, FRAMES_EACH))
    group = Mutator(frames_of(GROUP, (FromRank | FromServer).__args__, rng, FRAMES_EACH))
    guard = Mutator(frames_of(GUARD, (FromWorker | FromGuard).__args__, rng, FRAMES_EACH))
    manager = Mutator(
        frames_of(MANAGER, (GetGroup, GetCheckpoint, GroupDescription, CheckpointAddress), rng, FRAMES_EACH)
    )
    streams = StateStreams()
    return {
        "wire": Decoder(wire.hostile, lambda payload: judge_message(WIRE, payload)),
        "group": Decoder(group.hostile, lambda payload: judge_message(GROUP, payload)),
        "guard": Decoder(guard.hostile, lambda payload: judge_message(GUARD, payload)),
        "manager": Decoder(manager.hostile, lambda payload: judge_message(MANAGER, payload)),
        "link": Decoder(link.hostile, judge_link),
        "state": Decoder(streams.hostile, streams.judge),
        "sum": Decoder(hostile_sum, judge_sum),
        "control": Decoder(control_lines.hostile, control_lines.judge),
    }


ROTATION = ("wire",) * 5 + ("sum", "guard", "group", "link", "state", "control", "manager")
"""Input ``n`` goes to the decoder ``ROTATION[n % len(ROTATION)]``."""


class Failure(NamedTuple):
    number: int
    decoder: str
    text: str


class Chunk(NamedTuple):
    """The results of a range of inputs."""

    pid: int
    inputs: int
    rss_mib: float
    seconds: float
    accepted: Mapping[str, int]
    rejected: Mapping[str, int]
    slowest_s: float
    slowest: int
    failures: Sequence[Failure]


def payload_of(by_name: Mapping[str, Decoder], seed: int, number: int, rng: Random) -> tuple[str, bytes]:
    """Return the decoder name and the payload of input ``number``."""
    rng.seed(number << SEED_BITS | seed)
    name = ROTATION[number % len(ROTATION)]
    return name, by_name[name].hostile(rng)


_DECODERS: dict[str, Decoder] = {}


def run_chunk(seed: int, first: int, count: int) -> Chunk:
    """Run inputs ``first`` to ``first + count - 1`` of a seed."""
    if not _DECODERS:  # once per process
        _DECODERS.update(decoders())
    accepted: Counter[str] = Counter()
    rejected: Counter[str] = Counter()
    failures: list[Failure] = []
    rng = Random()
    started = time.perf_counter()
    slowest_s, slowest = 0.0, first
    for number in range(first, first + count):
        name, payload = payload_of(_DECODERS, seed, number, rng)
        before = time.thread_time()  # wall time would depend on the machine's load
        try:
            (accepted if _DECODERS[name].judge(payload) else rejected)[name] += 1
        except BaseException as error:  # noqa: BLE001  any exception from a decoder is a finding
            failures.append(Failure(number, name, f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS_MAX]))
        took_s = time.thread_time() - before
        if took_s > slowest_s:
            slowest_s, slowest = took_s, number
    if slowest_s > SLOW_S:
        name = ROTATION[slowest % len(ROTATION)]
        failures.append(Failure(slowest, name, f"took {slowest_s:.1f} s of CPU"))
    rss_mib = psutil.Process().memory_info().rss / MEBIBYTE
    seconds = time.perf_counter() - started
    return Chunk(os.getpid(), count, rss_mib, seconds, accepted, rejected, slowest_s, slowest, failures)


def run_chunks(seed: int, first: int, count: int, workers: int) -> Iterator[Chunk]:
    """Run the inputs in ``workers`` processes. Raise ``ContractViolation`` if one of them dies."""
    orders = iter(range(first, first + count, CHUNK_COUNT))
    under_way: deque[tuple[int, Future[Chunk]]] = deque()
    with ProcessPoolExecutor(workers, mp_context=get_context("spawn")) as pool:
        while True:
            for start in islice(orders, workers * CHUNKS_AHEAD_PER_WORKER - len(under_way)):
                some = min(CHUNK_COUNT, first + count - start)
                under_way.append((start, pool.submit(run_chunk, seed, start, some)))
            if not under_way:
                return
            start, future = under_way.popleft()
            try:
                yield future.result()
            except BrokenProcessPool:
                where = f"--seed {seed} --first {start} --inputs {CHUNK_COUNT * (1 + len(under_way))}"
                raise ContractViolation(
                    f"a decoder killed its process: python -m stress.fuzz.codec {where}"
                ) from None


class Total:
    """The accumulated results of all chunks."""

    def __init__(self) -> None:
        self.chunks: list[Chunk] = []
        self._rss_first: dict[int, float] = {}
        self._rss_last: dict[int, float] = {}

    def add(self, chunk: Chunk) -> None:
        self.chunks.append(chunk)
        self._rss_first.setdefault(chunk.pid, chunk.rss_mib)
        self._rss_last[chunk.pid] = chunk.rss_mib

    @property
    def failures(self) -> list[Failure]:
        return [failure for chunk in self.chunks for failure in chunk.failures]

    @property
    def rss_growth_mib(self) -> float:
        """The total RSS growth of all workers, each measured from the end of its first chunk."""
        return sum(self._rss_last[pid] - first for pid, first in self._rss_first.items())

    def report(self, seconds: float) -> Report:
        report = new_report("fuzz.codec")
        workers = len(self._rss_first)
        for name in dict.fromkeys(ROTATION):
            accepted = sum(chunk.accepted.get(name, 0) for chunk in self.chunks)
            rejected = sum(chunk.rejected.get(name, 0) for chunk in self.chunks)
            share = 100 * accepted / max(1, accepted + rejected)
            note = f"{accepted + rejected} inputs, {accepted} accepted and {rejected} rejected"
            report.cases.append(Case.of(name, workers, [share], note, "% accepted"))
        count = sum(chunk.inputs for chunk in self.chunks)
        each_us = [chunk.seconds * 1e6 / chunk.inputs for chunk in self.chunks]
        note = f"{count} inputs in {seconds:.0f} s"
        report.cases.append(Case.of("all, including generation", workers, each_us, note, "us per input"))
        slowest = max(self.chunks, key=lambda chunk: chunk.slowest_s)
        note = f"number {slowest.slowest}"
        report.cases.append(Case.of("slowest input", workers, [slowest.slowest_s * 1000], note, "ms of CPU"))
        report.targets.append(Target.at_most("contract violations", 0, len(self.failures)))
        report.targets.append(
            Target.at_most("RSS growth, all workers, MiB", RSS_GROWTH_MIB_MAX, self.rss_growth_mib)
        )
        return report


def replay(seed: int, number: int) -> None:
    """Print and run one input, and let any exception propagate."""
    by_name = decoders()
    name, payload = payload_of(by_name, seed, number, Random())
    shown = payload.hex() if len(payload) <= ERROR_CHARACTERS_MAX else f"{payload[:64].hex()}..."
    click.echo(f"input {number} of seed {seed}, for {name}, {len(payload)} bytes: {shown}")
    click.echo("accepted" if by_name[name].judge(payload) else "rejected")


@click.command()
@click.option("--inputs", default=10_000_000, show_default=True, help="Number of inputs.")
@click.option("--seed", default=1, show_default=True, help="Seed of the inputs.")
@click.option("--first", default=0, show_default=True, help="Index of the first input.")
@click.option("--only", type=int, help="Replay one input.")
@click.option("--workers", default=os.cpu_count() or 1, show_default=True, help="Number of processes.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
def main(*, inputs: int, seed: int, first: int, only: int | None, workers: int, as_json: bool) -> None:
    """Fuzz the decoders. Exits with 1 if one violates its contract."""
    if only is not None:
        replay(seed, only)
        return
    started = time.monotonic()
    total = Total()
    for chunk in run_chunks(seed, first, inputs, workers):
        total.add(chunk)
        if len(total.failures) >= FAILURES_SHOWN_MAX:
            break
    total.report(time.monotonic() - started).show(as_json)
    for failure in total.failures[:FAILURES_SHOWN_MAX]:
        click.echo(f"{failure.decoder}: {failure.text}", err=True)
        click.echo(f"  python -m stress.fuzz.codec --seed {seed} --only {failure.number}", err=True)
    raise SystemExit(bool(total.failures))


if __name__ == "__main__":
    main()
