"""The dashboard shows whether a job commits steps, in a real browser."""

from __future__ import annotations

import pytest

from procguard.admin.query import as_json
from procguard.wire.snapshot_messages import Snapshot
from tests.cli.incident_views import stalled_job
from tests.lighthouse.scenario import SETTINGS
from tests.web import browser as browsers
from tests.web.fake_site import FakePageGuard, fake_site

MARKUP = "<img src=x> CUDA error"


@pytest.mark.parametrize(("width", "scheme"), [(1440, "light"), (360, "dark")])
def test_plots_conditions_and_stack_of_a_stalled_job(browser, width, scheme):
    from axe_playwright_python.sync_playwright import Axe

    snapshot = as_json(Snapshot(7, 600.0, SETTINGS, (stalled_job(MARKUP),), ()))
    answer = {"address": "node1:29510", "reachable": True, "error": "", "snapshot": snapshot}
    settings = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    with fake_site(FakePageGuard()) as (url, _), browsers.page(browser, bypass_csp=True, **settings) as page:
        page.route("**/api/lighthouse", lambda route: route.fulfill(json=answer))
        page.goto(url)
        page.get_by_role("heading", level=1).filter(has_text="train is stalled").wait_for()
        assert "stalled" in page.title()
        assert "goodput 62.5 %" in page.locator(".jobs").inner_text()
        assert {"blocking", "quarantined", "straggler"} <= {*page.locator("tbody .word").all_text_contents()}
        # The stall covers the last 120 of 600 seconds.
        plot, stall = page.locator(".plot").bounding_box(), page.get_by_label("Stall:").bounding_box()
        assert (stall["x"] - plot["x"]) / plot["width"] == pytest.approx(0.8, abs=0.01)
        assert page.locator(".mark").count() == 3
        widths = [bar.bounding_box()["width"] for bar in page.locator(".compute .bar").all()]
        assert widths[2] / widths[0] == pytest.approx(3, abs=0.1)
        assert MARKUP in page.locator(".stack").inner_text()
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        found = Axe().run(page).response["violations"]
        assert [one["id"] for one in found if one["impact"] in ("serious", "critical")] == []
        assert page.complaints == []
