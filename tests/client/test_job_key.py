"""The job key's file, and what a client can do without it."""

from __future__ import annotations

import stat
from contextlib import closing

import pytest

from procguard.admin.query import Observer, Target, ask, read_snapshot
from procguard.agent.discovery.embedded_lighthouse import EmbeddedLighthouse, PortPair, visit
from procguard.client.job_key import read_job_key, store_job_key
from procguard.env import Address
from procguard.transport.zmq.job_keys import new_guest_key, new_job_key
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.lease_record import JOB_KEY_FILE, LEASE_DIRECTORY
from procguard.wire.messages import Drain, Incarnation, StopScope
from procguard.wire.node_list_messages import ALL_LAUNCHERS, LeaseUpdate, NodeListRequest, Presence
from procguard.wire.snapshot_messages import SnapshotRequest
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S


def test_the_users_who_can_write_to_the_directory_can_read_the_key(tmp_path):
    (tmp_path / LEASE_DIRECTORY).mkdir()
    keys = new_job_key("job")
    for directory_mode, key_mode in (0o755, 0o600), (0o775, 0o640), (0o777, 0o644), (0o750, 0o600):
        tmp_path.chmod(directory_mode)
        store_job_key(tmp_path, keys)
        assert stat.S_IMODE((tmp_path / JOB_KEY_FILE).stat().st_mode) == key_mode
        assert member_keys(tmp_path, "any").to_text() == keys.to_text()


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"role operator\n"])
def test_a_damaged_key_is_replaced(tmp_path, content):
    (tmp_path / LEASE_DIRECTORY).mkdir()
    (tmp_path / JOB_KEY_FILE).write_bytes(content)
    assert read_job_key(tmp_path) is None
    store_job_key(tmp_path, keys := new_job_key("job"))
    assert read_job_key(tmp_path).public == keys.public


def test_a_client_without_the_key_reads_the_status_and_changes_nothing():
    address, keys = Address("127.0.0.1", reserve_ports()), new_job_key("job")
    node = NodeListRequest(
        "node", "", "launch", "", "", Presence.PRESENT, 2, False, None, None, "/x", False, 0.0
    )
    requests = (
        node,
        LeaseUpdate("owner", 1, None, True),
        Drain(ALL_LAUNCHERS, "0", Incarnation(0, 0), StopScope.JOB, ""),
    )
    with (
        closing(PortPair(address.host, address.port)) as ports,
        closing(EmbeddedLighthouse(ports, "owner", "launch", keys=keys)),
    ):
        for other in new_guest_key(), new_job_key("job"):
            with closing(Observer(ZmqMemberTransport(address.host, address.port, other))) as client:
                for request in (*requests, node._replace(presence=Presence.VISITING)):
                    client.send(request)
                assert client.request(SnapshotRequest(""), read_snapshot, DEADLINE_S)
        assert dict(ask(Target(address, ""), "", DEADLINE_S).counters)["requests without the job key"] == 6
        answer = visit(address, DEADLINE_S, keys, launch="launch", presence=Presence.PRESENT)
    assert (answer.present, answer.is_retired, answer.stop_request, answer.directory) == (1, False, "", "")
