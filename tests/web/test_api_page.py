"""The interactive API documentation (Swagger UI) at ``/docs``, tested in a real browser."""

from __future__ import annotations

import pytest

from tests.web.browser import chromium, missing, page
from tests.web.fake_site import fake_site

pytestmark = pytest.mark.integration

DEADLINE_MS = 60_000


@pytest.mark.release
@pytest.mark.skipif(bool(missing()), reason=missing() or "-")
def test_swagger_ui_executes_an_api_call_without_console_errors_or_requests_to_other_hosts() -> None:
    with fake_site() as (url, _), chromium() as browser, page(browser) as seen:
        seen.set_default_timeout(DEADLINE_MS)
        seen.goto(f"{url}/docs")
        seen.get_by_text("`start` and `stop` are idempotent").click()
        seen.get_by_placeholder("worker_id").fill("w0")
        seen.get_by_text("Execute", exact=True).click()
        seen.get_by_text('"changed": true').first.wait_for()
        assert seen.problems == []
