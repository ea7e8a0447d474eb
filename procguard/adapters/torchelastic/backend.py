"""``LighthouseBackend``: implements torchrun's rendezvous handler with a lighthouse.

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
FRAMES_MAX = 10
"""How many stack frames to search for the agent, since torch's decorators add frames."""
REMAINING = "_remaining_restarts"


def connect_backend(params: RendezvousParameters) -> LighthouseBackend:
    """Register this node with the run, and return its handler. Raises like ``torchelastic.create``."""
    default = str(Variable(LIGHTHOUSE, str).read(os.environ) or "")
    found = parse_parameters(params.endpoint, params.min_nodes, params.max_nodes, params.config, default)
    try:
        rendezvous = connect(
            found.lighthouse,
            params.run_id,
            found.limits,
            where_set=found.where_set,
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
    """The rendezvous handler of one node."""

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
        """Wait for the next round. A call during an active round means that the local workers failed."""
        self._workers_store = None
        if self._round is not None and not self._rendezvous.called_off():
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
        reason = self._rendezvous.called_off()
        if reason:
            _log.warning("Round %d was canceled: %s", self._round.number if self._round else 0, reason)
        return int(bool(reason))

    def is_closed(self) -> bool:
        return self._rendezvous.is_over

    def set_closed(self) -> None:
        self._rendezvous.close("closed by an agent")

    def shutdown(self) -> bool:
        """Leave the run. The other nodes continue, unless the run is complete or has no restarts left."""
        error = sys.exc_info()[1]  # torch calls this while the fatal exception is propagating
        if isinstance(error, ChildFailedError):
            rank, failure = error.get_first_failure()
            why = f"workers failed on {self._rendezvous.name}: rank {rank}: exit code {failure.exitcode}"
            self._rendezvous.close(f"restart limit reached: {why}")
        else:
            self._rendezvous.leave()
        self._workers_store = None
        return True


def share_restart_count(count: int) -> None:
    """Set the calling agent's restart count to the restart count of the whole job.

    Each agent counts only its own workers' failures. ``TORCHELASTIC_RESTART_COUNT`` would therefore differ
    between nodes, and a ten-node job could fail ten times as often as ``--max-restarts`` allows. ProcGuard's
    replica groups also derive names from that variable, so their ranks would disagree on those names. torch
    has no API for setting the count, so this sets a private attribute that the agent reads on each restart.

    Does nothing if no compatible agent is on the call stack.
    """
    frame = inspect.currentframe()
    for _ in range(FRAMES_MAX):
        frame = frame.f_back if frame else None
        agent = frame.f_locals.get("self") if frame else None
        if isinstance(agent, SimpleElasticAgent) and hasattr(agent, REMAINING):
            max_restarts = agent.get_worker_group().spec.max_restarts
            setattr(agent, REMAINING, max(0, max_restarts - count))
            return
