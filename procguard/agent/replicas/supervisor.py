"""Runs one ``procguard-run`` agent for each replica group on this node."""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from tempfile import TemporaryDirectory

import msgspec

from procguard.agent.command_line.options import CommandLine
from procguard.agent.embedded_lighthouse import EmbeddedLighthouse
from procguard.agent.failures import exit_code_of
from procguard.agent.files.console import STDERR_FD, STDOUT_FD
from procguard.agent.files.tee import Sink, Tee
from procguard.agent.replicas import link
from procguard.agent.replicas.core import Completion, GroupStatus
from procguard.agent.replicas.job import Job, describe_job, group_command, group_environment
from procguard.agent.replicas.layout import Share
from procguard.agent.replicas.link import SupervisorLink
from procguard.agent.watch.health_port import well_meanwhile
from procguard.client.rendezvous.connect import connect
from procguard.env import LIGHTHOUSE_PORT, Address
from procguard.errors import SignalException
from procguard.exit_codes import DONE, SIGNAL_BASE
from procguard.process.events import WorkerEnded, WorkerEvent
from procguard.process.exits import Stop, StopReason
from procguard.process.manager import Output, ProcessManager
from procguard.process.stop_signals import stop_signals
from procguard.system.signals import signal_name, signal_number
from procguard.wire.rendezvous_messages import RunLimits

_log = logging.getLogger(__name__)

LOOK_INTERVAL_S = 0.25
PORT_ATTEMPTS_MAX = 100
JOIN_TIMEOUT_S = 600.0
"""How long a node waits for the lighthouse, which node 0 may not have started yet."""

Exchange = Callable[[Mapping[str, GroupStatus]], Mapping[str, GroupStatus]]


def run_replicas(line: CommandLine, environment: Mapping[str, str]) -> int:
    """Run this node's groups until all have exited, and return the exit code. Raises ``ProcGuardError``."""
    job = describe_job(line, environment)
    with ExitStack() as stack:
        stack.enter_context(well_meanwhile(environment))
        own, address = None, job.external
        if address is None:
            port = job.port or (_free_port() if job.nodes == 1 else LIGHTHOUSE_PORT)
            address = Address(job.host, port)
            if job.node_rank == 0:
                bind = "127.0.0.1" if job.nodes == 1 else "::" if ":" in job.host else "0.0.0.0"
                own = stack.enter_context(EmbeddedLighthouse(port, bind, outlives_members=job.nodes > 1))
                _log.warning(
                    "Started a lighthouse. Inspect it with: procguard status --lighthouse %s", address
                )
        if job.external is None:  # a lighthouse started here has no keys
            environment = {key: value for key, value in environment.items() if key != "PROCGUARD_KEYS"}
        exchange = _connect_nodes(job, address, environment, stack) if job.nodes > 1 else dict
        return Supervisor(job, line, address, environment, stack).run(exchange, own)


@dataclass
class _Group:
    share: Share
    environment: Mapping[str, str]
    output: Output
    link: SupervisorLink
    agent_restarts: int = 0
    exit_code: int | None = None
    is_obsolete: bool = False

    @property
    def status(self) -> GroupStatus:
        attempt, step = self.link.read()
        return GroupStatus(attempt > 1 or self.agent_restarts > 0, step, self.exit_code)


class Supervisor:
    """Each agent restarts its own workers. This restarts a killed agent, and ends the job."""

    def __init__(
        self,
        job: Job,
        line: CommandLine,
        lighthouse: Address,
        environment: Mapping[str, str],
        stack: ExitStack,
    ) -> None:
        self._job = job
        self._stopping = _numbers(line.options["signals_to_handle"])
        self._forwarded = _numbers(line.options["forward_signals"])
        self._signal: int | None = None
        self._inbox: SimpleQueue[WorkerEvent | int] = SimpleQueue()
        self._completion = Completion()
        self._failures: list[int] = []
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_replicas_")))
        self._tee = Tee()
        stack.callback(self._tee.close)
        stack.callback(self._tee.end_all)
        self._groups: dict[str, _Group] = {}
        for share in job.shares:
            name = f"replica-{share.replica}.{share.node_rank}"
            path = self._directory / f"{share.replica}.json"
            variables = {**group_environment(job, share, lighthouse, environment), link.VARIABLE: str(path)}
            stdout, stderr = (self._prefixed(share, fd, stack) for fd in (STDOUT_FD, STDERR_FD))
            self._groups[name] = _Group(share, variables, Output(stdout, stderr, True), SupervisorLink(path))
        self._manager = stack.enter_context(ProcessManager())
        self._manager.subscribe(self._inbox.put)
        for name, group in self._groups.items():
            command = (
                sys.executable,
                "-m",
                "procguard.agent",
                *group_command(job, group.share, line, lighthouse),
            )
            self._manager.register_worker_config(name, {"command": command, "on_supervisor_death": "kill"})

    def run(self, exchange: Exchange, lighthouse: EmbeddedLighthouse | None) -> int:
        """Return the exit code once this node's groups have exited."""
        with stop_signals(self._inbox.put, self._stopping | self._forwarded):
            for name in self._groups:
                self._start(name)
            while True:
                with suppress(Empty):
                    self._take(self._inbox.get(timeout=LOOK_INTERVAL_S))
                if lighthouse and self._signal is None and lighthouse.keep_running():
                    _log.warning("Restarted the lighthouse, which was killed")
                self._update(exchange({name: group.status for name, group in self._groups.items()}))
                if all(group.exit_code is not None for group in self._groups.values()):
                    return self._result()

    def _prefixed(self, share: Share, fd: int, stack: ExitStack) -> int:
        reader, writer = os.pipe()
        stack.callback(os.close, writer)
        os.set_blocking(reader, False)
        self._tee.follow_open(os.fdopen(reader, "rb", buffering=0), f"[replica {share.replica}] ", [Sink(fd)])
        return writer

    def _start(self, name: str) -> None:
        group = self._groups[name]
        group.link.clear()
        self._manager.begin_start(name, 0.0, group.environment, group.output).result()

    def _take(self, event: WorkerEvent | int) -> None:
        if isinstance(event, int):
            self._signaled(event)
        elif isinstance(event, WorkerEnded):
            group, code = self._groups[event.worker_id], exit_code_of(event.exit)
            may_restart = self._signal is None and not self._completion.has_finished
            if code < 0 and may_restart and group.agent_restarts < self._job.max_restarts:
                _log.warning("Restarting the agent of replica %d: %s", group.share.replica, event.exit.text)
                group.agent_restarts += 1
                self._start(event.worker_id)
                return
            group.exit_code = code if code >= 0 else SIGNAL_BASE - code
            if code and not group.is_obsolete and self._signal is None:
                self._failures.append(group.exit_code)
                _log.warning("Replica %d failed with exit code %d", group.share.replica, group.exit_code)

    def _signaled(self, number: int) -> None:
        is_second = self._signal is not None and number not in self._forwarded
        if number not in self._forwarded:
            self._signal = self._signal or number
        for name in self._groups:
            if is_second:
                self._manager.begin_stop(name, Stop(StopReason.SHUTDOWN, "a second stop signal"), force=True)
            else:
                self._manager.kill_worker(name, number)

    def _update(self, statuses: Mapping[str, GroupStatus]) -> None:
        obsolete = self._completion.step(statuses, time.monotonic())
        marker = self._directory / link.FINISHED
        if self._completion.has_finished:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)
        for name in obsolete:
            if (group := self._groups.get(name)) and not group.is_obsolete:
                group.is_obsolete = True
                _log.warning("Stopping replica %d: the job finished before it recovered", group.share.replica)
                self._manager.kill_worker(name, signal.SIGHUP)  # SIGTERM may request a checkpoint

    def _result(self) -> int:
        if self._signal is not None:
            raise SignalException(f"received {signal_name(self._signal)}", self._signal)
        if not self._completion.has_finished:
            # A drained group succeeds on its own node, and the other nodes decide the job's result.
            return self._failures[0] if self._failures else DONE
        if self._failures:
            _log.warning("The job finished, but %d of the replicas on this node failed", len(self._failures))
        return DONE


def _connect_nodes(
    job: Job, lighthouse: Address, environment: Mapping[str, str], stack: ExitStack
) -> Exchange:
    """Return a function that trades this node's statuses for those of all nodes."""
    rendezvous = connect(
        str(lighthouse),
        f"{job.job_id}-replicas",
        RunLimits(1, job.nodes, 0.0, None),
        where_set="--rdzv-endpoint" if job.external else "--master-addr and --master-port",
        connect_timeout_s=JOIN_TIMEOUT_S,
        environ=environment,
    )
    stack.callback(rendezvous.leave)
    rendezvous.attend()

    def exchange(own: Mapping[str, GroupStatus]) -> Mapping[str, GroupStatus]:
        statuses: dict[str, GroupStatus] = {}
        for note in rendezvous.share("replicas", msgspec.json.encode(own)) or ():
            with suppress(msgspec.DecodeError):
                statuses |= msgspec.json.decode(note, type=dict[str, GroupStatus])
        return {**statuses, **own}

    return exchange


def _numbers(names: str) -> set[int]:
    return {signal_number(name.strip(), "signal") for name in names.split(",") if name.strip()}


def _free_port() -> int:
    """Prefer the lighthouse's default port. It also needs the next one."""
    for port in range(LIGHTHOUSE_PORT, LIGHTHOUSE_PORT + 2 * PORT_ATTEMPTS_MAX, 2):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port
    return LIGHTHOUSE_PORT
