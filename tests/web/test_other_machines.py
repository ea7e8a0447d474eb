"""Authentication of HTTP requests from another machine, which is simulated with a network namespace."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.chaos.network import Network, unavailable_reason
from tests.web.fake_site import fake_site

TOKEN = "a-token-of-this-guard"
PARAMETERS = {"{worker_id}": "w0", "{stream}": "stdout", "{failure_id}": "none"}
VISIT = """
import json, sys
import httpx
url, token, routes = json.loads(sys.argv[1])
statuses = {}
with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {token}"} if token else {}) as client:
    for method, path in routes:
        with client.stream(method, path) as answer:
            statuses[f"{method} {path}"] = answer.status_code
print(json.dumps(statuses))
"""


@pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "-")
def test_remote_requests_need_the_api_token_on_every_route_except_healthz_and_readyz() -> None:
    with Network("here", "there") as network:
        here = network.address("here")
        with fake_site(host=here, token=TOKEN) as (url, _):

            def remote_status_codes(token: str, routes: list[tuple[str, str]]) -> dict[str, int]:
                words = [*network.on("there"), sys.executable, "-c", VISIT, json.dumps([url, token, routes])]
                answer = subprocess.run(words, capture_output=True, text=True, timeout=120, check=True)
                found: dict[str, int] = json.loads(answer.stdout)
                return found

            described = _described(url)
            assert len(described) > 15
            routes = [
                *described,
                ("GET", "/"),
                ("GET", "/docs"),
                ("GET", "/openapi.json"),
                ("GET", "/static/x"),
            ]
            without = remote_status_codes("", routes)
            assert {route for route, status in without.items() if status != 401} == {
                "GET /healthz",
                "GET /readyz",
            }
            assert set(remote_status_codes("a-wrong-one", routes[:3]).values()) == {401}
            assert not {401, 403, 500} & set(remote_status_codes(TOKEN, routes).values())


def _described(url: str) -> list[tuple[str, str]]:
    """Return every API route, with sample values for its path parameters.

    This local request also needs the token, because it does not come from a loopback address.
    """
    import httpx

    description: dict[str, Any] = httpx.get(
        f"{url}/openapi.json", headers={"Authorization": f"Bearer {TOKEN}"}
    ).json()
    routes = []
    for path, methods in description["paths"].items():
        for parameter, value in PARAMETERS.items():
            path = path.replace(parameter, value)  # noqa: PLW2901
        routes += [(method.upper(), path) for method in methods]
    return routes
