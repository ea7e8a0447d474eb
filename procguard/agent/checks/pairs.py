"""Runs all-reduces between each node of a round and its two neighbors, all at the same time.

``NodeChecks`` uses this to find a node with a bad network link. The nodes form a ring, and each starts two
``pair_program`` processes, one per neighbor. Each node keeps publishing their state through the rendezvous. A
pair starts once both its sides are ready, and in the end every node has the results of the whole ring.

A side's status is None until it has a result. "unknown" is a result that counts against no node.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL
from tempfile import TemporaryDirectory
from typing import NamedTuple, cast

import msgspec

from procguard.agent.checks.rules import Status
from procguard.client.rendezvous.rounds import Round
from procguard.process.command_runner import CommandRunner
from procguard.system.decoding import resolved
from procguard.system.files import replace_file

POLL_S = 0.5
JOIN_TIMEOUT_S = 15.0
"""A node that has not announced itself by then does not take part, such as one of an earlier release."""
STARTUP_TIMEOUT_S = 120.0
REDUCE_TIMEOUT_S = 30.0


class _Side(NamedTuple):
    """The state of one ``pair_program``. ``backend`` is empty until it is ready."""

    backend: str = ""
    port: int = 0
    status: Status | None = None


class _Note(NamedTuple):
    """What a node publishes about its two programs."""

    round: int
    node: int
    sides: tuple[_Side, _Side]
    """Toward the previous node, and toward the next one, for which this node hosts the store."""


def run_pairs(
    round_: Round,
    exchange: Callable[[str, bytes], Sequence[bytes] | None],
    commands: CommandRunner,
    is_canceled: Callable[[], object],
) -> list[list[Status]]:
    """Return each node's results with the previous and the next node, or nothing if the round ends.

    Raises ``OSError``.
    """
    own = round_.group_rank
    size = len(round_.nodes)
    began_at = time.monotonic()
    notes: dict[int, tuple[_Side, _Side]] = {}
    with ExitStack() as stack:
        with_previous = _Program(1, round_.nodes[own].address, commands, stack)
        with_next = _Program(0, round_.nodes[own].address, commands, stack)
        while not (commands.is_stopped or is_canceled()):
            note = _Note(round_.number, own, (with_previous.read(), with_next.read()))
            notes[own] = note.sides
            for value in exchange("pairs", msgspec.json.encode(note)) or ():
                with suppress(msgspec.DecodeError):
                    other = msgspec.json.decode(value, type=resolved(_Note))
                    if other.round == round_.number:
                        notes[other.node] = other.sides
            waited_s = time.monotonic() - began_at
            absent = _Side(status="unknown" if waited_s > JOIN_TIMEOUT_S else None)
            ring = [notes.get(node, (absent, absent)) for node in range(size)]
            is_complete = all(side.status for sides in ring for side in sides)
            if is_complete or waited_s > STARTUP_TIMEOUT_S + REDUCE_TIMEOUT_S:
                return [[side.status or "unknown" for side in sides] for sides in ring]
            _, previous_side = ring[own - 1]
            next_side, _ = ring[(own + 1) % size]
            with_previous.follow(previous_side, round_.nodes[own - 1].address)
            with_next.follow(next_side, round_.nodes[own].address)
            commands.sleep(POLL_S)
    return []


class _Program:
    """A running ``pair_program``, and the files through which this node controls it."""

    def __init__(self, rank: int, address: str, commands: CommandRunner, stack: ExitStack) -> None:
        directory = stack.enter_context(
            TemporaryDirectory(prefix="procguard_pair_", ignore_cleanup_errors=True)
        )
        arguments = directory, str(rank), address, str(REDUCE_TIMEOUT_S)
        command = sys.executable, "-m", "procguard.agent.checks.pair_program", *arguments
        self._process = stack.enter_context(commands.started(command, DEVNULL))
        self._directory = Path(directory)
        self._side = _Side()
        self._has_started = False

    def read(self) -> _Side:
        if self._side.status is None:
            with suppress(FileNotFoundError):
                backend, port = (self._directory / "port").read_text(encoding="ascii").split()
                self._side = _Side(backend, int(port))
                status = cast(Status, (self._directory / "status").read_text(encoding="ascii"))
                self._side = self._side._replace(status=status)
        if self._side.status is None and self._process.poll() is not None:
            self._side = _Side(status="unknown")
        return self._side

    def follow(self, partner: _Side, store_host: str) -> None:
        """Start the all-reduce once both sides are ready, unless it can no longer be conclusive."""
        if self._has_started:
            return
        are_ready = self._side.backend and partner.backend
        if partner.status == "unknown" or (are_ready and self._side.backend != partner.backend):
            self._side = self._side._replace(status="unknown")
        elif are_ready:
            self._has_started = True
            replace_file(self._directory / "start", f"{store_host} {partner.port}".encode())
