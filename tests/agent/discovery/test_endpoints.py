"""How ``procguard-run``, the torchrun replacement, interprets torchrun's rendezvous options.

The lighthouse is the rendezvous server. It is either embedded (started by one of the job's nodes) or external
(already running).
"""

from __future__ import annotations

from dataclasses import FrozenInstanceError, replace

import pytest

from procguard.agent.discovery.endpoints import (
    Mode,
    Route,
    lighthouse_ports,
    resolve,
    split,
)
from procguard.agent.plan import JobPlan
from procguard.errors import UsageError

JOB = JobPlan(2, 2, 1, run_id="job")


@pytest.mark.parametrize(
    ("options", "route"),
    [
        ({}, Route(Mode.STATIC, "127.0.0.1", 29500)),
        ({"master_addr": "[::1]"}, Route(Mode.STATIC, "::1", 29500)),
        ({"rdzv_backend": "c10d", "rdzv_endpoint": "a", "master_addr": "b"}, Route(Mode.ELECTED, "a", 29400)),
        ({"rdzv_backend": "c10d"}, Route(Mode.ELECTED, "localhost", 29400)),
        ({"rdzv_endpoint": "a:7", "node_rank": 1}, Route(Mode.STATIC, "a", 7)),
        ({"rdzv_endpoint": "a:7"}, Route(Mode.EXTERNAL)),
        ({"rdzv_endpoint": "a", "node_rank": 1}, Route(Mode.EXTERNAL)),
        ({"rdzv_endpoint": "a:7", "node_rank": 1, "rdzv_backend": "procguard"}, Route(Mode.EXTERNAL)),
    ],
)
def test_backend_endpoint_and_node_rank_options_determine_the_rendezvous_mode_host_and_port(options, route):
    """The mode specifies whether the lighthouse is external or embedded, and which node starts it."""
    assert resolve(replace(JOB, **options)) == route


def test_with_credentials_configured_the_endpoint_is_treated_as_an_external_lighthouse():
    assert resolve(replace(JOB, rdzv_endpoint="a:7", node_rank=0), has_credentials=True).mode is Mode.EXTERNAL


def test_master_port_0_is_rejected_for_a_multi_node_job():
    with pytest.raises(UsageError, match="--master-port: port 0"):
        resolve(replace(JOB, master_port=0))


@pytest.mark.parametrize("text", ["a", " a_b.c-d:0 ", "10.0.0.1:65535", "[::1]", "[fd00::2]:7", "fd00::2:7"])
def test_endpoints_are_split_into_host_and_port_as_in_torch(text):
    utils = pytest.importorskip("torch.distributed.elastic.rendezvous.utils")
    assert split(text, 5) == utils.parse_rendezvous_endpoint(text, 5)


def test_jobs_with_different_master_ports_get_disjoint_fallback_ports_for_their_lighthouses():
    """An embedded lighthouse binds two consecutive fallback ports if its preferred ports are in use."""
    used = [lighthouse_ports(port)[1] + extra for port in range(29500, 30000) for extra in (0, 1)]
    assert len(set(used)) == len(used)


def test_a_plan_cannot_be_changed():
    with pytest.raises(FrozenInstanceError):
        JOB.max_restarts = 1
