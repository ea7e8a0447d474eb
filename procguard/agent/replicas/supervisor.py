"""Runs one agent (``procguard-run``, the torchrun replacement) for each replica group on this node.

The replica groups form quorums through a coordination server, the *lighthouse*. Node 0 starts one unless the
job uses an external lighthouse.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from tempfile import TemporaryDirectory
from typing import NamedTuple

from procguard.agent.command_line.options import CommandLine
from procguard.agent.embedded_lighthouse import EmbeddedLighthouse
from procguard.agent.failures import exit_code_of
from procguard.agent.files.console import STDERR_FD, STDOUT_FD
from procguard.agent.files.tee import Sink, Tee
from procguard.agent.launch import shutdown_timeout
from procguard.agent.replicas import core, link
from procguard.agent.replicas.core import AgentStatus, Supervision
from procguard.agent.replicas.job import Job, group_command, group_environment, parse_job
from procguard.agent.replicas.layout import GroupPlacement
from procguard.agent.replicas.link import SupervisorLink
from procguard.agent.replicas.reporter import Reporter
from procguard.agent.watch.health_port import report_healthy
from procguard.client.departure import read_departure
from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.env import LIGHTHOUSE_PORT, Address, TrainerSettings
from procguard.errors import ConfigError, LighthouseUnreachable
from procguard.process.events import WorkerEnded, WorkerEvent
from procguard.process.exits import Stop, StopReason
from procguard.process.manager import Output, ProcessManager
from procguard.process.stop_signals import stop_signals
from procguard.system.logs import printable
from procguard.system.proc import process_name
from procguard.system.signals import signal_number
from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.keys import MemberKeys

_log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
PORT_ATTEMPTS_MAX = 100
JOIN_TIMEOUT_S = 600.0
"""How long a node waits for the lighthouse, which node 0 may not have started yet."""
WAITING_LOG_S = 10.0
LINGER_S = 2.0
"""How long the lighthouse stays up after the job ends, so that the other nodes can read the result."""
AGENT_EXIT_GRACE_S = 5.0


def run_replicas(line: CommandLine, environment: Mapping[str, str]) -> int:
    """Run this node's replica groups until all have exited, and return the exit code."""
    job = parse_job(line, environment)
    with ExitStack() as stack:
        stack.enter_context(report_healthy(environment))
        address = job.external_lighthouse
        if address is None:  # the embedded lighthouse does not use authentication
            environment = {key: value for key, value in environment.items() if key != "PROCGUARD_KEYS"}
            port = job.port or (_free_port() if job.nodes == 1 else LIGHTHOUSE_PORT)
            address = Address(job.host, port)
        if job.hosts_lighthouse:
            bind = "127.0.0.1" if job.nodes == 1 else "::" if ":" in job.host else "0.0.0.0"
            stack.callback(EmbeddedLighthouse(address.port, bind).close)
            _log.warning("Started a lighthouse. Inspect it with: procguard status --lighthouse %s", address)
        transport = ZmqMemberTransport(address.host, address.port, _load_auth_keys(job, environment))
        reporter = stack.enter_context(closing(Reporter(transport)))
        code = Supervisor(job, line, address, environment, stack).run(reporter)
        if job.hosts_lighthouse and job.nodes > 1:
            time.sleep(LINGER_S)
        return code


class _Group(NamedTuple):
    environment: Mapping[str, str]
    output: Output
    link: SupervisorLink
    departure_file: Path

    def status(self) -> AgentStatus:
        return AgentStatus(*self.link.read(), read_departure(self.departure_file))


class Supervisor:
    """Starts and stops agents for the ``Supervision`` state machine. Each agent restarts its own workers."""

    def __init__(
        self,
        job: Job,
        line: CommandLine,
        lighthouse: Address,
        environment: Mapping[str, str],
        stack: ExitStack,
    ) -> None:
        self._lighthouse = lighthouse
        self._stop_signals = _parse_signals(line.options["signals_to_handle"])
        self._forwarded_signals = _parse_signals(line.options["forward_signals"])
        self._is_stopping = False
        self._inbox: SimpleQueue[WorkerEvent | int] = SimpleQueue()
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_replicas_")))
        self._tee = Tee()
        stack.callback(self._tee.close)
        stack.callback(self._tee.flush_and_close_files)
        self._groups: dict[str, _Group] = {}
        for placement in job.placements:
            path, departure = (
                self._directory / f"{placement.replica}.{kind}" for kind in ("json", "departure")
            )
            variables = group_environment(job, placement, lighthouse, environment)
            variables |= {link.STATUS_PATH_VARIABLE: str(path), "PROCGUARD_DEPARTURE_FILE": str(departure)}
            stdout, stderr = (self._open_prefixed_pipe(placement, fd, stack) for fd in (STDOUT_FD, STDERR_FD))
            output = Output(stdout, stderr, True)
            self._groups[str(placement.replica)] = _Group(variables, output, SupervisorLink(path), departure)
        self._manager = stack.enter_context(ProcessManager())
        self._manager.subscribe(self._inbox.put)
        for placement in job.placements:
            command = (
                sys.executable,
                "-m",
                "procguard.agent",
                *group_command(job, placement, line, lighthouse),
            )
            config = {"command": command, "on_supervisor_death": "kill"}
            self._manager.register_worker_config(str(placement.replica), config)
        stop_timeout_s = shutdown_timeout(line.options["shutdown_timeout"], environment) + AGENT_EXIT_GRACE_S
        settings = core.Settings(
            job.job_id,
            job.launch_id,
            job.replicas,
            list(self._groups),
            job.nodes,
            job.node_rank,
            job.has_per_node_launch_id,
            job.hosts_lighthouse,
            job.max_restarts,
            job.reset_on_progress,
            stop_timeout_s,
            job.quorum_timeout_s,
        )
        self._began_at = self._logged_at = time.monotonic()
        self._core = Supervision(settings, self._began_at)

    def run(self, reporter: Reporter) -> int:
        with stop_signals(self._inbox.put, self._stop_signals | self._forwarded_signals):
            while True:
                for name, group in self._groups.items():
                    self._core.observe(name, group.status())
                reporter.exchange(self._core)
                for effect in self._core.step(time.monotonic()):
                    if isinstance(effect, core.Exit):
                        return effect.code
                    self._perform(effect)
                self._update_no_restart_marker()
                self._check_join_timeout(reporter)
                with suppress(Empty):
                    self._handle_event(self._inbox.get(timeout=POLL_INTERVAL_S))

    def _open_prefixed_pipe(self, placement: GroupPlacement, fd: int, stack: ExitStack) -> int:
        """Return the write end of a pipe whose lines are copied to ``fd`` with a ``[replica N]`` prefix."""
        reader, writer = os.pipe()
        stack.callback(os.close, writer)
        os.set_blocking(reader, False)
        self._tee.follow_open(
            os.fdopen(reader, "rb", buffering=0), f"[replica {placement.replica}] ", [Sink(fd)]
        )
        return writer

    def _handle_event(self, event: WorkerEvent | int) -> None:
        if isinstance(event, int):
            self._handle_signal(event)
        elif isinstance(event, WorkerEnded):
            self._core.observe(event.worker_id, self._groups[event.worker_id].status())
            self._core.agent_exited(event.worker_id, exit_code_of(event.exit), event.exit.text)

    def _handle_signal(self, number: int) -> None:
        is_second = self._is_stopping and number not in self._forwarded_signals
        if number not in self._forwarded_signals:
            self._is_stopping = True
            self._core.signaled(number)
        for name in self._groups:
            if is_second:
                self._manager.begin_stop(name, Stop(StopReason.SHUTDOWN, "a second stop signal"), force=True)
            else:
                self._manager.kill_worker(name, number)

    def _perform(self, effect: core.StartAgent | core.StopAgent | core.Log) -> None:
        if isinstance(effect, core.Log):
            _log.warning("%s", printable(effect.text))
        elif isinstance(effect, core.StartAgent):
            group = self._groups[effect.group]
            group.link.clear()
            self._manager.begin_start(effect.group, 0.0, group.environment, group.output).result()
        elif effect.force:
            self._manager.begin_stop(effect.group, Stop(StopReason.SHUTDOWN, "the job has ended"), force=True)
        else:
            # Avoid SIGTERM, which can make the workers save a checkpoint that the ended job does not need.
            self._manager.kill_worker(effect.group, signal.SIGHUP)

    def _update_no_restart_marker(self) -> None:
        with suppress(OSError):
            self._directory.mkdir(mode=0o700, exist_ok=True)  # a /tmp cleaner may have removed the directory
            if self._core.forbids_restarts:
                (self._directory / link.FINISHED_MARKER).touch()
            else:
                (self._directory / link.FINISHED_MARKER).unlink(missing_ok=True)

    def _check_join_timeout(self, reporter: Reporter) -> None:
        now = time.monotonic()
        if self._core.has_started or self._is_stopping:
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


def _load_auth_keys(job: Job, environment: Mapping[str, str]) -> MemberKeys | None:
    """Load the keys for authenticating to the lighthouse. A single-node job may run without them."""
    path = TrainerSettings.read(environment).keys
    for placement in job.placements:
        with suppress(ConfigError):
            return member_keys(path, str(placement.replica))
    with suppress(*([ConfigError] if job.nodes == 1 else [])):
        return member_keys(path, process_name(os.getpid()))
    return None


def _parse_signals(names: str) -> set[int]:
    return {signal_number(name.strip(), "signal") for name in names.split(",") if name.strip()}


def _free_port() -> int:
    """Find two consecutive free ports for the lighthouse, and return the lower one."""
    for port in range(LIGHTHOUSE_PORT, LIGHTHOUSE_PORT + 2 * PORT_ATTEMPTS_MAX, 2):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port
    return LIGHTHOUSE_PORT
