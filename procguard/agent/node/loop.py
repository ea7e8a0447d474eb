"""Performs the effects of the node's state machine, and exchanges its status with the lighthouse.

With ``--replicas``, ``launcher`` runs one ``NodeLoop`` while the node has a rank. Each replica group on the
node has an *agent*, a thread that runs its workers. The loop polls the agents' progress and their *departure
files*, in which a trainer records why it has left the job. Exits of agents and signal numbers arrive through
a queue.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import Empty, Queue
from tempfile import TemporaryDirectory

from procguard.agent.discovery.hosting_thread import HostingThread
from procguard.agent.group.signals import handled_signals
from procguard.agent.launch import run_group
from procguard.agent.link import STDERR_FD, STDOUT_FD, GroupLink
from procguard.agent.node import machine
from procguard.agent.node.group_thread import (
    GroupEnded,
    GroupThread,
    group_plan,
    group_variables,
    line_prefix,
)
from procguard.agent.node.machine import AgentStatus, NodeMachine
from procguard.agent.plan import GroupPlacement, JobPlan
from procguard.agent.workers.output import Sink, Tee
from procguard.agent.workers.standby import Standby
from procguard.client.departure import read_departure
from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.env import NARRATED, PREPARED_SUFFIX, Address
from procguard.errors import LighthouseUnreachable
from procguard.exit_codes import SIGNAL_BASE, STOPPED
from procguard.process.manager import ProcessManager
from procguard.process.stop_signals import stop_signals
from procguard.report.console.events import Log
from procguard.report.console.groups import GroupConsole
from procguard.report.console.launch import LaunchConsole
from procguard.transport.base import MemberTransport
from procguard.wire.codec import encode, try_decode
from procguard.wire.outcome_messages import LaunchStatus, OutcomeView

_log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
JOIN_TIMEOUT_S = 600.0
"""How long a node waits for the lighthouse, which node 0 may not have started yet."""
WAITING_LOG_S = 10.0
ANSWER_WAIT_S = 0.05
RECONNECT_S = 2.5
RECEIVE_MAX = 100


class NodeLoop:
    """Starts and stops agents for the ``NodeMachine`` state machine. Each agent restarts its own workers."""

    def __init__(
        self,
        plan: JobPlan,
        console: LaunchConsole,
        lighthouse: Address,
        stack: ExitStack,
        standbys: Sequence[Standby] = (),
    ) -> None:
        self._plan = plan
        self._console = console
        self._lighthouse = lighthouse
        self._stop_signals, self._forwarded_signals = handled_signals(plan)
        self._is_stopping = False
        self._running: set[str] = set()
        self._inherited: OutcomeView | None = None
        self._inbox: Queue[GroupEnded | int] = Queue()
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_replicas_")))
        self._tee = Tee()
        stack.callback(self._tee.close)
        stack.callback(self._tee.flush_and_close_files)
        self._placements = {str(placement.replica): placement for placement in plan.placements}
        self._streams = {
            name: {fd: self._open_prefixed_pipe(name, fd) for fd in (STDOUT_FD, STDERR_FD)}
            for name in self._placements
        }
        self._standbys = dict(zip(self._placements, standbys, strict=False))
        self._threads: dict[str, GroupThread] = {}
        """The latest run of each group's agent."""
        assert self._console.recorder is not None
        self._console.has_peers = plan.max_nodes > 1
        self.links: dict[str, GroupLink] = {}
        self._group_console = GroupConsole(self._console, self._console.recorder, self._placements.keys())
        self._processes = stack.enter_context(ProcessManager())
        stack.callback(self._stop_groups)
        self._began_at = time.monotonic()
        self._logged_at = self._began_at
        self._machine = NodeMachine(plan, list(self._placements), self._began_at)

    def run(self, reporter: Reporter, hosting: HostingThread | None) -> int | None:
        """Return the exit code, or None if another node has taken this node's rank."""
        with stop_signals(self._on_signal, self._stop_signals | self._forwarded_signals):
            while True:
                if hosting is not None:
                    self._follow(hosting)
                if hosting is not None and self._has_lost_rank(hosting):
                    self._stop_groups()  # without a report, because these groups are now another node's
                    return SIGNAL_BASE + signal.SIGTERM if self._is_stopping else None
                for name in self._running:
                    self._observe(name)
                reporter.exchange(self._machine)
                for effect in self._machine.step(time.monotonic()):
                    if isinstance(effect, machine.Exit):
                        return self._finish(effect)
                    self._perform(effect)
                self._group_console.poll(is_stopping=self._is_stopping or self._machine.outcome.is_final)
                self._console.collect_internal_errors()
                self._update_links()
                self._check_join_timeout(reporter)
                with suppress(Empty):
                    self._handle_event(self._inbox.get(timeout=POLL_INTERVAL_S))

    def _finish(self, effect: machine.Exit) -> int:
        self._console.step = self._machine.final_step
        self._console.has_left = effect.has_left
        self._console.is_stopped |= effect.code == STOPPED
        # If a group could not save its last snapshot, ``relaunch_step`` is the older checkpoint from which
        # the next launch would resume. Otherwise it is None.
        steps = [thread.link.console.relaunch_step for thread in self._threads.values()]
        if steps and None not in steps:  # one replica's checkpoint serves them all
            self._console.relaunch_step = max(filter(None, steps), default=0)
        self._console.finish_report(effect.code)
        self._group_console.poll(is_stopping=True, is_ending=True)
        return effect.code

    def _observe(self, name: str) -> None:
        path = self._departure_file(name)
        has_trainer = path.with_suffix(PREPARED_SUFFIX).exists()
        status = AgentStatus(*self._threads[name].link.progress, read_departure(path), has_trainer)
        self._machine.observe(name, status)

    def _departure_file(self, name: str) -> Path:
        return self._directory / f"{name}.departure"

    def _follow(self, hosting: HostingThread) -> None:
        """Exchange facts with the state machine that decides which node hosts the lighthouse."""
        state = hosting.state
        # The lighthouse considers which nodes hold the newest state when it assigns node ranks.
        state.held_step = self._machine.held_step
        # These delay the exit: the host leaves last, and a success must first reach the checkpoint directory.
        self._machine.hosts_lighthouse = state.is_serving
        self._machine.awaits_recorded_success = state.awaits_recorded_success
        # A faulty host may leave early if another node can host, and no --node-rank keeps a spare out.
        self._machine.has_successor = self._plan.is_rank_assigned and bool(
            state.answer and state.answer.has_successor
        )
        # A lighthouse that is gone has left the job's outcome in the checkpoint directory.
        if state.inherited_outcome is not None and state.inherited_outcome != self._inherited:
            self._inherited = state.inherited_outcome
            self._machine.inherit(self._inherited)

    def _has_lost_rank(self, hosting: HostingThread) -> bool:
        """Return whether a spare has taken this node's rank, because this node was silent for too long."""
        return hosting.state.rank != self._plan.node_rank

    def _stop_groups(self) -> None:
        deadline = time.monotonic() + self._machine.stop_timeout_s
        for name in self._running:
            self._perform(machine.StopAgent(name))
        while self._running and time.monotonic() < deadline:
            with suppress(Empty):
                self._handle_event(self._inbox.get(timeout=POLL_INTERVAL_S))
        for name in self._running:
            self._perform(machine.StopAgent(name, force=True))
        self._running.clear()

    def _open_prefixed_pipe(self, name: str, fd: int) -> int:
        """Return the write end of a pipe whose lines are copied to ``fd`` with a ``[replica N]`` prefix.

        It stays open, because an abandoned agent would write to the next file that gets its number.
        """
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        self._tee.follow_open(os.fdopen(reader, "rb", buffering=0), line_prefix(name), [Sink(fd)])
        return writer

    def _handle_event(self, event: GroupEnded | int) -> None:
        if isinstance(event, int):
            self._handle_signal(event)
            return
        name = event.thread.link.replica
        # A thread that was killed reports its end twice, perhaps after its successor has started.
        if name in self._running and event.thread is self._threads[name]:
            self._running.discard(name)
            self._observe(name)
            self._machine.agent_exited(name, event.exit_code, event.text)

    def _on_signal(self, number: int) -> None:
        """Queue a signal, and stop the agents immediately unless it is only forwarded.

        This runs on the signal-handling thread.

        A scheduler signals the workers too. The agents must hear of that before they see the workers exit.
        """
        self._inbox.put(number)
        if number not in self._forwarded_signals:
            for thread in tuple(self._threads.values()):
                thread.stop(number)

    def _handle_signal(self, number: int) -> None:
        threads = [self._threads[name] for name in self._running]
        if number in self._forwarded_signals:
            self._machine.has_forwarded_signal = True
            for thread in threads:
                thread.forward(number)
            return
        self._console.stop(number)
        self._machine.signaled(number)
        for thread in threads:
            thread.stop(number)  # it may have started since ``_on_signal``
            if self._is_stopping:
                thread.kill("a second stop signal")
        self._is_stopping = True

    def _perform(self, effect: machine.StartAgent | machine.StopAgent | Log) -> None:
        if isinstance(effect, Log):
            self._group_console.add(effect)
        elif isinstance(effect, machine.StartAgent):
            self._start(effect.group, self._placements[effect.group])
        elif effect.force:
            self._threads[effect.group].kill("the group did not stop in time")
        else:
            # Avoid SIGTERM, which can make the workers save a checkpoint that the ended job does not need.
            self._threads[effect.group].stop(signal.SIGHUP)

    def _start(self, name: str, placement: GroupPlacement) -> None:
        plan = self._plan
        departure_file = self._departure_file(name)
        variables = group_variables(plan, placement, self._lighthouse, os.environ)
        link = GroupLink(
            replica=name,
            variables=variables | {"PROCGUARD_DEPARTURE_FILE": str(departure_file), NARRATED.name: "1"},
            streams=self._streams[name],
            processes=self._processes,
            console=LaunchConsole(relay=partial(self._group_console.post, name)),
            departure_file=departure_file,
            job_nodes=plan.max_nodes,
            first_gpu=plan.gpus.index(placement.gpus[0]) if placement.gpus else 0,
        )
        self.links[name] = link
        own_plan = group_plan(plan, placement, self._lighthouse)
        standby = self._standbys.pop(name, None)
        run = partial(run_group, own_plan, link, standby)
        self._threads[name] = GroupThread(link, run, self._inbox.put, self._threads.get(name))
        self._running.add(name)

    def _update_links(self) -> None:
        with suppress(OSError):
            self._directory.mkdir(0o700, parents=True, exist_ok=True)  # a /tmp cleaner may have removed it
        for thread in self._threads.values():
            thread.link.has_job_ended = self._machine.forbids_restarts

    def _check_join_timeout(self, reporter: Reporter) -> None:
        """Explain and limit the wait before the first agent starts.

        Any reply with an outcome starts the agents. The lighthouse withholds the outcome only if the job has
        finished, and it cannot tell whether this node is late or begins another launch.
        """
        now = time.monotonic()
        if self._machine.has_started or self._is_stopping:
            return
        if now - self._began_at > JOIN_TIMEOUT_S:
            if reporter.has_received_status:
                raise LighthouseUnreachable(
                    f"the job at {self._lighthouse} has already finished, and its other nodes did not start "
                    f"within {JOIN_TIMEOUT_S:g} s; to run it again, start procguard-run on every node"
                )
            raise LighthouseUnreachable(explain_unreachable(str(self._lighthouse), JOIN_TIMEOUT_S))
        if now - self._logged_at > WAITING_LOG_S:
            self._logged_at = now
            if reporter.has_received_status:
                _log.warning(
                    "The job has already finished. Waiting for the other nodes, in case it runs again"
                )
            else:
                _log.warning("Still waiting for the lighthouse at %s", self._lighthouse)


class Reporter:
    """A connection to the lighthouse that never blocks for longer than ``ANSWER_WAIT_S``."""

    def __init__(self, transport: MemberTransport) -> None:
        self._transport = transport
        self._received_at = time.monotonic()
        self.has_received_status = False

    def exchange(self, node: NodeMachine) -> None:
        """Send the node's report to the lighthouse, and pass the replies to its state machine."""
        if time.monotonic() - self._received_at > RECONNECT_S:
            self._received_at = time.monotonic()
            self._transport.reconnect()
        self._transport.send(encode(node.report()))
        self._transport.wait(ANSWER_WAIT_S)
        for frame in self._transport.receive(RECEIVE_MAX):
            self._received_at = time.monotonic()
            if isinstance(message := try_decode(frame), LaunchStatus):
                self.has_received_status = True
                node.receive(message, self._received_at)

    def close(self) -> None:
        if time.monotonic() - self._received_at > 10 * ANSWER_WAIT_S or not self.has_received_status:
            self._transport.reconnect()  # discard unsent reports so that close() does not block
        self._transport.close()
