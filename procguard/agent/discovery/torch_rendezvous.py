"""Lets ProcGuard's elastic agent use a torch ``RendezvousHandler``, such as c10d or etcd.

A *round* is one attempt to run the workers on all nodes, and begins with ``next_rendezvous()``. The agents
exchange worker counts, failures and heartbeats through the handler's store, which also provides the exit
barrier.

A node's *offer* for a round is its host name, worker count, restart count and a free port. A *purpose* is the
reason for a planned restart, which does not count as a failure. ``store.add(key, 0)`` reads a counter without
blocking.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from procguard.agent.discovery.endpoints import DEFAULT_RUN_ID
from procguard.agent.plan import JobPlan
from procguard.agent.status.collector import own_release
from procguard.agent.workers.torch_plugins import import_from_torch
from procguard.client.rendezvous.rounds import Node, Round, describe_releases
from procguard.errors import RendezvousClosed, UsageError
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.recovery.policy import Attempt, decide
from procguard.system.decoding import resolved
from procguard.system.network.servers import ReservedPort
from procguard.wire.recovery_messages import AttemptReport, Decision
from procguard.wire.rendezvous_messages import COLD_RETRY, CancelCause, CancelKind

POLL_S = 0.1
KEEP_ALIVE_S = 15.0
PURPOSE_WAIT_S = 1.0
"""How long a failure that would end the job waits for another node's planned restart to explain it."""
LINGER_S = 5.0
"""How long ``close`` waits for the other nodes, because this process may be hosting their store."""


class _LastAttempt(NamedTuple):
    """A node's input to the recovery policy."""

    rounds: int
    restart_count: int
    decision: Decision
    report: AttemptReport


class TorchRendezvous:
    """Adapts a torch ``RendezvousHandler`` to ProcGuard's ``Rendezvous`` protocol.

    The caller is responsible for ``handler.shutdown()``, as with torch's agent.
    """

    def __init__(self, handler: Any, local_world_size: int, max_restarts: int) -> None:
        self.run_id: str = handler.get_run_id()
        self.worker_environment: Mapping[str, str] = {}
        self._handler = handler
        self._local_world_size = local_world_size
        self._max_restarts = max_restarts
        self._round = Round(0, 0, 0, (), "", 0)
        self._restarts = 0
        self._store: Any = None
        self._port: ReservedPort | None = None
        self._cancel_reason = ""
        self._cancel_cause = CancelCause()
        self._purpose = ""
        self._report = AttemptReport()
        self._succeeded = False
        self._callbacks: list[Callable[[], None]] = []
        self._done = threading.Event()
        self._watcher: threading.Thread | None = None

    def join(self) -> Round:
        """Wait for the next round, exchange offers with its nodes, and start watching for its end."""
        from torch.distributed import PrefixStore

        self.leave()
        if self._store is not None and self._store.add("closed", 0):
            raise RendezvousClosed(f"run {self.run_id!r} failed: {self._cancel_reason}")
        formed = self._handler.next_rendezvous()
        # The static backend returns the same store for every round, so each round gets its own key prefix.
        generation = (formed.store.add("procguard/joined", 1) - 1) // formed.world_size
        self._store = PrefixStore(f"procguard/{generation}", formed.store)
        self._port = ReservedPort()
        offer = socket.gethostname(), self._local_world_size, self._restarts, self._port.port
        if self._purpose:  # before the offer, so that a node that has read all offers finds it
            self._store.set("planned", json.dumps([self._purpose, self._round.restart_count]))
        last = _LastAttempt(
            self._round.number, self._round.restart_count, self._round.decision or Decision(), self._report
        )
        self._store.set(f"attempt/{formed.rank}", msgspec.json.encode(last))
        self._store.set(f"release/{formed.rank}", own_release())
        self._store.set(f"node/{formed.rank}", json.dumps(offer))
        offers = [json.loads(self._store.get(f"node/{rank}")) for rank in range(formed.world_size)]
        hosts, sizes, restarts, ports = zip(*offers, strict=True)
        self._restarts = max(restarts)
        self._cancel_reason = ""
        self._cancel_cause = CancelCause()
        purpose = ""
        self._purpose = ""
        # A planned restart makes the other nodes' workers fail too. Restore the count from before that.
        if self._store.check(["planned"]):
            purpose, self._restarts = json.loads(self._store.get("planned"))
        nodes = tuple(map(Node, hosts, hosts, sizes))
        master = formed.bootstrap_store_info.master_addr
        mismatch = describe_releases(
            {f"node {rank} ({host})": self._release_of(rank) for rank, host in enumerate(hosts)}
        )
        self._round = Round(
            self._round.number + 1,
            self._restarts,
            formed.rank,
            nodes,
            master,
            ports[0],
            purpose,
            # Nodes with different releases may not share a policy. With None, each agent decides alone.
            decision=None if mismatch else self._decide(len(nodes), purpose),
            release_mismatch=mismatch,
        )
        self._done = threading.Event()
        self._watcher = threading.Thread(target=self._watch, args=(self._done,), daemon=True)
        self._watcher.start()
        return self._round

    def record_attempt(self, report: AttemptReport) -> None:
        self._report = report

    def _release_of(self, rank: int) -> str:
        key = f"release/{rank}"
        return str(self._store.get(key).decode()) if self._store.check([key]) else ""

    def _decide(self, node_count: int, purpose: str) -> Decision:
        """Run the recovery policy on all nodes' reports about the last attempt.

        All nodes read the same input, so they reach the same decision.
        """
        contents = [self._store.get(f"attempt/{rank}") for rank in range(node_count)]
        nodes = [msgspec.json.decode(content, type=resolved(_LastAttempt)) for content in contents]
        # A node that has just joined lacks the policy's history, which the last decision carries.
        oldest = max(nodes, key=lambda node: node.rounds)
        attempt = Attempt(
            oldest.decision,
            {str(rank): node.report for rank, node in enumerate(nodes)},
            oldest.restart_count,
            has_failed=self._restarts > oldest.restart_count,
            has_failed_warm=purpose == COLD_RETRY,
        )
        return decide(attempt, Cluster()).decision

    def wait_reason(self) -> str:
        """Describe what ``join`` is waiting for."""
        return f"torch's {self._handler.get_backend()} rendezvous"

    def cancel_reason(self) -> str:
        """Why the current round was canceled, or an empty string."""
        return self._cancel_reason

    def cancel_cause(self) -> CancelCause:
        return self._cancel_cause

    def on_canceled(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs on the watcher thread when a round is canceled."""
        self._callbacks.append(callback)

    def workers_failed(self, text: str, kind: CancelKind) -> bool:
        """Report a failure to all nodes, and return whether a restart is allowed."""
        is_last = self._restarts >= self._max_restarts and len(self._round.nodes) > 1
        if self._await_purpose(PURPOSE_WAIT_S if is_last else 0.0):
            return True
        self._restarts += 1
        may_restart = self._restarts <= self._max_restarts
        host = socket.gethostname()
        self._cancel(f"workers failed on {host}: {text}", CancelCause(kind, host), closed=not may_restart)
        return may_restart

    def restart_for(self, purpose: str) -> None:
        """Cancel the round on all nodes, without counting a failure."""
        self._purpose = purpose
        host = socket.gethostname()
        with suppress(Exception):  # the watcher thread reports store failures
            self._store.set("purpose", purpose)
        self._cancel(f"{host} requested a {purpose}", CancelCause(node=host))

    def cancel_purpose(self) -> str:
        return self._purpose

    def finished(self) -> None:
        """Report that this node's workers succeeded."""
        with suppress(Exception):  # the watcher thread reports store failures
            self._store.add("finished", 1)

    def all_finished(self, timeout_s: float) -> bool:
        """Wait until every node's workers have succeeded."""
        self._done.wait(min(timeout_s, threading.TIMEOUT_MAX))
        return self._succeeded

    def close(self, reason: str) -> None:
        """Finish the run on all nodes."""
        self.leave()
        if not self._succeeded:
            self._cancel(reason, closed=True)
        deadline = time.monotonic() + LINGER_S
        with suppress(Exception):  # the store's host may have exited
            self._store.add("exited", 1)
            while self._store.add("exited", 0) < len(self._round.nodes) and time.monotonic() < deadline:
                time.sleep(POLL_S)

    def leave(self, *, has_failed: bool = False) -> None:
        """Stop taking part in the current round."""
        self._done.set()
        if self._watcher:
            self._watcher.join(LINGER_S)
        if self._port:
            self._port.close()

    def _await_purpose(self, timeout_s: float) -> str:
        """Wait for any node to announce a planned restart. Return its purpose, or an empty string."""
        deadline = time.monotonic() + timeout_s
        with suppress(Exception):  # the watcher thread reports store failures
            while not (is_set := self._store.check(["purpose"])) and time.monotonic() < deadline:
                time.sleep(POLL_S)
            if is_set:
                self._purpose = self._store.get("purpose").decode()
        return self._purpose

    def _cancel(self, reason: str, cause: CancelCause | None = None, *, closed: bool = False) -> None:
        with suppress(Exception):  # every node detects a store failure independently
            self._store.add("closed", int(closed))
            self._store.set("reason", reason)
            if cause is not None:
                self._store.set("cause", json.dumps([cause.kind, cause.node]))
            self._store.add("canceled", 1)

    def _watch(self, done: threading.Event) -> None:
        try:
            reason = self._poll(done)
        except Exception as error:  # noqa: BLE001 - each backend has its own exception types
            reason = f"the rendezvous store is unreachable: {error}"
        if reason and not done.is_set():
            self._cancel_reason = reason
            for callback in self._callbacks:
                callback()
        done.set()

    def _poll(self, done: threading.Event) -> str:
        """Send heartbeats until the round ends, and return the reason if it was canceled.

        Each node also monitors the heartbeats of the node with the next group rank.
        """
        store = self._store
        rank = self._round.group_rank
        count = len(self._round.nodes)
        neighbor = (rank + 1) % count
        last_count = 0
        changed_at = time.monotonic()
        while not done.wait(POLL_S):
            store.add(f"heartbeat/{rank}", 1)
            if (finished := store.add("finished", 0)) == count:
                self._succeeded = True
                break
            if store.add("canceled", 0):
                self._await_purpose(0.0)
                if store.check(["cause"]):
                    kind, node = json.loads(store.get("cause"))
                    self._cancel_cause = CancelCause(CancelKind(kind), node)
                return str(store.get("reason").decode())
            if (heartbeats := store.add(f"heartbeat/{neighbor}", 0)) != last_count:
                last_count = heartbeats
                changed_at = time.monotonic()
            elif time.monotonic() - changed_at > KEEP_ALIVE_S:
                cause = CancelCause(CancelKind.NODE_LOST, self._round.nodes[neighbor].name)
                self._cancel(f"node {neighbor} was lost: no heartbeat for {KEEP_ALIVE_S:g} s", cause)
            # Once a node has finished, a new round would only run the finished workers again.
            if not finished and self._handler.num_nodes_waiting():
                self._cancel("a node is waiting to join")
        return ""


def rendezvous_backend(plan: JobPlan) -> Any:
    """Create a ``RendezvousHandler`` from torch's backend registry."""
    option = f"--rdzv-backend {plan.rdzv_backend}"
    parameters = import_from_torch(option, "distributed.elastic.rendezvous", "RendezvousParameters")
    create = import_from_torch(option, "distributed.elastic.rendezvous.registry", "get_rendezvous_handler")
    try:
        return create(
            parameters(
                plan.rdzv_backend,
                plan.rdzv_endpoint,
                plan.run_id or DEFAULT_RUN_ID,
                plan.min_nodes,
                plan.max_nodes,
                plan.local_addr,
                **plan.rdzv_configs,
            )
        )
    except (ImportError, ValueError) as error:
        raise UsageError(f"{option} is unavailable ({error}). Use c10d, static, or procguard.") from error
