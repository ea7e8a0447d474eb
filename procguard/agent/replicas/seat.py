"""Connects ``procguard-run --replicas`` to an embedded lighthouse, and waits for this node's rank."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from uuid import uuid4

from procguard.agent.command_line.options import CommandLine
from procguard.agent.embedded_lighthouse import EmbeddedLighthouse, Locked, PortPair, bind_address, warn_off
from procguard.agent.hosting.core import DEPENDS_ON_NODE_0, LAPSED_S, RENEW_S, Settings
from procguard.agent.hosting.identity import describe_launch, digest
from procguard.agent.hosting.thread import POLL_S, HostingThread
from procguard.agent.narration.account import Account
from procguard.agent.replicas.job import Job
from procguard.client.options import DEFAULT_JOB
from procguard.env import LIGHTHOUSE_PORT, Address, TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import DO_NOT_RETRY, DONE, FAILED, SIGNAL_BASE, STOPPED, UNFIT_NODE
from procguard.lighthouse.lease import read_lease
from procguard.lighthouse.roster import CLAIMS_S
from procguard.snapshots.storage.locations import locate
from procguard.system.network.addresses import LOOPBACK
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.roster_messages import Presence

_log = logging.getLogger(__name__)


def _settings(job: Job, line: CommandLine, environment: Mapping[str, str]) -> Settings:
    token, command = uuid4().hex, (line.script, *line.arguments)
    home = Address(job.host, job.port or LIGHTHOUSE_PORT) if job.host else None
    directory = line.options["checkpoint_dir"] or ""
    job_id = "" if job.job_id == DEFAULT_JOB else job.job_id
    launch_id = job.launch_id if job.nodes == 1 else TrainerSettings.read(environment).launch_id or ""
    launch = describe_launch(
        f"--replicas {job.replicas} --nnodes {job.nodes}", job_id, launch_id, home, command, directory
    )
    return Settings(
        token,
        socket.gethostname(),
        launch,
        digest([os.getcwd(), directory, *command]),
        "",
        job.job_id,
        job.nodes,
        job.node_rank if job.is_rank_fixed else None,
        home,
        is_alone=job.nodes == 1,
        unnamed_nodes=job.nodes if home and not (job_id or launch_id) else 0,
    )


def start_hosting(job: Job, line: CommandLine, environment: Mapping[str, str]) -> HostingThread:
    """Start the lighthouse if this is node 0 of a job with a fixed address, and start tracking it."""
    settings = _settings(job, line, environment)
    home = settings.home
    directory, lighthouse = line.options["checkpoint_dir"] or "", None
    if home is not None and job.node_rank == 0:
        lighthouse = _start_at_home(job, home, settings)
        settings = settings._replace(home=Address(home.host, lighthouse.ports.port), is_home=True)
        if job.nodes > 1 and not directory:
            Account.current().remark(DEPENDS_ON_NODE_0)
    local_addr, first_port = line.options["local_addr"], job.port or LIGHTHOUSE_PORT
    return HostingThread(settings, directory, lighthouse, local_addr=local_addr, first_port=first_port)


def _start_at_home(job: Job, home: Address, settings: Settings) -> EmbeddedLighthouse:
    bind = LOOPBACK if job.nodes == 1 else "::" if bind_address(home.host) == "::" else "0.0.0.0"
    try:
        is_any_port = job.nodes == 1 and not job.port
        ports = PortPair.first_free(bind, home.port) if is_any_port else PortPair(bind, home.port)
    except OSError as error:
        if isinstance(error, Locked) and job.nodes > 1:
            warn_off(home, settings.launch, settings.command)
        raise UsageError(
            f"cannot start the job's lighthouse: port {home.port} or {home.port + 1} is in use. Choose "
            "another --master-port on all nodes, or use a running lighthouse with --rdzv-endpoint HOST:PORT."
        ) from None
    with ExitStack() as undo:
        undo.callback(ports.close)
        lighthouse = EmbeddedLighthouse(ports, settings.token, settings.launch)
        undo.pop_all()
    return lighthouse


def late_exit_code(
    job: Job, line: CommandLine, environment: Mapping[str, str], pause: Callable[[float], None]
) -> int | None:
    """If this node's launch has already finished, wait for its nodes to exit and return the exit code.

    Only for a job with ``is_named_launch``. Any other node that arrives after the end starts another run.
    """
    launch, directory = _settings(job, line, environment).launch, locate(line.options["checkpoint_dir"])
    number, renewed_at = -1, 0.0
    while True:
        try:
            record = read_lease(directory)
        except OSError:
            return None  # reported when this node tries to join
        if record is None or record.launch != launch or not has_finished(outcome := record.outcome):
            return None
        if record.number != number:
            number, renewed_at = record.number, time.monotonic()
        if record.is_released or time.monotonic() - renewed_at > 2 * LAPSED_S:
            break
        pause(RENEW_S)
    assert outcome is not None
    if groups := [each.group for each in outcome.departures if each.exit_code != DONE]:
        return unsaved_exit_code(groups)
    return spare_exit_code(outcome)


def has_finished(outcome: OutcomeView | None) -> bool:
    return outcome is not None and outcome.outcome is JobOutcome.FINISHED


def unsaved_exit_code(groups: Sequence[str]) -> int:
    """Return the exit code that keeps a scheduler from counting the job as complete."""
    _log.warning(
        "Training finished, but replica %s did not exit successfully afterward, so the final model may not "
        "be saved. Run the job again with a new PROCGUARD_LAUNCH_ID to resume from its checkpoint",
        ", ".join(groups),
    )
    return DO_NOT_RETRY


def wait_for_seat(
    hosting: HostingThread, pause: Callable[[float], None], on_spare: Callable[[], None]
) -> int | None:
    """Return this node's rank once it has one, or None if the job ends first."""
    state, log_at = hosting.state, time.monotonic() + CLAIMS_S + 1
    has_logged = False
    while (rank := state.rank) is None:
        hosting.check()
        if state.has_job_exited(time.monotonic()):
            return None
        is_full = state.answer is not None and state.answer.seated >= hosting.seats
        if not has_logged and (is_full or time.monotonic() > log_at):
            has_logged = True
            _log.warning("The job has all its nodes, so this node waits as a spare")
            on_spare()
        pause(POLL_S)
    if has_logged:
        _log.warning("This spare takes the place of node %d", rank)
    return rank


def spare_exit_code(outcome: OutcomeView | None) -> int:
    """Return the exit code of a node that was a spare when the job ended."""
    assert outcome is not None
    account = Account.current()
    account.open(f"The job has {outcome.outcome.name.lower()} at step {outcome.step}")
    account.step, account.is_stopped = outcome.step, outcome.outcome is JobOutcome.STOPPED
    if outcome.outcome is JobOutcome.FINISHED:
        return DONE if any(each.exit_code in (None, DONE) for each in outcome.departures) else FAILED
    return STOPPED if outcome.outcome is JobOutcome.STOPPED else FAILED


def presence_after(exit_code: int) -> Presence:
    """Return how a node leaves the roster, given the exit code that ``Supervision`` chose for it."""
    is_scripts_fault = DONE < exit_code < SIGNAL_BASE and exit_code != UNFIT_NODE
    return Presence.FAILED if is_scripts_fault else Presence.LEAVING
