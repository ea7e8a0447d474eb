"""``procguard-run --replicas``: joins the job, waits for a node rank, and then runs the node's ``loop``.

A *spare* is a node without a rank. A node that loses its rank to a spare becomes a spare itself. A node is
*late* if ``PROCGUARD_LAUNCH_ID`` names a launch that has already finished. It then exits without training.

``HostingThread`` finds or hosts the job's lighthouse, which assigns the node ranks and reports the *outcome*:
how the job has ended. The outcome has a *departure* for each replica that has left, with its exit code.

If the user runs an *external* lighthouse, the node rank is fixed, and there are no spares.
"""

from __future__ import annotations

import logging
import os
import shlex
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from queue import Empty, Queue

from procguard.agent.discovery.directory_report import recording
from procguard.agent.discovery.hosting_thread import LINGER_S, OPEN_TO_ALL, POLL_S, HostingThread
from procguard.agent.discovery.replicas import finished_outcome, has_finished, start_hosting
from procguard.agent.group.signals import handled_signals
from procguard.agent.node.group_thread import group_variables
from procguard.agent.node.loop import NodeLoop, Reporter
from procguard.agent.node.machine import is_spare_released, presence_after, spare_exit_code, unsaved_warning
from procguard.agent.plan import JobPlan
from procguard.agent.status.collector import FactCollector
from procguard.agent.status.stop_listener import terminate_launcher
from procguard.agent.workers.safe_packages import preloaded
from procguard.agent.workers.standby import Standby
from procguard.containment.parts import CONSOLE
from procguard.env import Address, TrainerSettings
from procguard.errors import ConfigError, SignalException
from procguard.exit_codes import DO_NOT_RETRY, DONE
from procguard.lighthouse.node_list import CLAIMS_S
from procguard.lighthouse.outcome.record import deciders, has_succeeded
from procguard.process.stop_signals import stop_signals
from procguard.report.console.launch import LaunchConsole
from procguard.report.console.wording import counted
from procguard.report.live.settings import Contact
from procguard.system.network.health_port import report_healthy
from procguard.system.proc import process_name
from procguard.system.signals import signal_name
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.outcome_messages import JobOutcome, OutcomeView

_log = logging.getLogger(__name__)


Pause = Callable[[float], None]
"""Sleeps for some seconds, and raises ``SignalException`` on a stop signal."""


class _JoinAgain(Exception):
    """The launch finished while this node was joining it, or all its nodes but the spares were stopped."""


def run_replicas(plan: JobPlan, console: LaunchConsole) -> int:
    """Run this node's replica groups until all have exited, and return the exit code."""
    if plan.shares_gpus:
        _log.warning(
            "This node's replicas share GPUs, which is slow and divides their memory: %d ranks have %d. "
            "--nproc-per-node counts the ranks of one replica, and --nproc-per-node gpu divides the GPUs",
            len(plan.placements) * plan.nproc_per_node,
            len(plan.gpus),
        )
    with report_healthy(os.environ):
        if plan.external_lighthouse is not None:
            return _run_with_external_lighthouse(plan, console, plan.external_lighthouse)
        while True:  # repeats after ``_JoinAgain``
            with _interruptible(plan) as pause:
                outcome = finished_outcome(plan, pause) if plan.is_named_launch else None
            if outcome is not None:
                return _exit_late(plan, outcome, console)
            with closing(start_hosting(plan, console)) as hosting, suppress(_JoinAgain):
                code = _run_with_rank(plan, console, hosting)
                console.finish_report(code)
                # The *presence* tells the lighthouse whether the script has failed, in which case no waiting
                # spare takes this rank. The lighthouse lingers so that the other nodes can read the outcome.
                hosting.close(presence_after(code), LINGER_S if plan.max_nodes > 1 else 0.0)
                return code


def _run_with_external_lighthouse(plan: JobPlan, console: LaunchConsole, address: Address) -> int:
    connect = partial(ZmqMemberTransport, address.host, address.port, _load_keys(plan))
    with recording(plan.checkpoint_dir, is_writer=lambda: plan.node_rank == 0) as recorder:
        recorder.follow(connect, plan.run_id, is_external=True)
        console.lighthouse = Contact(address, connect, plan.run_id, is_separate=True)
        console.recorder = recorder
        _print_first_line(plan, console, address, is_serving=False)
        with closing(FactCollector(plan, recorder)) as facts:
            facts.follow(connect, plan.run_id)
            if plan.max_nodes == 1:
                facts.accept_stop_requests(lambda: console.is_stopped or terminate_launcher())
            code = _run_groups(plan, console, address, None, facts)
        assert code is not None
        return code


def _run_with_rank(plan: JobPlan, console: LaunchConsole, hosting: HostingThread) -> int:
    """Run the replica groups of whichever node rank this node has, and wait as a spare while it has none."""
    while True:  # repeats if another node takes this one's rank
        with ExitStack() as stack:
            standbys: list[Standby] = []
            # A spare has no workers to forward a scheduler's signal to. It remembers the signal, so that it
            # does not resume a job that the scheduler has stopped.
            scheduler_signals: set[int] = set()
            with _interruptible(plan, scheduler_signals.add) as pause:
                address = hosting.wait_until_joined(partial(_pause_unless_late, plan, hosting, pause))
                generated_id = hosting.state.job
                _open_console(plan, console, hosting, address)
                plan = replace(
                    plan,
                    run_id=plan.run_id or generated_id,
                    launch_id=plan.launch_id or generated_id,
                    key_file=hosting.key_file,
                )
                facts = stack.enter_context(closing(FactCollector(plan, hosting.recorder)))
                facts.hosts = hosting.hosts
                facts.follow(
                    partial(ZmqMemberTransport, address.host, address.port, hosting.keys), plan.run_id
                )
                # If a signal ends this wait, the console must report that a node has left, not that the job
                # has stopped.
                console.has_left = True
                rank = _wait_for_rank(
                    hosting, pause, partial(_start_standbys, plan, address, standbys, stack)
                )
                console.has_left = False
            if rank is None:
                assert hosting.state.outcome is not None
                return _exit_or_resume(
                    plan, hosting.state.outcome, console, was_signaled=bool(scheduler_signals)
                )
            ranked = replace(plan, node_rank=rank, is_rank_assigned=plan.node_rank is None)
            if (code := _run_groups(ranked, console, address, hosting, facts, standbys)) is not None:
                return code


def _pause_unless_late(plan: JobPlan, hosting: HostingThread, pause: Pause, seconds: float) -> None:
    answer = None if hosting.state.has_joined else hosting.state.answer
    if plan.is_named_launch and answer is not None and has_finished(answer.outcome):
        raise _JoinAgain
    pause(seconds)


def _open_console(plan: JobPlan, console: LaunchConsole, hosting: HostingThread, address: Address) -> None:
    if hosting.is_open_to_network and console.recorder is None:
        console.remark(OPEN_TO_ALL)
    connect = partial(ZmqMemberTransport, address.host, address.port, hosting.keys)
    console.lighthouse = Contact(address, connect, plan.run_id or hosting.state.job, is_separate=False)
    console.recorder = hosting.recorder
    _print_first_line(plan, console, address, is_serving=hosting.state.is_serving)


def _wait_for_rank(hosting: HostingThread, pause: Pause, on_spare: Callable[[], None]) -> int | None:
    """Return this node's rank once it has one, or None if the job ends first."""
    state = hosting.state
    log_at = time.monotonic() + CLAIMS_S + 1
    has_logged = False
    while (rank := state.rank) is None:
        hosting.check()
        if is_spare_released(state, time.monotonic()):
            return None
        # A new lighthouse first gives the job's nodes ``CLAIMS_S`` to claim their ranks.
        is_full = state.answer is not None and state.answer.ranked >= hosting.node_count
        if not has_logged and (is_full or time.monotonic() > log_at):
            has_logged = True
            _log.warning("The job has all its nodes, so this node waits as a spare")
            on_spare()
        pause(POLL_S)
    if has_logged:
        _log.warning("This spare takes the place of node %d", rank)
    return rank


def _start_standbys(plan: JobPlan, address: Address, standbys: list[Standby], stack: ExitStack) -> None:
    """With ``--warm-restart``, let a spare import ahead for each of the groups that it would run."""
    if plan.node_rank is None and (preload := preloaded(plan.warm_restart)) is not None:
        for placement in plan.placements:
            environment = {**os.environ, **group_variables(plan, placement, address, os.environ)}
            standby = Standby((str(plan.entrypoint), *plan.command), preload, environment)
            standbys.append(stack.enter_context(closing(standby)))


def _run_groups(
    plan: JobPlan,
    console: LaunchConsole,
    address: Address,
    hosting: HostingThread | None,
    facts: FactCollector,
    standbys: Sequence[Standby] = (),
) -> int | None:
    """Run the node's loop. Return its exit code, or None if another node has taken this node's rank."""
    with ExitStack() as stack:
        transport = ZmqMemberTransport(
            address.host, address.port, hosting.keys if hosting else _load_keys(plan)
        )
        reporter = stack.enter_context(closing(Reporter(transport)))
        loop = NodeLoop(plan, console, address, stack, standbys)
        facts.groups = loop.links
        return loop.run(reporter, hosting)


def _exit_late(plan: JobPlan, outcome: OutcomeView, console: LaunchConsole) -> int:
    """Return the exit code of a node that has arrived after its launch finished."""
    # The *deciders* are the main process's departures, or all departures if it is unknown. Only in that case
    # is one not ``is_main``, and any that failed may have been the one to save the model.
    is_in_doubt = any(
        departure.exit_code != DONE and not departure.is_main for departure in deciders(outcome.departures)
    )
    if is_in_doubt or not has_succeeded(outcome.departures):
        _log.warning("%s", unsaved_warning(outcome, is_named_launch=True).text)
        return DO_NOT_RETRY
    return _exit_or_resume(plan, outcome, console)


def _exit_or_resume(
    plan: JobPlan, outcome: OutcomeView, console: LaunchConsole, *, was_signaled: bool = False
) -> int:
    """Report how the job has ended and return the exit code, or raise ``_JoinAgain`` to resume the job."""
    if (code := spare_exit_code(outcome, was_signaled=was_signaled)) is None:
        _log.warning("The other nodes were stopped at step %d, so this spare resumes the job", outcome.step)
        raise _JoinAgain
    console.open(f"The job has {outcome.outcome.name.lower()} at step {outcome.step}")
    console.step = outcome.step
    console.is_stopped = outcome.outcome is JobOutcome.STOPPED
    if code != DONE and outcome.outcome is JobOutcome.FINISHED:
        _log.warning("%s", unsaved_warning(outcome, is_named_launch=plan.is_named_launch).text)
    return code


@CONSOLE.function(even_if_off=True)
def _print_first_line(plan: JobPlan, console: LaunchConsole, address: Address, *, is_serving: bool) -> None:
    where = socket.gethostname() if plan.max_nodes == 1 else f"{plan.max_nodes} nodes"
    text = f"Running {os.path.basename(plan.script[0])} with {counted(plan.replicas, 'replica')} on {where}"
    option = (
        ("--checkpoint-dir", plan.checkpoint_dir)
        if plan.meets_in_directory
        else ("--lighthouse", str(address))
    )
    command = shlex.join(["procguard", "status", *option])
    console.open(f"{text}. Started a lighthouse" if is_serving else text, command)


@contextmanager
def _interruptible(
    plan: JobPlan, on_forwarded: Callable[[int], None] = lambda number: None
) -> Iterator[Pause]:
    """Yield a ``sleep`` function that raises ``SignalException`` on a stop signal."""
    stops, forwarded = handled_signals(plan)
    signals: Queue[int] = Queue()

    def pause(seconds: float) -> None:
        with suppress(Empty):
            if (number := signals.get(timeout=seconds)) not in forwarded:
                raise SignalException(f"received {signal_name(number)}", number)
            on_forwarded(number)

    with stop_signals(signals.put, stops | forwarded):
        yield pause
    # Do not lose a signal that has arrived since the last pause.
    pause(0.0)


def _load_keys(plan: JobPlan) -> MemberKeys | None:
    """Load the keys for authenticating to an external lighthouse. A single-node job may run without them.

    If ``PROCGUARD_KEYS`` is a directory, it has a key per member name. The launcher can use that of any of
    its replicas, or one under its own process name.
    """
    path = TrainerSettings.read().keys
    for placement in plan.placements:
        with suppress(ConfigError):
            return member_keys(path, str(placement.replica))
    try:
        return member_keys(path, process_name(os.getpid()))
    except ConfigError:
        if plan.max_nodes != 1:
            raise
    return None
