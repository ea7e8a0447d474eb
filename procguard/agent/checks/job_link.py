"""Reports an agent's node checks to the lighthouse, which compares them across the whole job."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple

from procguard.admin.query import Observer
from procguard.agent.commands import CommandRunner
from procguard.agent.link import GroupLink
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.transport.base import MemberTransport
from procguard.transport.zmq.endpoints import ZmqMemberTransport
from procguard.transport.zmq.key_files import member_keys
from procguard.wire.check_messages import CheckAnswer, CheckDecision, CheckReport
from procguard.wire.codec import try_decode
from procguard.wire.legacy import LIGHTHOUSE_PROBE

PASSED_TIMEOUT_S, FAILED_TIMEOUT_S = 2.0, 60.0
"""A healthy node does not wait for a lighthouse. A faulty one waits long enough for a takeover."""
REPEAT_S = 1.0


class JobLink(NamedTuple):
    job_id: str
    nodes: int
    connect: Callable[[], MemberTransport]

    def ask(self, report: CheckReport, commands: CommandRunner) -> CheckAnswer | None:
        """Return the final answer, or None if the lighthouse is unreachable or of an earlier release."""
        began_at, timeout_s = time.monotonic(), FAILED_TIMEOUT_S if report.failed else PASSED_TIMEOUT_S
        has_answered = False
        with suppress(ProcGuardError, OSError), closing(Observer(self.connect())) as observer:
            while (waited_s := time.monotonic() - began_at) < timeout_s and not commands.is_stopped:
                observer.send(report._replace(waited_s=waited_s))
                if not has_answered:
                    observer.transport.send(LIGHTHOUSE_PROBE)  # an earlier release answers only this
                observer.transport.wait(REPEAT_S)
                for answer in observer.receive(try_decode):
                    if isinstance(answer, CheckAnswer):
                        has_answered = True
                        if answer.decision is not CheckDecision.WAIT:
                            return answer
                    elif not has_answered:
                        return None
                if has_answered:
                    commands.sleep(REPEAT_S)
        return None


def find_job(rendezvous: LighthouseRendezvous | None, link: GroupLink) -> JobLink | None:
    """Return None unless the job can have several nodes, and a lighthouse connects them."""
    if link.job_nodes > 1:
        settings = TrainerSettings.read(link.environment)

        def connect() -> MemberTransport:
            assert settings.lighthouse is not None
            host, port = settings.lighthouse.host, settings.lighthouse.port
            return ZmqMemberTransport(host, port, member_keys(settings.keys, settings.group or ""))

        assert settings.job_id is not None
        return JobLink(settings.job_id, link.job_nodes, connect)
    if rendezvous and rendezvous.limits.max_nodes > 1:
        return JobLink(rendezvous.run_id, rendezvous.limits.min_nodes, rendezvous.connect)
    return None
