"""A torchrun rendezvous handler backed by the lighthouse, ProcGuard's coordination server.

While its workers are healthy, torchrun's agent polls ``num_nodes_waiting``. If the result is positive, the
agent restarts its workers without counting a failure. This backend returns a positive value when a node joins
and, unlike torch's backends, also when a node is lost. The call does no network I/O.

A *round* is one rendezvous and the run of the workers that follows it. In each round, the first node's agent
hosts a new ``TCPStore`` for the workers on a free port.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys

from torch.distributed import TCPStore
from torch.distributed.elastic.agent.server.api import SimpleElasticAgent
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

from procguard.adapters.torchelastic.parameters import LIGHTHOUSE, parse_parameters
from procguard.adapters.torchelastic.stop_signals import on_stop_signal
from procguard.adapters.torchelastic.store import RoundStore
from procguard.client.rendezvous.connect import connect
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.env import Variable
from procguard.errors import LighthouseError, RendezvousClosed, RendezvousTimeout

_log = logging.getLogger(__name__)

BACKEND = "procguard"
AGENT_SEARCH_DEPTH = 10
"""The number of stack frames to search for the torchrun agent that called this handler.

The agent may not be the direct caller, because PyTorch's decorators add frames.
"""
REMAINING_RESTARTS_ATTR = "_remaining_restarts"


def connect_backend(params: RendezvousParameters) -> LighthouseBackend:
    """Register this node with the lighthouse. See ``create`` in this package for the exceptions."""
    default = str(Variable(LIGHTHOUSE, str).read(os.environ) or "")
    found = parse_parameters(params.endpoint, params.min_nodes, params.max_nodes, params.config, default)
    try:
        rendezvous = connect(
            found.lighthouse,
            params.run_id,
            found.limits,
            lighthouse_source=found.lighthouse_source,
            address=params.local_addr,
            node_rank=found.node_rank,
            join_timeout_s=found.join_timeout_s,
            connect_timeout_s=found.connect_timeout_s,
            keep_alive_s=found.keep_alive_s,
        )
    except LighthouseError as error:
        raise RendezvousConnectionError(str(error)) from None
    on_stop_signal(rendezvous.leave)
    return LighthouseBackend(rendezvous)


class LighthouseBackend(RendezvousHandler):
    """Adapts ProcGuard's rendezvous to torch's ``RendezvousHandler``."""

    def __init__(self, rendezvous: LighthouseRendezvous) -> None:
        self._rendezvous = rendezvous
        self._round: Round | None = None
        self._workers_store: TCPStore | None = None
        """The store for the workers of all nodes. Set only on the first node."""

    def get_backend(self) -> str:
        return BACKEND

    def get_run_id(self) -> str:
        return self._rendezvous.run_id

    @property
    def use_agent_store(self) -> bool:
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """Wait for the next round.

        If torchrun calls this during an active round, local workers have failed. Report that failure first.
        """
        self._workers_store = None
        if self._round is not None and not self._rendezvous.cancel_reason():
            self._rendezvous.workers_failed("see the log of that node")
        self._round = None
        try:
            joined = self._rendezvous.join()
        except RendezvousClosed as error:
            if error.succeeded:
                _log.warning("Nothing left to do: %s", error)
                raise SystemExit(0) from None  # RendezvousClosedError would make torchrun exit with code 1
            raise RendezvousClosedError(str(error)) from None
        except RendezvousTimeout as error:
            raise RendezvousTimeoutError(str(error)) from None
        except LighthouseError as error:
            raise RendezvousConnectionError(str(error)) from None
        self._round = joined
        share_restart_count(joined.restart_count)
        if joined.group_rank == 0:
            self._workers_store = TCPStore(
                joined.master_addr, joined.master_port, is_master=True, wait_for_workers=False
            )
        nodes = len(joined.nodes)
        _log.info(
            "Round %d of run %s: node %d of %d", joined.number, self.get_run_id(), joined.group_rank, nodes
        )
        store_info = RendezvousStoreInfo(joined.master_addr, joined.master_port)
        return RendezvousInfo(RoundStore(self._rendezvous, nodes), joined.group_rank, nodes, store_info)

    def num_nodes_waiting(self) -> int:
        """Return 1 if the round was canceled, which makes the agent restart its workers, or else 0."""
        reason = self._rendezvous.cancel_reason()
        if reason:
            _log.warning("Round %d was canceled: %s", self._round.number if self._round else 0, reason)
        return 1 if reason else 0

    def is_closed(self) -> bool:
        return self._rendezvous.has_run_ended

    def set_closed(self) -> None:
        self._rendezvous.close("closed by an agent")

    def shutdown(self) -> bool:
        """Leave the rendezvous. If this node's workers used up ``--max-restarts``, close it for all nodes."""
        error = sys.exc_info()[1]  # torchrun calls shutdown() while the agent's exception is propagating
        if isinstance(error, ChildFailedError):
            rank, failure = error.get_first_failure()
            why = f"workers failed on {self._rendezvous.name}: rank {rank}: exit code {failure.exitcode}"
            self._rendezvous.close(f"restart limit reached: {why}")
        else:
            self._rendezvous.leave()
        self._workers_store = None
        return True


def share_restart_count(count: int) -> None:
    """Overwrite the calling agent's restart count with the job-wide count.

    By default, each agent counts only its own workers' failures, so a ten-node job could restart ten times as
    often as ``--max-restarts`` allows. ``TORCHELASTIC_RESTART_COUNT`` would also differ between nodes,
    although ProcGuard needs the same value on all ranks of a replica.

    PyTorch has no API for this, so we find the agent on the call stack and set a private attribute. Does
    nothing if no compatible agent is found.
    """
    frame = inspect.currentframe()
    for _ in range(AGENT_SEARCH_DEPTH):
        frame = frame.f_back if frame else None
        agent = frame.f_locals.get("self") if frame else None
        if isinstance(agent, SimpleElasticAgent) and hasattr(agent, REMAINING_RESTARTS_ATTR):
            max_restarts = agent.get_worker_group().spec.max_restarts
            setattr(agent, REMAINING_RESTARTS_ATTR, max(0, max_restarts - count))
            return
