"""Runs the machines in ``deadlocks`` and ``stragglers`` for a job that saves snapshots and has no replicas.

Each node samples its own workers, publishes a note, and runs the machines on the notes of all nodes. While
the workers train, it does so once per window of ``stragglers``. While they stand still, it does so about once
per second.

A *window* is a few seconds of training, and a rank's *load* is the share of recent windows in which it did
not wait for other ranks. ``exchange_values`` publishes this node's note through the lighthouse, and returns
the latest note of every node. Workers are *quiet* while they make no step and no collective.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec

from procguard.agent.hangs import deadlocks, sampling, stragglers
from procguard.agent.hangs.collector import PROBES_MAX, ExchangeFn
from procguard.agent.hangs.deadlocks import Deadlock, DeadlockMachine, NodeSample
from procguard.agent.hangs.detector import WorldStatus
from procguard.agent.hangs.evidence import DECODED_BYTES_MAX, RankState
from procguard.agent.hangs.investigator import Stall
from procguard.agent.hangs.links import Endpoints, LinkProbe
from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.hangs.stragglers import Load, StragglerMachine, Windows
from procguard.agent.hangs.wording import activity
from procguard.agent.spec import Worker
from procguard.agent.workers.hook import WorkerHook
from procguard.client.rendezvous.rounds import Round
from procguard.containment.parts import DEADLOCKS, STRAGGLERS
from procguard.report.facts import Awaited
from procguard.system.decoding import resolved
from procguard.system.threads import JobThread, map_concurrently
from procguard.wire.messages import DATA_BYTES_MAX, clipped

PERIOD_S_MAX = 3.0
PERIOD_PER_QUIET_S = 0.02
"""The longer the workers have been quiet, as in an evaluation, the less often they are sampled."""
PERIOD_S_PER_NODE = 0.02
WINDOW_S_PER_NODE = 0.1
"""Every node receives every note, so a large job exchanges them less often."""


class Straggling(NamedTuple):
    """``lines`` name the new stragglers, and ``summary`` has the cost of all of them so far."""

    lines: list[str]
    summary: str
    lost_s: float = 0.0


class _Note(msgspec.Struct, frozen=True, omit_defaults=True):
    round: int
    node: int
    loads: tuple[Load, ...] = ()
    sample: NodeSample | None = None
    endpoints: Endpoints = Endpoints()


class _RoundWatch:
    """The state of one round. All methods block."""

    def __init__(
        self,
        hook: WorkerHook,
        exchange_values: ExchangeFn | None,
        round_: Round,
        empty_states: Mapping[int, RankState],
    ) -> None:
        self.round = round_
        self.links = LinkProbe()
        self.world_size = sum(node.local_world_size for node in round_.nodes)
        self._hook = hook
        self._empty_states = empty_states
        self._exchange_values = exchange_values if len(round_.nodes) > 1 else None
        self._machine = DeadlockMachine(len(round_.nodes), self.world_size)
        self._windows = {rank: Windows(state.rank, state.host) for rank, state in empty_states.items()}
        self._window_step: int | None = None
        self._window_began_at = time.monotonic()
        self._notes: dict[int, _Note] = {}
        self._serial = 0
        self._is_sampling = False
        self.awaited: Awaited | None = None

    def look_for_deadlock(self, pids: Mapping[int, int], step_s: float) -> Deadlock | None:
        found = list(
            map_concurrently(
                lambda rank: sampling.sample(
                    self._hook, rank, pids[rank], self._empty_states[rank], self.world_size
                ),
                list(pids),
                PROBES_MAX,
            )
        )
        # Each sample comes with the worker's TCP connections. The probe uses them and the other nodes'
        # published endpoints to find the nodes that this one cannot reach.
        connections = [item for _, own in found for item in own]
        others = {node: note.endpoints for node, note in self._notes.items()}
        unreachable = self.links.probe(self.links.describe(connections), others)
        self._serial = self._serial + 1
        self._is_sampling = True
        sample = NodeSample(self._serial, tuple(part for part, _ in found), unreachable)
        self._exchange(sample, self.links.describe(connections))  # the probe may have opened a port
        samples = {node: note.sample for node, note in self._notes.items() if note.sample}
        return self._machine.observe(samples, step_s, time.monotonic())

    def find_awaited(self, quiet_since: float) -> None:
        state = deadlocks.awaited_rank(note.sample for note in self._notes.values() if note.sample)
        if state is None:
            self.awaited = None
            return
        self.awaited = Awaited(state.rank, clipped(state.host), quiet_since, detail=clipped(activity(state)))

    def withdraw_sample(self) -> None:
        """Discard the evidence of a deadlock on all nodes, because this node's workers have continued."""
        self.awaited = None
        if self._is_sampling:
            self._is_sampling = False
            self._machine.observe({}, 0.0, time.monotonic())
            self._exchange(None, Endpoints())
            self.links.close()

    def end_window(self, step: int) -> tuple[list[Load], float] | None:
        """If a window is complete, return the loads of all ranks and the window's length."""
        window_s = time.monotonic() - self._window_began_at
        shortest_s = max(stragglers.WINDOW_S_MIN, WINDOW_S_PER_NODE * len(self.round.nodes))
        is_first = self._window_step is None  # the first request makes the workers begin to sample
        if step == self._window_step or (window_s < shortest_s and not is_first):
            return None
        self._window_step = step
        self._window_began_at = time.monotonic()
        for rank, windows in self._windows.items():
            windows.add(*sampling.take_wait_counts(self._hook, rank))
        if is_first:
            return None
        self._exchange(None, Endpoints())
        loads = [load for note in self._notes.values() for load in note.loads]
        return loads if len(loads) == self.world_size else [], window_s

    def _exchange(self, sample: NodeSample | None, endpoints: Endpoints) -> None:
        loads = tuple(window.load() for window in self._windows.values())
        own = _Note(self.round.number, self.round.group_rank, loads, sample, endpoints)
        self._notes = {}
        if self._exchange_values is not None:
            data = zlib.compress(msgspec.json.encode(own))
            for value in self._exchange_values("world", data if len(data) <= DATA_BYTES_MAX else b"") or ():
                with suppress(zlib.error, msgspec.DecodeError):  # it may come from another release
                    text = zlib.decompressobj().decompress(value, DECODED_BYTES_MAX)
                    if (note := msgspec.json.decode(text, type=resolved(_Note))).round == own.round:
                        self._notes[note.node] = note
        self._notes[own.node] = own


@DEADLOCKS.methods
class WorldWatch:
    """Watches a job for deadlocks and stragglers, on a thread of its own.

    Use it only from the agent's thread. It calls ``on_stall`` and ``on_straggling`` from its own.
    """

    def __init__(
        self,
        hook: WorkerHook,
        hangs: SharedDetector,
        exchange_values: ExchangeFn | None,
        on_stall: Callable[[Stall], None],
        on_straggling: Callable[[Straggling], None],
    ) -> None:
        self._hook = hook
        self._hangs = hangs
        self._exchange_values = exchange_values
        self._on_stall = on_stall
        self._on_straggling = on_straggling
        self._stragglers = StragglerMachine()
        self._watch: _RoundWatch | None = None
        self._thread = JobThread("procguard-world")
        self._running: Future[None] | None = None
        self._next_at = 0.0

    @DEADLOCKS.function(even_if_off=True)
    def begin_round(self, round_: Round, workers: Sequence[Worker], host: str) -> None:
        self._end_round()
        self._thread.call(partial(STRAGGLERS.call, self._stragglers.begin_round))
        empty_states = {worker.local_rank: RankState(worker.global_rank, host) for worker in workers}
        self._watch = _RoundWatch(self._hook, self._exchange_values, round_, empty_states)

    @DEADLOCKS.function(even_if_off=True)
    def check(self, pids: Mapping[int, int]) -> None:
        """Call this regularly while the round is active."""
        watch = self._watch
        now = time.monotonic()
        is_busy = self._running is not None and not self._running.done()
        if watch is None or watch.world_size < 2 or is_busy or now < self._next_at:
            return
        with self._hangs as detector:
            status = detector.world_status()
        period_s = max(PERIOD_PER_QUIET_S * status.quiet_s, PERIOD_S_PER_NODE * len(watch.round.nodes))
        self._next_at = now + min(PERIOD_S_MAX, period_s)
        self._running = self._thread.submit(partial(self._run, watch, pids, status))

    def awaited(self) -> Awaited | None:
        """Return the rank that the others are waiting for. Thread-safe."""
        return self._watch.awaited if self._watch else None

    def close(self) -> None:
        self._end_round()
        self._thread.close(0.0)

    def _end_round(self) -> None:
        if self._watch is not None:
            self._thread.call(self._watch.links.close)

    @DEADLOCKS.function(even_if_off=True)
    def _run(self, watch: _RoundWatch, pids: Mapping[int, int], status: WorldStatus) -> None:
        if status.quiet_s >= deadlocks.quiet_limit_s(status.step_s):
            self._look_for_deadlock(watch, pids, status)
        else:
            watch.withdraw_sample()
            self._look_for_stragglers(watch, status)

    @DEADLOCKS.function()
    def _look_for_deadlock(self, watch: _RoundWatch, pids: Mapping[int, int], status: WorldStatus) -> None:
        quiet_since = time.time() - status.quiet_s
        if deadlock := watch.look_for_deadlock(pids, status.step_s):
            self._report(watch.round, deadlock, status)
        watch.find_awaited(quiet_since)

    @STRAGGLERS.function()
    def _look_for_stragglers(self, watch: _RoundWatch, status: WorldStatus) -> None:
        if status.step is not None and (window := watch.end_window(status.step)):
            lines = self._stragglers.observe(*window, time.monotonic())
            self._on_straggling(Straggling(lines, self._stragglers.summary, self._stragglers.lost_s))

    def _report(self, round_: Round, deadlock: Deadlock, before: WorldStatus) -> None:
        with self._hangs as detector:
            quiet_s = detector.world_status().quiet_s
            if quiet_s < before.quiet_s:  # the workers have continued during the exchange
                return
            why = detector.describe(quiet_s)
        self._on_stall(Stall(round_, f"hung: {why}", deadlock.diagnosis, deadlock))
