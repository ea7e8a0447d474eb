"""Feeds a supervisor's ``ReplicaNarrator`` with its agents' facts and the job's incidents."""

from __future__ import annotations

import logging
import socket
import time
from collections import deque
from collections.abc import Collection

from procguard.agent.narration.account import Account, log_lines
from procguard.agent.narration.facts import Diagnosed, Fact, Interrupted, Started
from procguard.agent.narration.replicas import WITNESS_WAIT_S, ReplicaNarrator
from procguard.agent.narration.wording import predicate
from procguard.agent.replicas.core import Log, Topic
from procguard.client.console import delegate_to_trainers
from procguard.report.accounting import awaits_origin
from procguard.report.recorder import Recorder
from procguard.system.text import join_names, printable

_log = logging.getLogger(__name__)

NO_FEED = "Only this node's failures were counted. For the job's report, upgrade the lighthouse"
DIVERGED = "Replicas diverged during training"


class ReplicaAccount:
    """``replicas`` are those on this node."""

    def __init__(self, account: Account, recorder: Recorder, replicas: Collection[str]) -> None:
        self._account, self._recorder = account, recorder
        self._facts: deque[tuple[str, Fact]] = deque()
        self._narrator = ReplicaNarrator(replicas, socket.gethostname(), account.errors)
        self._began_at = time.time()
        self._started_at: dict[str, float] = {}
        self._has_delegated = self._is_stopping = False

    def post(self, replica: str, fact: Fact) -> None:
        """Queue a fact of a replica's agent. This is the only thread-safe method."""
        self._facts.append((replica, _as_departure(fact)))

    def poll(self, *, is_stopping: bool, is_ending: bool = False) -> None:
        """While the job or this node stops on request, departures are left to the last line."""
        now, self._is_stopping = time.monotonic(), is_stopping
        self._read_facts(now)
        if self._recorder.has_no_feed and not self._has_delegated:
            self._has_delegated = True
            delegate_to_trainers()
            self._account.closing_remarks.append(NO_FEED)
        recorded = self._recorder.incidents()
        incidents = [
            each
            for each in recorded
            if (each.back_s is None or each.at + each.back_s > self._began_at)
            and (each.kind != "divergence" or each.at > self._began_at)
            and not (is_stopping and each.kind == "departure")
            and (is_ending or not awaits_origin(each) or time.time() > each.at + WITNESS_WAIT_S)
        ]
        remarks = self._account.closing_remarks
        if DIVERGED not in remarks and any(each.kind == "divergence" for each in recorded):
            remarks.append(DIVERGED)
        log_lines(self._narrator.step(incidents, now, is_ending=is_ending))
        self._account.failures = self._narrator.failures

    def add(self, log: Log) -> None:
        """Narrate a decision of the supervisor."""
        now = time.monotonic()
        self._read_facts(now)
        _log.log(logging.WARNING if log.topic is Topic.EVENT else logging.INFO, "%s", printable(log.text))
        if log.topic is Topic.RESULT:
            self._account.closing_remarks.append(log.text)
        elif log.topic is Topic.ABANDONED:
            log_lines(self._narrator.on_abandoned(log.group, log.exit_text))
        elif log.topic is Topic.AGENT_RESTART:
            fact = Interrupted(f"its agent {predicate(log.exit_text)}", log.step, [])
            log_lines(self._narrator.on_fact(log.group, fact, now))

    def _read_facts(self, now: float) -> None:
        while self._facts:
            replica, fact = self._facts.popleft()
            log_lines(self._narrator.on_fact(replica, fact, now))
            if isinstance(fact, Diagnosed) and fact.text:
                self._recorder.explain(replica, fact.text, culprits=fact.hosts)
            elif isinstance(fact, Interrupted) and fact.is_hang:
                self._recorder.explain(replica, fact.text, undetected_s=fact.undetected_s)
            elif isinstance(fact, Interrupted) and fact.is_failure and fact.step is None:
                self._recorder.failed_to_start(replica, fact.text, now - self._started_at.get(replica, now))
            # The ranks of a node that is leaving can fail because their peers were terminated.
            elif isinstance(fact, Interrupted) and fact.hosts and not (self._is_stopping and fact.is_failure):
                self._recorder.terminated(replica, fact.hosts, fact.text, is_failure=fact.is_failure)
            elif isinstance(fact, Started):
                self._started_at[replica] = now


def _as_departure(fact: Fact) -> Fact:
    """A training replica that loses a node on request has left the job, like a replica with one node."""
    if isinstance(fact, Interrupted) and fact.has_node_left and fact.step is not None:
        return fact._replace(text=f"the launcher on {join_names(fact.hosts)} stopped", is_failure=False)
    return fact
