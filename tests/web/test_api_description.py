"""Schemathesis tests: a real guard (the process supervisor) responds as its OpenAPI schema specifies.

The longer variant takes a few minutes. Run it with::

    python -m pytest tests/web/test_api_description.py --tier=release
"""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
import schemathesis
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from procguard.guard.config.schema import WebConfig
from procguard.web.server import WebServer
from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Running
from tests.web.fake_remote import FakeRemote
from tests.web.fake_site import FakePageGuard

pytestmark = pytest.mark.slow

CONFIG = """
workers:
  - {worker_id: w0, command: [sleep, "1000"], max_restarts: 1000000, stop_timeout: 1}
monitoring: {interval: 0.2, heartbeat_timeout: 1}
recovery: {max_recovery_attempts: 1000}
web: {enabled: true, port: 0}
state: {state_file: state.json}
"""
CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
]
DESCRIBED = WebServer(WebConfig(), FakePageGuard(), FakeRemote()).app.openapi()
schema = schemathesis.openapi.from_dict(DESCRIBED).exclude(path="/api/events")  # an endless stream
few = settings(
    max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much]
)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    config = tmp_path_factory.mktemp("guard") / "guard.yaml"
    config.write_text(CONFIG)
    with Running("procguard.main", "--config", str(config)) as guard:
        yield guard.error_line("Web: ").partition("Web: ")[2].split()[0]
        assert guard.stop(signal.SIGTERM) == 0


def check_case(case: schemathesis.Case, url: str, use_existing_worker: bool) -> None:
    """Send the request and validate the response against the schema.

    Args:
        use_existing_worker: Whether to address a worker that exists.
    """
    if use_existing_worker and "worker_id" in case.path_parameters:
        case.path_parameters["worker_id"] = "w0"
    if case.query and "follow" in case.query:
        case.query["follow"] = 0
    if isinstance(case.body, dict) and "wait_s" in case.body:
        case.body["wait_s"] = 0
    case.call_and_validate(base_url=url, checks=CHECKS, timeout=DEADLINE_S)


@schema.given(use_existing_worker=st.booleans())
@schema.parametrize()
@few
def test_every_route_responds_to_20_generated_requests_as_the_openapi_schema_specifies(
    case: schemathesis.Case, url: str, use_existing_worker: bool
) -> None:
    check_case(case, url, use_existing_worker)


@pytest.mark.release
@schema.given(use_existing_worker=st.booleans())
@schema.parametrize()
@settings(few, max_examples=200)
def test_every_route_responds_to_200_generated_requests_as_the_openapi_schema_specifies(
    case: schemathesis.Case, url: str, use_existing_worker: bool
) -> None:
    check_case(case, url, use_existing_worker)
