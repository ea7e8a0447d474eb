"""Collects the states of this node's workers and exchanges them with the other nodes.

A *rank state* is the evidence about one worker, such as its stack, its collectives and how it exited.

``Investigator`` calls ``capture`` during a stall, ``capture_before_stop`` before the agent terminates the
workers, and ``record_exits`` after they have exited, which makes the states *final*. It publishes the states
after each call.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import msgspec

from procguard.agent.hangs import evidence, probe
from procguard.agent.hangs.evidence import BrokenLinks, NodeReport, RankState, printable
from procguard.agent.hangs.origin import find_origin
from procguard.agent.hangs.root_cause import diagnose
from procguard.agent.hangs.wording import describe_stall
from procguard.agent.spec import Diagnosis, ProcessFailure, Worker
from procguard.agent.workers.hook import WorkerHook
from procguard.client.rendezvous.rounds import Round
from procguard.containment.parts import DIAGNOSIS
from procguard.system.text import abridge
from procguard.wire.rendezvous_messages import FailureOrigin

OTHER_NODES_TIMEOUT_S = 8.0
"""How long a diagnosis waits for the other nodes' rank states. Restarts do not wait for a diagnosis."""
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
PROBES_MAX = 32
TRACEBACK_CHARS_MAX = 8_000

ExchangeFn = Callable[[str, bytes], Sequence[bytes] | None]
"""Publishes this node's value under a key, and returns the nonempty values of all nodes for that key.

Returns None if the lighthouse (the rendezvous server) is unreachable or too old to support this.
"""


class Collector:
    """Diagnoses a hang or failure from the rank states of one rendezvous round. Thread-safe.

    If ``exchange_values`` is None, the diagnosis covers only this node.
    """

    def __init__(
        self,
        hook: WorkerHook,
        exchange_values: ExchangeFn | None,
        round_: Round,
        workers: Sequence[Worker],
        host: str,
    ) -> None:
        self.round = round_
        self.broken_links: BrokenLinks | None = None
        """Set by ``Investigator`` if nodes cannot reach each other."""
        self._hook = hook
        self._exchange_values = exchange_values if len(round_.nodes) > 1 else None
        self._empty_states = {worker.local_rank: RankState(worker.global_rank, host) for worker in workers}
        """For each local rank, a state with only the global rank and the host set."""
        self._world_size = sum(node.local_world_size for node in round_.nodes)
        self._states: dict[int, RankState] = {}
        self._is_stopping = False
        self._is_final = False
        self._stopped_for_hang = False
        self._is_progress_overdue = False
        self._lock = threading.Lock()

    @property
    def has_succeeded(self) -> bool:
        return self._is_final and all(state.has_succeeded for state in self._states.values())

    @property
    def secondary_ranks(self) -> set[int]:
        """This node's global ranks that have only lost their connection to a peer."""
        return {state.rank for state in self._states.values() if state.lost_peer}

    @property
    def internal_ranks(self) -> set[int]:
        """This node's global ranks that have failed in ProcGuard's own code."""
        return {state.rank for state in self._states.values() if state.internal_error}

    @DIAGNOSIS.function()
    def publish_states(self) -> None:
        self._exchange()

    @DIAGNOSIS.function(otherwise={})
    def capture(self, pids: Mapping[int, int], *, dump_busy_stacks: bool) -> dict[int, RankState]:
        """Query the running workers during a stall, and return all states by local rank.

        A blocked process may be sent a signal that makes it dump its stack. If ``dump_busy_stacks`` is True,
        busy processes are signaled too, at the risk of crashing them.
        """
        states = self.query(pids, dump_busy_stacks)
        # A failure would have ended the round, so a worker that has already exited has succeeded.
        for local_rank in self._empty_states.keys() - pids.keys():
            state = probe.final_state(self._hook, local_rank, self._empty_states[local_rank])
            states[local_rank] = msgspec.structs.replace(state, has_succeeded=True)
        with self._lock:
            if not self._is_stopping:
                self._states = states
                self._is_progress_overdue = True
        return states

    @DIAGNOSIS.function(otherwise=False)
    def discard_captured(self) -> bool:
        """Discard the captured states once progress resumes. Return whether there were any."""
        with self._lock:
            if self._is_stopping or not self._states:
                return False
            self._states = {}
            self._is_progress_overdue = False
            return True

    @DIAGNOSIS.function()
    def capture_before_stop(self, pids: Mapping[int, int], *, is_stalled: bool) -> None:
        """Query the workers one last time before they are terminated.

        If ``is_stalled`` is True, workers that ``capture`` already found waiting for other ranks are skipped.
        If a query fails, the worker's earlier state is kept.
        """
        if self._is_stopping:
            return
        self._is_stopping = True
        self._stopped_for_hang = is_stalled
        fresh = self.query({rank: pid for rank, pid in pids.items() if not self._was_waiting(rank)}, True)
        with self._lock:
            self._states = {
                **self._states,
                **{rank: state for rank, state in fresh.items() if state != self._empty_states[rank]},
            }

    @DIAGNOSIS.function()
    def record_exits(self, failures: Mapping[int, ProcessFailure], succeeded: frozenset[int]) -> None:
        """Record how the workers exited. Both arguments use local ranks."""
        states = {}
        for local_rank, blank in self._empty_states.items():
            failure = failures.get(local_rank)
            state = self._states.get(local_rank, blank)
            if failure or local_rank in succeeded:
                has_crashed = failure is not None and failure.exitcode != 0
                state = probe.final_state(self._hook, local_rank, state, may_have_crashed=has_crashed)
            if failure:
                # NCCL's watchdog may abort a worker while the hook is still recording its exception.
                raised_at = () if state.error else probe.stack_of_traceback(failure.traceback)
                state = msgspec.structs.replace(
                    state,
                    stack=raised_at or state.stack,
                    error=state.error or printable(abridge(failure.message, probe.ERROR_CHARS_MAX)),
                    traceback=printable(failure.traceback[-TRACEBACK_CHARS_MAX:]),
                    exit=printable(failure.text),
                    failed_at=failure.timestamp,
                )
            states[local_rank] = msgspec.structs.replace(state, has_succeeded=local_rank in succeeded)
        with self._lock:
            self._states = states
            self._is_stopping = True
            self._is_final = True

    @DIAGNOSIS.function(otherwise=Diagnosis())
    def diagnose(
        self, *, wait: bool = True, should_stop_waiting: Callable[[], bool] = lambda: False
    ) -> Diagnosis:
        """Diagnose the round from the rank states of all nodes.

        With ``wait``, block until every node has reported, ``OTHER_NODES_TIMEOUT_S`` elapses, or
        ``should_stop_waiting()`` returns True.
        """
        is_final = self._is_final
        pause_s = MIN_BACKOFF_S
        deadline = time.monotonic() + (OTHER_NODES_TIMEOUT_S if wait else 0.0)
        reports: list[NodeReport] = []
        while (latest := self._exchange()) is not None:
            reports = latest
            # Once this node's states are final, wait until those of the other nodes are final too.
            complete = sum(report.is_final or not is_final for report in reports)
            if complete >= len(self.round.nodes) or time.monotonic() >= deadline or should_stop_waiting():
                break
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_BACKOFF_S)
        states = [*(state for report in reports for state in report.ranks), *self._states.values()]
        found = diagnose(states, self._world_size, is_stalled=self._stopped_for_hang or not is_final)
        # No rank's state shows a broken network link, so that finding of any node takes precedence.
        if links := self.broken_links or next(
            filter(None, (report.broken_links for report in reports)), None
        ):
            return Diagnosis(links.summary, details=found.details, hosts=links.hosts)
        # The progress timeout applies to the whole job, so it does not point to a rank. If it has expired and
        # the diagnosis found nothing, report where the ranks are stuck.
        has_timed_out = self._is_progress_overdue and (self._stopped_for_hang or not is_final)
        return (
            replace(found, summary=describe_stall(states)) if has_timed_out and not found.summary else found
        )

    @DIAGNOSIS.function()
    def failure_origin(self) -> FailureOrigin | None:
        """Return the node on which the round's failure began, or None if that is unknown.

        Does not wait for other nodes, because the last one to stop its workers sees all final states.
        """
        states = [state for report in self._exchange() or () if report.is_final for state in report.ranks]
        return find_origin(self.round, states or [*self._states.values()], is_stalled=self._stopped_for_hang)

    def _was_waiting(self, local_rank: int) -> bool:
        """Return whether a hung worker's captured state already shows its collectives and its wait."""
        state = self._states.get(local_rank)
        return (
            self._stopped_for_hang
            and state is not None
            and any((state.groups or {}).values())
            and state.is_waiting
        )

    def query(self, pids: Mapping[int, int], dump_busy_stacks: bool) -> dict[int, RankState]:
        """Return the states of the running workers, without keeping them as evidence."""
        if not (pids and self._hook.diagnosis_enabled):
            return {rank: self._empty_states[rank] for rank in pids}
        with ThreadPoolExecutor(PROBES_MAX, "procguard-probe") as pool:
            states = pool.map(
                lambda rank: probe.live_state(
                    self._hook,
                    rank,
                    pids[rank],
                    self._empty_states[rank],
                    dump_busy_stacks=dump_busy_stacks,
                ),
                pids,
            )
            return dict(zip(pids, states, strict=True))

    def _exchange(self) -> list[NodeReport] | None:
        if self._exchange_values is None:
            return None
        with self._lock:
            report = NodeReport(tuple(self._states.values()), self._is_final, self.broken_links)
        values = self._exchange_values(
            f"round/{self.round.number}", evidence.encode(report) if report.ranks else b""
        )
        return None if values is None else evidence.decode(values)
