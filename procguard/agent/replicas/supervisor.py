"""The loop of ``procguard-run --replicas``, which runs one agent for each replica group on this node.

The replica groups form quorums through a coordination server, the *lighthouse*. One of the nodes hosts it,
unless the job uses an external lighthouse.
"""

from __future__ import annotations

import logging
import os
import shlex
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from queue import Empty, Queue
from tempfile import TemporaryDirectory

from procguard.agent.command_line.options import CommandLine
from procguard.agent.files.tee import Sink, Tee
from procguard.agent.hosting.thread import HostingThread, recording
from procguard.agent.launch import run_group, shutdown_timeout
from procguard.agent.link import STDERR_FD, STDOUT_FD, GroupLink
from procguard.agent.narration.account import Account
from procguard.agent.narration.supervised import ReplicaAccount
from procguard.agent.narration.wording import counted
from procguard.agent.replicas import core
from procguard.agent.replicas.budget import RestartBudget
from procguard.agent.replicas.core import AgentStatus, Supervision
from procguard.agent.replicas.group import GroupEnded, GroupThread, line_prefix
from procguard.agent.replicas.job import Job, group_config, group_environment, parse_job
from procguard.agent.replicas.layout import GroupPlacement
from procguard.agent.replicas.reporter import Reporter
from procguard.agent.replicas.seat import (
    has_finished,
    late_exit_code,
    presence_after,
    spare_exit_code,
    start_hosting,
    unsaved_exit_code,
    wait_for_seat,
)
from procguard.agent.warm.standby import Standby
from procguard.agent.watch.health_port import report_healthy
from procguard.client.departure import read_departure
from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.env import NARRATED, PREPARED_SUFFIX, Address, TrainerSettings
from procguard.errors import ConfigError, LighthouseUnreachable, SignalException
from procguard.exit_codes import DONE, SIGNAL_BASE, STOPPED
from procguard.process.manager import ProcessManager
from procguard.process.stop_signals import stop_signals
from procguard.report.recorder import Recorder
from procguard.system.proc import process_name
from procguard.system.signals import signal_name, signal_number
from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.keys import MemberKeys
from procguard.wire.messages import LeaveReason
from procguard.wire.outcome_messages import OutcomeView

_log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
JOIN_TIMEOUT_S = 600.0
"""How long a node waits for the lighthouse, which node 0 may not have started yet."""
WAITING_LOG_S = 10.0
LINGER_S = 2.0
"""How long the lighthouse stays up after the job ends, so that the other nodes can read the result."""
AGENT_EXIT_GRACE_S = 5.0


def run_replicas(line: CommandLine, command: tuple[str, ...], environment: Mapping[str, str]) -> int:
    """Run this node's replica groups until all have exited, and return the exit code."""
    job = parse_job(line, command, environment)
    with report_healthy(environment):
        if job.external_lighthouse is not None:
            return _run_with_external_lighthouse(job, line, job.external_lighthouse, environment)
        while True:
            with _interruptible(line) as pause:
                code = late_exit_code(job, line, environment, pause) if job.is_named_launch else None
            if code is not None:
                return code
            with closing(start_hosting(job, line, environment)) as hosting, suppress(_ArrivedLate):
                code = _run_when_seated(job, line, environment, hosting)
                Account.current().finish_report(code)
                hosting.close(presence_after(code), LINGER_S if job.nodes > 1 else 0.0)
                return code


def _run_with_external_lighthouse(
    job: Job, line: CommandLine, address: Address, environment: Mapping[str, str]
) -> int:
    keys = _load_auth_keys(job, environment)
    with recording(line.options["checkpoint_dir"] or "", is_writer=lambda: job.node_rank == 0) as recorder:
        recorder.follow(lambda: ZmqMemberTransport(address.host, address.port, keys), job.job_id)
        _open_account(job, line, address, recorder, is_serving=False)
        code = _supervise(job, line, address, environment, None)
        assert code is not None
        Account.current().finish_report(code)
        return code


def _open_account(
    job: Job, line: CommandLine, address: Address, recorder: Recorder, *, is_serving: bool
) -> None:
    account, where = Account.current(), socket.gethostname() if job.nodes == 1 else f"{job.nodes} nodes"
    text = f"Running {os.path.basename(line.script)} with {counted(job.replicas, 'replica')} on {where}"
    has_address = job.host or job.external_lighthouse
    option = (
        ["--lighthouse", str(address)]
        if has_address
        else ["--checkpoint-dir", line.options["checkpoint_dir"]]
    )
    account.recorder = recorder
    account.open(
        f"{text}. Started a lighthouse" if is_serving else text, shlex.join(["procguard", "status", *option])
    )


class _ArrivedLate(Exception):
    """The launch finished while this node was joining it."""


@contextmanager
def _interruptible(line: CommandLine) -> Iterator[Callable[[float], None]]:
    """Yield a ``sleep`` function that raises ``SignalException`` on a stop signal."""
    stops, forwarded = (_parse_signals(line.options[key]) for key in ("signals_to_handle", "forward_signals"))
    signals: Queue[int] = Queue()

    def pause(seconds: float) -> None:
        with suppress(Empty):
            if (number := signals.get(timeout=seconds)) not in forwarded:
                raise SignalException(f"received {signal_name(number)}", number)

    with stop_signals(signals.put, stops | forwarded):
        yield pause
    pause(0.0)


def _run_when_seated(
    job: Job, line: CommandLine, environment: Mapping[str, str], hosting: HostingThread
) -> int:
    """Run the replica groups of whichever node rank this node has, and wait as a spare while it has none."""

    def pause_unless_late(seconds: float) -> None:
        answer = None if hosting.state.has_joined else hosting.state.answer
        if job.is_named_launch and answer is not None and has_finished(answer.outcome):
            raise _ArrivedLate
        pause(seconds)

    while True:
        with ExitStack() as stack:
            standbys: list[Standby] = []
            with _interruptible(line) as pause:
                address = hosting.wait_until_joined(pause_unless_late)
                _open_account(job, line, address, hosting.recorder, is_serving=hosting.state.is_serving)
                name = hosting.state.job
                job = replace(job, job_id=job.job_id or name, launch_id=job.launch_id or name)
                on_spare = partial(_start_standbys, job, line, address, environment, standbys, stack)
                if (rank := wait_for_seat(hosting, pause, on_spare)) is None:
                    return spare_exit_code(hosting.state.outcome)
            job = job.at_rank(rank)
            if (code := _supervise(job, line, address, environment, hosting, standbys)) is not None:
                return code


def _start_standbys(
    job: Job,
    line: CommandLine,
    address: Address,
    environment: Mapping[str, str],
    standbys: list[Standby],
    stack: ExitStack,
) -> None:
    """With ``--warm-restart``, let a spare import ahead for each of the groups that it would run."""
    for placement in job.placements if line.options["warm_restart"] and not job.is_rank_fixed else ():
        provisional = {**environment, **group_environment(job, placement, address, environment)}
        standby = Standby(job.command, line.options["preload"] or (), provisional)
        standbys.append(stack.enter_context(closing(standby)))


def _supervise(
    job: Job,
    line: CommandLine,
    address: Address,
    environment: Mapping[str, str],
    hosting: HostingThread | None,
    standbys: Sequence[Standby] = (),
) -> int | None:
    with ExitStack() as stack:
        transport = ZmqMemberTransport(address.host, address.port, _load_auth_keys(job, environment))
        reporter = stack.enter_context(closing(Reporter(transport)))
        return Supervisor(job, line, address, environment, stack, standbys).run(reporter, hosting)


class Supervisor:
    """Starts and stops agents for the ``Supervision`` state machine. Each agent restarts its own workers."""

    def __init__(
        self,
        job: Job,
        line: CommandLine,
        lighthouse: Address,
        environment: Mapping[str, str],
        stack: ExitStack,
        standbys: Sequence[Standby] = (),
    ) -> None:
        self._job, self._environment = job, environment
        self._lighthouse, self._node_rank, self._is_rank_fixed = lighthouse, job.node_rank, job.is_rank_fixed
        self._stop_signals = _parse_signals(line.options["signals_to_handle"])
        self._forwarded_signals = _parse_signals(line.options["forward_signals"])
        self._is_stopping = False
        self._running: set[str] = set()
        self._is_named_launch = job.is_named_launch
        self._finished_at: dict[str, int] = {}
        """The step at which each group completed training, until the group exits successfully."""
        self._inherited: OutcomeView | None = None
        self._inbox: Queue[GroupEnded | int] = Queue()
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_replicas_")))
        self._tee = Tee()
        stack.callback(self._tee.close)
        stack.callback(self._tee.flush_and_close_files)
        self._placements = {str(placement.replica): placement for placement in job.placements}
        self._streams = {
            name: {fd: self._open_prefixed_pipe(name, fd) for fd in (STDOUT_FD, STDERR_FD)}
            for name in self._placements
        }
        self._standbys = dict(zip(self._placements, standbys, strict=False))
        self._threads: dict[str, GroupThread] = {}
        """The latest run of each group's agent."""
        self._account = Account.current()
        assert self._account.recorder is not None
        self._narration = ReplicaAccount(self._account, self._account.recorder, self._placements.keys())
        self._processes = stack.enter_context(ProcessManager())
        stack.callback(self._stop_groups)
        self._stop_timeout_s = (
            shutdown_timeout(line.options["shutdown_timeout"], environment) + AGENT_EXIT_GRACE_S
        )
        settings = core.Settings(
            job.job_id,
            job.launch_id,
            job.replicas,
            list(self._placements),
            job.nodes,
            job.node_rank,
            job.has_per_node_launch_id,
            max_restarts=job.max_restarts,
            reset_on_progress=job.reset_on_progress,
            stop_timeout_s=self._stop_timeout_s,
            quorum_timeout_s=job.quorum_timeout_s,
            has_one_writer=line.options["auto_prepare"],
        )
        self._began_at = self._logged_at = time.monotonic()
        self._core = Supervision(settings, self._began_at)

    def run(self, reporter: Reporter, hosting: HostingThread | None) -> int | None:
        """Return the exit code, or None if another node has taken this node's rank."""
        with stop_signals(self._on_signal, self._stop_signals | self._forwarded_signals):
            while True:
                if hosting is not None and not self._follow(hosting):
                    self._stop_groups()  # without a report, because these groups are now another node's
                    return SIGNAL_BASE + signal.SIGTERM if self._is_stopping else None
                for name in self._running:
                    self._observe(name)
                reporter.exchange(self._core)
                for effect in self._core.step(time.monotonic()):
                    if isinstance(effect, core.Exit):
                        return self._finish(
                            self._exit_code(effect.code, hosting.state.outcome if hosting else None)
                        )
                    self._perform(effect)
                self._narration.poll(is_stopping=self._is_stopping or self._core.outcome.is_final)
                self._update_links()
                self._check_join_timeout(reporter)
                with suppress(Empty):
                    self._handle_event(self._inbox.get(timeout=POLL_INTERVAL_S))

    def _finish(self, code: int) -> int:
        self._account.step = self._core.outcome.step
        self._account.is_stopped |= code == STOPPED
        self._account.finish_report(code)
        self._narration.poll(is_stopping=True, is_ending=True)
        return code

    def _observe(self, name: str) -> None:
        path = self._departure_file(name)
        has_trainer = path.with_suffix(PREPARED_SUFFIX).exists()
        status = AgentStatus(*self._threads[name].link.progress, read_departure(path), has_trainer)
        self._core.observe(name, status)
        if status.departure is not None and status.departure.reason is LeaveReason.FINISHED:
            self._finished_at[name] = status.departure.step

    def _departure_file(self, name: str) -> Path:
        return self._directory / f"{name}.departure"

    def _exit_code(self, code: int, outcome: OutcomeView | None) -> int:
        """In a named launch, another replica's success does not excuse a failed final save."""
        unsaved = [name for name, step in self._finished_at.items() if not outcome or step >= outcome.step]
        return unsaved_exit_code(unsaved) if self._is_named_launch and code == DONE and unsaved else code

    def _follow(self, hosting: HostingThread) -> bool:
        """Pass on what is known about the lighthouse's host. Return False if this node has lost its rank."""
        state = hosting.state
        self._core.hosts_lighthouse = state.is_serving
        self._core.has_successor = not self._is_rank_fixed and bool(
            state.answer and state.answer.has_successor
        )
        if state.inherited_outcome is not None and state.inherited_outcome != self._inherited:
            self._inherited = state.inherited_outcome
            self._core.inherit(self._inherited)
        return state.rank == self._node_rank

    def _stop_groups(self) -> None:
        deadline = time.monotonic() + self._stop_timeout_s
        for name in self._running:
            self._perform(core.StopAgent(name))
        while self._running and time.monotonic() < deadline:
            with suppress(Empty):
                self._handle_event(self._inbox.get(timeout=POLL_INTERVAL_S))
        for name in self._running:
            self._perform(core.StopAgent(name, force=True))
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
        if name in self._running and event.thread is self._threads[name]:
            self._running.discard(name)
            self._observe(name)
            if event.exit_code == DONE:
                self._finished_at.pop(name, None)
            self._core.agent_exited(name, event.exit_code, event.text)

    def _on_signal(self, number: int) -> None:
        """Runs on the signal-handling thread.

        A scheduler signals the workers too. The agents must hear of that before they see the workers exit.
        """
        self._inbox.put(number)
        for thread in () if number in self._forwarded_signals else tuple(self._threads.values()):
            thread.stop(number)

    def _handle_signal(self, number: int) -> None:
        threads = [self._threads[name] for name in self._running]
        if number in self._forwarded_signals:
            for thread in threads:
                thread.forward(number)
            return
        self._account.stop(number)
        self._core.signaled(number)
        for thread in threads:
            thread.stop(number)  # it may have started since ``_on_signal``
            if self._is_stopping:
                thread.kill("a second stop signal")
        self._is_stopping = True

    def _perform(self, effect: core.StartAgent | core.StopAgent | core.Log) -> None:
        if isinstance(effect, core.Log):
            self._narration.add(effect)
        elif isinstance(effect, core.StartAgent):
            self._start(effect.group, self._placements[effect.group])
        elif effect.force:
            self._threads[effect.group].kill("the job has ended")
        else:
            # Avoid SIGTERM, which can make the workers save a checkpoint that the ended job does not need.
            self._threads[effect.group].stop(signal.SIGHUP)

    def _start(self, name: str, placement: GroupPlacement) -> None:
        job, departure_file = self._job, self._departure_file(name)
        variables = group_environment(job, placement, self._lighthouse, self._environment)
        link = GroupLink(
            name,
            variables | {"PROCGUARD_DEPARTURE_FILE": str(departure_file), NARRATED.name: "1"},
            self._streams[name],
            self._processes,
            RestartBudget(job.max_restarts, reset_on_progress=True) if job.reset_on_progress else None,
            departure_file,
            job.nodes,
            job.gpus.index(placement.gpus[0]) if placement.gpus else 0,
        )
        config, standby = group_config(job, placement, self._lighthouse), self._standbys.pop(name, None)
        run = partial(run_group, config, job.command[0], job.command[1:], link, standby)
        on_fact, previous = partial(self._narration.post, name), self._threads.get(name)
        self._threads[name] = GroupThread(link, run, on_fact, self._inbox.put, previous)
        self._running.add(name)

    def _update_links(self) -> None:
        with suppress(OSError):
            self._directory.mkdir(0o700, parents=True, exist_ok=True)  # a /tmp cleaner may have removed it
        for thread in self._threads.values():
            thread.link.has_job_ended = self._core.forbids_restarts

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
    if job.external_lighthouse is None:  # an embedded lighthouse does not use authentication
        return None
    path = TrainerSettings.read(environment).keys
    for placement in job.placements:
        with suppress(ConfigError):
            return member_keys(path, str(placement.replica))
    with suppress(*([ConfigError] if job.nodes == 1 else [])):
        return member_keys(path, process_name(os.getpid()))
    return None


def _parse_signals(names: str) -> set[int]:
    return {signal_number(name.strip(), "signal") for name in names.split(",") if name.strip()}
