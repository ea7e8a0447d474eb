"""Builds a trainer's ``Membership`` with the production components: ZeroMQ and a monitor process."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from procguard.client.membership import listener
from procguard.client.membership.listener_hosts import Listener, ListenerProcess
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Identity, Membership
from procguard.client.membership.process_watch import WatchedProcess
from procguard.env import Address
from procguard.system.promptness import request_short_time_slice
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport, answered_over_ipv6
from procguard.transport.zmq.rank_server import ZmqRankServer


class Endpoint(NamedTuple):
    """The address and credentials of a lighthouse."""

    address: Address
    where: str
    """The address and the setting that it came from, for error messages."""
    keys: MemberKeys | None
    """None if the lighthouse does not require authentication."""

    def connect(self) -> ZmqMemberTransport:
        return ZmqMemberTransport(self.address.host, self.address.port, self.keys)


def become_member(
    endpoint: Endpoint,
    identity: Identity,
    advertised_host: str,
    observer: FailureObserver,
    *,
    connect_timeout_s: float,
    proactive: bool = True,
) -> Membership:
    """Join the job at the lighthouse.

    Args:
        advertised_host: the address at which peers can reach this machine.
        observer: the callbacks that receive failure notifications.
        proactive: spawn a monitor process (the *listener*) and get notified as soon as a peer fails.

    Raises:
        LighthouseUnreachable: the lighthouse did not reply within ``connect_timeout_s``.
        LighthouseRejected: the lighthouse rejected this trainer.
    """
    host, port = endpoint.address.host, endpoint.address.port
    keys = endpoint.keys
    within_group = keys.within_group() if keys else None
    secret = keys.to_text().encode() if keys else b""

    def start_process(watched_process: WatchedProcess) -> Listener:
        family = {None: "", False: "4", True: "6"}[answered_over_ipv6.get((host, port))]
        return ListenerProcess(listener.PROGRAM, [host, str(port), family], watched_process, secret)

    return Membership(
        identity,
        lighthouse_label=endpoint.where,
        host=advertised_host,
        connect=endpoint.connect,
        connect_group_server=partial(ZmqMemberTransport, keys=within_group, is_lighthouse=False),
        open_server=partial(ZmqRankServer, keys=keys),
        start_process=start_process if proactive else None,
        observer=observer,
        reduce_scheduling_latency=request_short_time_slice,
        connect_timeout_s=connect_timeout_s,
        notice_port=port + 1,
    )
