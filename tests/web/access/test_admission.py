"""``Admission``, which accepts or rejects each HTTP request based on its API token and its headers.

By default, only requests from other machines need the token.
"""

from __future__ import annotations

import pytest

from procguard.web.access.admission import GUESSES_COUNT_MAX, GUESSES_WINDOW_S, Admission, RequestInfo
from procguard.web.api_errors import ApiError

TOKEN = "a-token-of-this-guard"
LOOPBACK, REMOTE = "127.0.0.1", "10.0.0.7"


def request_from(
    peer: str = LOOPBACK,
    method: str = "GET",
    path: str = "/api/workers",
    *,
    url_token: str = "",
    cookie: str = "",
    **headers: str,
) -> RequestInfo:
    named = {name.replace("_", "-"): value for name, value in {"host": "localhost:5000", **headers}.items()}
    return RequestInfo(peer, method, path, "http", named, url_token, cookie)


def rejection_status(admission: Admission, request: RequestInfo, now: float = 0.0) -> int:
    """Check that the request is rejected without revealing the token, and return the HTTP status."""
    with pytest.raises(ApiError) as caught:
        admission.check(request, now)
    assert TOKEN not in caught.value.body().decode()
    return caught.value.status


@pytest.fixture
def admission() -> Admission:
    return Admission(TOKEN, ["gpu7"])


@pytest.mark.parametrize("peer", ["127.0.0.1", "127.8.8.8", "::1", "::ffff:127.0.0.1"])
@pytest.mark.parametrize(
    "host", ["localhost:5000", "127.0.0.1:5000", "[::1]:5000", "GPU7:5000", "a.localhost", ""]
)
def test_a_request_from_a_loopback_address_needs_no_token(admission: Admission, peer: str, host: str) -> None:
    assert admission.check(request_from(peer, host=host), 0.0) is False


def test_a_remote_request_needs_the_correct_token_as_a_bearer_token_or_cookie(admission: Admission) -> None:
    assert rejection_status(admission, request_from(REMOTE)) == 401
    assert rejection_status(admission, request_from(REMOTE, authorization=f"Bearer {TOKEN}x")) == 401
    assert rejection_status(admission, request_from(REMOTE, authorization=f"Basic {TOKEN}")) == 401
    admission.check(request_from(REMOTE, authorization=f"Bearer {TOKEN}"), 0.0)
    admission.check(request_from(REMOTE, authorization=f"bearer {TOKEN}", host="any.name"), 0.0)
    admission.check(request_from(REMOTE, cookie=TOKEN, host="any.name"), 0.0)


def test_healthz_is_the_only_path_accepted_from_another_machine_without_a_token(admission: Admission) -> None:
    admission.check(request_from(REMOTE, path="/healthz"), 0.0)
    for path in ("/healthz/", "/readyz", "/metrics", "/", "/docs", "/openapi.json", "/static/page.js"):
        assert rejection_status(admission, request_from(REMOTE, path=path)) == 401


def test_the_error_for_a_missing_token_names_the_procguard_token_environment_variable(
    admission: Admission,
) -> None:
    with pytest.raises(ApiError) as caught:
        admission.check(request_from(REMOTE), 0.0)
    assert "PROCGUARD_TOKEN" in caught.value.fault.remedy


def test_a_loopback_request_with_an_unknown_host_header_and_no_token_is_rejected(
    admission: Admission,
) -> None:
    """This prevents DNS rebinding attacks."""
    assert rejection_status(admission, request_from(host="rebound.example:5000")) == 403
    assert rejection_status(admission, request_from(host="localhost.example:5000")) == 403


@pytest.mark.parametrize("origin", ["http://example.org", "http://localhost:3000", "null", "http://["])
def test_cross_origin_requests_are_rejected(admission: Admission, origin: str) -> None:
    assert rejection_status(admission, request_from(method="POST", origin=origin)) == 403
    assert (
        rejection_status(
            admission, request_from(REMOTE, "POST", cookie=TOKEN, host="gpu7:5000", origin=origin)
        )
        == 403
    )


def test_same_origin_requests_are_accepted(admission: Admission) -> None:
    admission.check(
        request_from(method="POST", origin="http://localhost:5000", sec_fetch_site="same-origin"), 0.0
    )
    admission.check(request_from(REMOTE, "POST", cookie=TOKEN, host="gpu7", origin="http://gpu7"), 0.0)


def test_cross_site_requests_are_rejected_unless_the_user_follows_a_link(admission: Admission) -> None:
    assert (
        rejection_status(admission, request_from(sec_fetch_site="cross-site", sec_fetch_mode="no-cors"))
        == 403
    )
    admission.check(request_from(path="/", sec_fetch_site="cross-site", sec_fetch_mode="navigate"), 0.0)
    form = request_from(method="POST", sec_fetch_site="cross-site", sec_fetch_mode="navigate")
    assert rejection_status(admission, form) == 403


@pytest.mark.parametrize("header", ["x_forwarded_for", "forwarded", "via", "x_real_ip"])
def test_a_loopback_request_with_a_proxy_header_needs_the_token(admission: Admission, header: str) -> None:
    assert rejection_status(admission, request_from(**{header: "127.0.0.1"})) == 401


def test_loopback_requests_need_the_token_if_trust_loopback_is_off() -> None:
    admission = Admission(TOKEN, trust_loopback=False)
    assert rejection_status(admission, request_from()) == 401
    admission.check(request_from(authorization=f"Bearer {TOKEN}"), 0.0)


def test_a_token_in_the_url_is_accepted_for_pages_but_not_for_api_routes(admission: Admission) -> None:
    assert admission.check(request_from(REMOTE, path="/", url_token=TOKEN), 0.0) is True
    assert rejection_status(admission, request_from(REMOTE, path="/api/workers", url_token=TOKEN)) == 401
    assert rejection_status(admission, request_from(REMOTE, path="/", url_token="wrong")) == 401


def test_loopback_requests_with_wrong_tokens_are_accepted_and_not_rate_limited(admission: Admission) -> None:
    for number in range(2 * GUESSES_COUNT_MAX):
        wrong = f"guess-{number}"
        request = request_from(path="/", url_token=wrong, cookie=wrong, authorization=f"Bearer {wrong}")
        assert admission.check(request, 0.0) is False


def test_a_valid_token_allows_any_host_header(admission: Admission) -> None:
    admission.check(request_from(host="any.name", cookie=TOKEN), 0.0)
    admission.check(request_from(host="any.name", authorization=f"Bearer {TOKEN}"), 0.0)


def test_a_client_gets_429_after_many_different_wrong_tokens_but_not_for_repeating_one(
    admission: Admission,
) -> None:
    """The rate limit targets token guessing. It applies per client address and expires after a time."""
    for _ in range(5 * GUESSES_COUNT_MAX):
        assert rejection_status(admission, request_from(REMOTE, authorization="Bearer an-old-token")) == 401
    admission.check(request_from(REMOTE, authorization=f"Bearer {TOKEN}"), 0.0)
    for number in range(GUESSES_COUNT_MAX - 1):
        assert (
            rejection_status(admission, request_from(REMOTE, authorization=f"Bearer guess-{number}")) == 401
        )
    another = request_from(REMOTE, authorization="Bearer another-guess")
    assert rejection_status(admission, another, GUESSES_WINDOW_S - 1) == 429
    assert (
        rejection_status(admission, request_from("10.0.0.8", authorization="Bearer another-guess"), 1.0)
        == 401
    )
    assert rejection_status(admission, another, GUESSES_WINDOW_S) == 401


def test_a_valid_token_is_accepted_from_a_rate_limited_address(admission: Admission) -> None:
    for number in range(2 * GUESSES_COUNT_MAX):
        rejection_status(admission, request_from(REMOTE, authorization=f"Bearer guess-{number}"))
    admission.check(request_from(REMOTE, authorization=f"Bearer {TOKEN}"), 0.0)


def test_ipv6_addresses_with_the_same_64_bit_prefix_share_one_rate_limit_for_wrong_tokens(
    admission: Admission,
) -> None:
    for number in range(GUESSES_COUNT_MAX):
        peer = f"2001:db8:1:2:{number}:1:2:3"
        rejection_status(
            admission, request_from(f"2001:db8::{number}:1", authorization=f"Bearer guess-{number}")
        )
        assert rejection_status(admission, request_from(peer, authorization=f"Bearer guess-{number}")) == 401
    assert (
        rejection_status(
            admission, request_from("2001:db8:1:2:ffff:1:2:3", authorization="Bearer another-guess")
        )
        == 429
    )
    assert (
        rejection_status(admission, request_from("2001:db8::ffff", authorization="Bearer another-guess"))
        == 429
    )
    assert (
        rejection_status(
            admission, request_from("2001:db8:1:3:0:1:2:3", authorization="Bearer another-guess")
        )
        == 401
    )
