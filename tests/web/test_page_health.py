"""How the web dashboard shows a stalled training job, tested in a real browser.

A job is stalled when it has stopped completing training steps.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from procguard.admin.query import as_json
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.snapshot_messages import Snapshot
from tests.cli.incident_views import stalled_job
from tests.harness.ports import reserve_ports
from tests.lighthouse.running import Lighthouse
from tests.lighthouse.scenario import SETTINGS
from tests.web import browser as browsers
from tests.web.fake_site import FakePageGuard, fake_site

pytestmark = pytest.mark.integration

SAVED = SavedState(2.0, 30.0, 100, True)
MARKUP = "<img src=x> CUDA error"
TRAINER = """
import os, time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

def load_batch():
    time.sleep(0.05)
    while os.path.exists("hang-" + os.environ["REPLICA_ID"]):
        time.sleep(0.05)
    return np.ones(4)

manager = Manager(RingProcessGroup(), lambda state: None, dict, 2)
while True:
    manager.start_quorum()
    manager.allreduce(load_batch()).wait()
    manager.should_commit()
"""


@pytest.mark.release
@pytest.mark.parametrize(("width", "color_scheme"), [(1440, "light"), (360, "dark")])
def test_the_dashboard_shows_a_stalled_jobs_throughput_plot_replica_states_and_stack_trace(
    browser, width, color_scheme
):
    """The page must also pass accessibility checks and need no horizontal scrolling."""
    from axe_playwright_python.sync_playwright import Axe

    snapshot = as_json(Snapshot(7, 600.0, SETTINGS, (stalled_job(MARKUP)._replace(saved=SAVED),), ()))
    answer = {"address": "node1:29510", "reachable": True, "error": "", "snapshot": snapshot}
    settings = {"color_scheme": color_scheme, "viewport": {"width": width, "height": 800}}
    with fake_site(FakePageGuard()) as (url, _), browsers.page(browser, bypass_csp=True, **settings) as page:
        page.route("**/api/lighthouse", lambda route: route.fulfill(json=answer))
        page.goto(url)
        page.get_by_role("heading", level=1).filter(has_text="train is stalled").wait_for()
        assert "stalled" in page.title()
        summary = page.locator(".jobs").inner_text()
        for text in ("goodput 62.5 %", "snapshot 2 s ago", "checkpoint 30 s ago", "checkpoints are failing"):
            assert text in summary.replace("\xa0", " ")
        assert {"blocking", "quarantined", "straggler"} <= {*page.locator("tbody .word").all_text_contents()}
        # The job was stalled for the last 120 of 600 seconds, so the stall starts at 80% of the plot's width.
        plot, stall = page.locator(".plot").bounding_box(), page.get_by_label("Stall:").bounding_box()
        assert (stall["x"] - plot["x"]) / plot["width"] == pytest.approx(0.8, abs=0.01)
        assert page.locator(".mark").count() == 3
        widths = [bar.bounding_box()["width"] for bar in page.locator(".compute .bar").all()]
        assert widths[2] / widths[0] == pytest.approx(3, abs=0.1)
        assert MARKUP in page.locator(".stack").inner_text()
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        found = Axe().run(page).response["violations"]
        assert [one["id"] for one in found if one["impact"] in ("serious", "critical")] == []
        assert page.problems == []


def test_a_real_job_is_shown_as_stalled_with_a_stack_trace_until_its_hung_replica_resumes(browser, tmp_path):
    (tmp_path / "train.py").write_text(TRAINER)
    port = reserve_ports()
    flags = ("--port=0", f"--http-port={port}", "--stall-timeout-ms=2000", "--heartbeat-timeout-ms=5000")
    with Lighthouse(*flags).listening() as lighthouse, browsers.page(browser) as page, ExitStack() as stack:
        lighthouse.error_line("Web: ")
        for name in "ab":
            environment = {"PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{lighthouse.port}", "REPLICA_ID": name}
            trainer = subprocess.Popen(
                [sys.executable, "train.py"], cwd=tmp_path, env=os.environ | environment
            )
            stack.enter_context(trainer)
            stack.callback(trainer.kill)
        page.goto(f"http://127.0.0.1:{port}/")
        page.locator(".jobs").filter(has_text="training for").wait_for()
        (tmp_path / "hang-b").touch()
        page.get_by_role("heading", level=1).filter(has_text="is stalled").wait_for()
        page.locator(".stack").filter(has_text="Stack of b").filter(has_text="load_batch").wait_for()
        assert page.locator("h1 .dot.bad").count() == 1
        assert "goodput 100.0" not in page.locator(".jobs").inner_text()
        (tmp_path / "hang-b").unlink()
        page.locator(".jobs").filter(has_text="training for").wait_for()
        assert page.problems == []
