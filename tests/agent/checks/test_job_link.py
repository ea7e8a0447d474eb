"""What an agent does with its findings, given the lighthouse's answer."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest

from procguard.agent.checks.node import JobLink, NodeChecks
from procguard.agent.checks.rules import Finding
from procguard.process.command_runner import CommandRunner
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.check_messages import CheckReport
from tests.compatibility.release import unpack
from tests.harness.ports import reserve_ports
from tests.lighthouse.running import Lighthouse

WITHOUT_NODE_CHECKS = "ddb7537c"


def node(port, nodes=2, product="failed"):
    hardware = SimpleNamespace(
        gpu_uuids=["GPU-1"],
        check_gpus=list,
        check_ports=list,
        check_product=lambda: [Finding("matmul", "GPU-1", product)],
        ignore_port=lambda name: None,
    )
    job = JobLink("job", nodes, partial(ZmqMemberTransport, "127.0.0.1", port)) if port else None
    return NodeChecks(hardware, CommandRunner(), job, None, bool)


def test_the_product_runs_only_after_a_failure_and_an_inconclusive_one_retires_no_node():
    assert node(None).before_round(has_failed=False) == ""
    assert node(None, product="unknown").before_round(has_failed=True) == ""
    assert "GPU-1" in node(None).before_round(has_failed=True)


def test_a_node_stays_if_most_nodes_fail_the_same_check(caplog):
    with Lighthouse("--port=0") as lighthouse:
        lighthouse.listening().answer(CheckReport("job", 2, "other", ("GPU-2",), ("matmul",)))
        assert node(lighthouse.port).before_round(has_failed=True) == ""
    assert "most nodes" in caplog.text


def test_a_node_stays_if_the_lighthouse_is_unreachable(monkeypatch):
    monkeypatch.setattr("procguard.agent.checks.node.FAILED_TIMEOUT_S", 0.1)
    monkeypatch.setattr("procguard.agent.checks.node.REPEAT_S", 0.1)
    port = reserve_ports()
    assert node(port).before_round(has_failed=True) == ""


@pytest.mark.slow
def test_a_node_stays_if_its_lighthouse_is_too_old_to_compare_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.lighthouse.running.REPOSITORY", unpack(WITHOUT_NODE_CHECKS, tmp_path))
    monkeypatch.setattr("procguard.agent.checks.node.FAILED_TIMEOUT_S", 1.0)
    with Lighthouse("--port=0") as lighthouse:
        assert node(lighthouse.listening().port, nodes=1).before_round(has_failed=True) == ""
