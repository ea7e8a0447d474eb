"""Decides when an agent runs the built-in checks, and whether its node then retires.

``RendezvousCalls`` calls ``before_round`` before each rendezvous, and ``before_workers`` after it. To
*retire* is to leave the job. The lighthouse compares the results across the whole job, so that a check that
fails on most nodes retires none.

The *ring* is a test in which each node runs an all-reduce with its two neighbors (see ``pairs``). It needs
three nodes, because two cannot tell which of them is at fault. The lighthouse remembers retired hardware, so
it can also retire a node whose checks have just passed.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple

from procguard.admin.query import Observer
from procguard.agent.checks import rules
from procguard.agent.checks.hardware import WHOLE_NODE, Hardware, failures
from procguard.agent.checks.pairs import POLL_S, run_pairs
from procguard.agent.checks.rules import Finding
from procguard.agent.link import GroupLink
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.containment.parts import NODE_CHECKS
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.process.command_runner import CommandRunner
from procguard.system import proc
from procguard.transport.base import MemberTransport
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.check_messages import NAMES_MAX, CheckAnswer, CheckDecision, CheckReport
from procguard.wire.codec import try_decode
from procguard.wire.messages import clipped

_log = logging.getLogger(__name__)

UNEXPLAINED_FAILURES = 2
RETIREMENT_TIMEOUT_S = 20.0
NAME_CHARS_MAX = 200
PASSED_TIMEOUT_S = 2.0
FAILED_TIMEOUT_S = 60.0
"""A healthy node does not wait for a lighthouse. A faulty one waits long enough for a takeover."""
REPEAT_S = 1.0


class NodeChecks:
    """Runs the checks that are due between two attempts.

    Each method blocks, and returns why this node must leave the job, or an empty string.

    Args:
        job: None if there are no other nodes to compare with.
        rendezvous: connects the nodes of the workers' ``torch.distributed`` world, if there are several.
        lacks_culprit: returns whether the diagnoses of the last two rounds have blamed no rank.
    """

    def __init__(
        self,
        hardware: Hardware,
        commands: CommandRunner,
        job: JobLink | None,
        rendezvous: LighthouseRendezvous | None,
        lacks_culprit: Callable[[], bool],
    ) -> None:
        self._hardware = hardware
        self._commands = commands
        self._job = job
        self._rendezvous = rendezvous
        self._lacks_culprit = lacks_culprit
        self._round: Round | None = None
        self._failed_rounds = 0
        self._skipped: set[str] = set()

    @NODE_CHECKS.function(otherwise="")
    def before_round(self, *, has_failed: bool) -> str:
        """Check this node's own hardware.

        ``has_failed`` means that a worker on this node failed in the last round.
        """
        hardware = self._hardware
        findings = hardware.check_gpus()
        if self._job and not failures(findings):  # a single node needs no network
            findings += hardware.check_ports()
        if has_failed and hardware.gpu_uuids and not failures(findings):
            findings += hardware.check_product()  # a matrix multiplication on each GPU, which takes seconds
        if self._commands.is_stopped:
            return ""
        for finding in findings:
            could_not_run = finding.device == WHOLE_NODE
            if could_not_run and finding.check not in self._skipped:
                self._skipped.add(finding.check)
                _log.warning("Skipped the %s check: %s", finding.check, finding.detail)
        # Ask even if all checks have passed, because the lighthouse may have retired this machine earlier.
        # Without hardware to check, only the ring can have done that, so ask just before the first round.
        has_ring = self._rendezvous and self._rendezvous.limits.max_nodes >= rules.RING_NODES_MIN
        return self._decide(failures(findings)) if findings or (has_ring and not self._round) else ""

    @NODE_CHECKS.function(otherwise="")
    def before_workers(self, round_: Round) -> str:
        """Look for a bad link, if the same nodes keep failing. All nodes make this decision identically."""
        # The restart count rises only after a worker failure, not when nodes join or leave.
        last = self._round
        self._round = round_
        rendezvous = self._rendezvous
        is_retry = last and last.nodes == round_.nodes and last.restart_count < round_.restart_count
        self._failed_rounds = self._failed_rounds + 1 if is_retry else 0
        is_due = self._failed_rounds >= UNEXPLAINED_FAILURES and len(round_.nodes) >= rules.RING_NODES_MIN
        if not (rendezvous and is_due and self._lacks_culprit()):
            return ""
        _log.warning("The workers failed twice without a culprit. Running all-reduces between pairs of nodes")
        try:
            ring = run_pairs(round_, rendezvous.exchange_values, self._commands, rendezvous.cancel_reason)
        except OSError as error:
            _log.warning("Skipped the %s check: %s", rules.ALL_REDUCE, error)
            return ""
        culprits = rules.isolate(ring)
        own = round_.group_rank
        nodes = round_.nodes
        if own in culprits:
            partners = f"{nodes[own - 1].address} and {nodes[(own + 1) % len(nodes)].address}"
            detail = f"it fails with {partners}, which pass with other nodes"
            finding = Finding(rules.ALL_REDUCE, nodes[own].address, "failed", detail)
            return self._decide([finding], is_isolated=True)
        if ring:
            names = ", ".join(nodes[node].address for node in culprits)
            _log.warning("The all-reduces isolated %s", names or "no node")
        # The isolated node cancels the round when it retires, so wait for that.
        deadline = time.monotonic() + (RETIREMENT_TIMEOUT_S if culprits else 0.0)
        while time.monotonic() < deadline and not (rendezvous.cancel_reason() or self._commands.is_stopped):
            self._commands.sleep(POLL_S)  # the workers would only fail again
        return ""

    def _decide(self, failed: list[Finding], is_isolated: bool = False) -> str:
        """Report the failed checks to the lighthouse. Return why this node must leave, if it must.

        ``is_isolated`` means that the all-reduces have singled out this node, which needs no comparison.
        """
        reason = clipped("; ".join(map(str, failed)))
        job = self._job
        if job is None:
            return _with_hint(reason)
        checks = tuple(sorted({finding.check for finding in failed}))
        host, hardware = self._identity()
        report = CheckReport(
            job.job_id, job.nodes, host, hardware, checks, reason, waited_s=0.0, is_isolated=is_isolated
        )
        answer = job.ask(report, self._commands)
        if answer and answer.decision is CheckDecision.RETIRE:
            return _with_hint(reason or answer.reason)
        if is_isolated:
            return _with_hint(reason)
        if failed:
            why = "most nodes fail the same check" if answer else "no lighthouse compares it with others"
            _log.warning("This node stays in the job, because %s: %s", why, reason)
            # Otherwise, each later restart would wait for a failed network port again.
            for finding in failed:
                self._hardware.ignore_port(finding.device)
        return ""

    def _identity(self) -> tuple[str, tuple[str, ...]]:
        """Return the host and its hardware. A new container has another host name, but the same GPUs."""
        host = socket.gethostname()
        boot_id = proc.boot_id()
        if self._rendezvous:
            host = f"{host} ({self._rendezvous.address})"[:NAME_CHARS_MAX]
        return host, tuple(f"{boot_id}/{name}" for name in self._hardware.gpu_uuids[:NAMES_MAX] or [host])


def _with_hint(reason: str) -> str:
    return f"{reason}. Repair the node, or pass --builtin-checks off" if reason else ""


class JobLink(NamedTuple):
    """The way to the lighthouse that compares the checks of a job's nodes."""

    job_id: str
    nodes: int
    connect: Callable[[], MemberTransport]

    def ask(self, report: CheckReport, commands: CommandRunner) -> CheckAnswer | None:
        """Return the final answer, or None if the lighthouse is unreachable."""
        began_at = time.monotonic()
        timeout_s = FAILED_TIMEOUT_S if report.failed else PASSED_TIMEOUT_S
        has_answered = False
        with suppress(ProcGuardError, OSError), closing(Observer(self.connect())) as observer:
            while (waited_s := time.monotonic() - began_at) < timeout_s and not commands.is_stopped:
                observer.send(report._replace(waited_s=waited_s))
                observer.transport.wait(REPEAT_S)
                for answer in observer.receive(try_decode):
                    if isinstance(answer, CheckAnswer):
                        has_answered = True
                        if answer.decision is not CheckDecision.WAIT:
                            return answer
                if has_answered:
                    commands.sleep(REPEAT_S)
        return None


def find_job(rendezvous: LighthouseRendezvous | None, link: GroupLink) -> JobLink | None:
    """Return the link to the job's lighthouse, or None if there is none or the job has only one node."""
    if link.job_nodes > 1:  # with --replicas, where a rendezvous covers only one replica
        settings = TrainerSettings.read(link.environment)

        def connect() -> MemberTransport:
            assert settings.lighthouse is not None
            host = settings.lighthouse.host
            port = settings.lighthouse.port
            return ZmqMemberTransport(host, port, member_keys(settings.keys, settings.group or ""))

        assert settings.job_id is not None
        return JobLink(settings.job_id, link.job_nodes, connect)
    if rendezvous and rendezvous.limits.max_nodes > 1:  # without --replicas
        return JobLink(rendezvous.run_id, rendezvous.limits.min_nodes, rendezvous.connect)
    return None
