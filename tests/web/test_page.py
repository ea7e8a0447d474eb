"""The web dashboard, tested in a real browser.

It is served by a guard (the supervisor of worker processes) or by a lighthouse (the quorum server).
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from procguard.admin.query import as_json
from procguard.wire.messages import Incarnation, Phase, Process
from procguard.wire.snapshot_messages import MemberState, MemberView, RankView, Snapshot
from tests.cli.guards import Guard, python, worker
from tests.cli.incident_views import job
from tests.guard import fake_guard
from tests.harness.ports import reserve_ports
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse
from tests.lighthouse.scenario import SETTINGS
from tests.lighthouse.trainer import Trainer
from tests.web import browser as browsers
from tests.web.fake_site import FakePageGuard, SimulatedGuard, fake_site

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(bool(browsers.missing()), reason=browsers.missing()),
]

NO_STOP_ALL = {"stop_all_on_failure": False}
IDLE = {"zombie_detection": False}
CHANGES_COUNT = 6
BUSY_SHARE_MAX = 0.5
PRINTS_ONCE = python(
    """
import sys, time
print("\\033[2mready\\033[0m", flush=True)
print("about to fail", file=sys.stderr, flush=True)
time.sleep(10 ** 6)
"""
)
PRINTS_FOREVER = python(
    """
import sys, time
print("<b>bold</b> is no tag \\033[31mred\\033[0m\\033]0;title\\007", flush=True)
for n in range(10 ** 6):
    print("line", n, flush=True)
    time.sleep(0.05)
"""
)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Guard, str]]:
    """Yield a guard with three workers, and its URL."""
    port = reserve_ports()
    many = {"max_restarts": 100}
    workers = [
        worker("a", PRINTS_FOREVER, **many),
        worker("b", PRINTS_ONCE, **many),
        worker("c", PRINTS_ONCE, **many),
    ]
    sections = {"recovery": NO_STOP_ALL, "monitoring": IDLE, "web": {"enabled": True, "port": port}}
    with Guard(tmp_path_factory.mktemp("site"), workers, **sections) as guard:
        guard.start()
        guard.until_running("a", "b", "c")
        yield guard, f"http://127.0.0.1:{port}/"


@pytest.fixture
def page(browser: Any, site: tuple[Guard, str]) -> Iterator[Any]:
    """Yield the dashboard once it shows the workers."""
    with browsers.page(browser) as opened:
        opened.goto(site[1])
        opened.get_by_role("heading", level=1).filter(has_text="3 of 3 workers running").wait_for()
        yield opened
        assert opened.problems == []


def row(page: Any, name: str) -> Any:
    return page.get_by_role("row").filter(has=page.get_by_role("button", name=name, exact=True))


def test_the_dashboard_shows_the_failure_and_restart_of_an_externally_killed_worker(
    page: Any, site: tuple[Guard, str]
) -> None:
    guard, _ = site
    pid = guard.until_running("a", "b", "c")["a"]
    row(page, "a").filter(has_text=str(pid)).wait_for()
    os.kill(pid, signal.SIGKILL)
    again = row(page, "a").filter(has_text="running").filter(has_not_text=str(pid))
    again.filter(has_text=re.compile(r"failed \d+\ss ago: killed by SIGKILL")).wait_for()
    failed = page.locator(".timeline .failure").filter(has_text="a failed").first
    failed.filter(has_text=re.compile(r"killed by SIGKILL.*restarted after", re.DOTALL)).wait_for()


def test_the_restart_button_restarts_a_worker_and_the_kill_button_kills_it_after_confirmation(
    page: Any, site: tuple[Guard, str]
) -> None:
    guard, _ = site
    before = guard.until_running("b")["b"]
    row(page, "b").get_by_role("button", name="Restart b").click()
    row(page, "b").get_by_text("restarted").wait_for()
    between = guard.until_running("b")["b"]
    assert between != before
    row(page, "b").get_by_role("button", name="Kill b").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    assert guard.until_running("b")["b"] == between, "a canceled kill has no effect"
    row(page, "b").get_by_role("button", name="Kill b").click()
    page.get_by_role("dialog").get_by_role("button", name="Kill b").click()
    row(page, "b").get_by_text("killed").first.wait_for()
    guard.until(lambda: guard.until_running("b")["b"] != between, "another process runs")


@pytest.mark.release
def test_selected_workers_are_stopped_and_started_together(page: Any, site: tuple[Guard, str]) -> None:
    guard, _ = site
    for name in ("b", "c"):
        page.get_by_role("checkbox", name=f"Select {name}").click()
    selected = page.get_by_role("region", name="Selected workers")
    selected.get_by_role("button", name="Stop").click()
    page.get_by_role("dialog").get_by_role("button", name="Stop 2 workers").click()
    selected.get_by_text("2 workers stopped").wait_for()
    row(page, "c").filter(has_text="stopped").wait_for()
    assert guard.states() == {"a": "running", "b": "stopped", "c": "stopped"}
    selected.get_by_role("button", name="Start", exact=True).click()
    selected.get_by_text("2 workers started").wait_for()
    guard.until_running("a", "b", "c")


def test_the_log_view_shows_ansi_colors_escapes_html_and_auto_scrolls_until_the_user_scrolls_up(
    page: Any,
) -> None:
    row(page, "a").get_by_role("button", name="a", exact=True).click()
    log = page.get_by_role("log")
    log.get_by_text("<b>bold</b> is no tag red", exact=True).first.wait_for()
    assert log.locator("b").count() == 0
    assert log.get_by_text("red", exact=True).first.evaluate(
        "it => getComputedStyle(it).color"
    ) != log.evaluate("it => getComputedStyle(it).color")
    count = log.locator("div").count()
    page.wait_for_function(
        "count => document.querySelectorAll('[role=log] div').length > count + 20", arg=count
    )
    assert log.evaluate("it => it.scrollHeight - it.scrollTop - it.clientHeight") < 2, "the end is shown"
    log.evaluate("it => { it.scrollTop = 0 }")
    follow = page.get_by_role("button", name=re.compile("Paused · [0-9]+ new lines"))
    follow.wait_for()
    assert log.evaluate("it => it.scrollTop") == 0
    follow.click()
    page.wait_for_function(
        "() => { const it = document.querySelector('[role=log]');"
        " return it.scrollHeight - it.scrollTop - it.clientHeight < 2 }"
    )


@pytest.mark.release
def test_clicking_a_failure_in_the_timeline_opens_a_report_with_the_workers_stderr(
    page: Any, site: tuple[Guard, str]
) -> None:
    guard, _ = site
    os.kill(guard.until_running("c")["c"], signal.SIGABRT)
    page.locator(".timeline .failure").filter(has_text="killed by SIGABRT").get_by_role("button").click()
    page.get_by_role("heading", name="c failed").wait_for()
    page.get_by_role("region", name="Last lines of stderr").get_by_text("about to fail").wait_for()
    page.get_by_role("button", name="Log of c").click()
    page.get_by_role("heading", name="c", exact=True).wait_for()


@pytest.mark.release
def test_keyboard_shortcuts_filter_and_select_workers_and_open_and_close_panels(page: Any) -> None:
    page.keyboard.press("/")
    page.keyboard.type("nobody")
    page.get_by_text("No workers match this filter").wait_for()
    page.get_by_role("searchbox").fill("")
    page.keyboard.press("Escape")
    page.keyboard.press("j")
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="b", exact=True).wait_for()
    assert page.evaluate("document.activeElement.id") == "panel-title"
    page.keyboard.press("Escape")
    for key in ("x", "j", "Shift+KeyX"):
        page.keyboard.press(key)
    page.get_by_role("region", name="Selected workers").get_by_text("2 workers").wait_for()
    page.keyboard.press("Escape")
    page.keyboard.press("?")
    page.get_by_role("dialog", name="Keyboard shortcuts").wait_for()
    page.keyboard.press("Escape")
    assert page.get_by_role("dialog").count() == 0


@pytest.mark.release
@pytest.mark.parametrize(("width", "color_scheme"), [(1440, "light"), (360, "dark")])
def test_the_dashboard_passes_accessibility_checks_and_fits_desktop_and_phone_screens(
    browser: Any, site: tuple[Guard, str], width: int, color_scheme: str
) -> None:
    """The axe-core checker finds no serious violations, and the page needs no horizontal scrolling."""
    from axe_playwright_python.sync_playwright import Axe

    settings = {"color_scheme": color_scheme, "viewport": {"width": width, "height": 800}}
    with browsers.page(browser, bypass_csp=True, reduced_motion="reduce", **settings) as page:
        for place in ("", "#w%2Fb"):
            page.goto(f"{site[1]}{place}")
            page.reload()
            page.get_by_role("heading", level=1).filter(has_text="workers running").wait_for(state="attached")
            if place:
                page.get_by_role("log").get_by_text("ready").first.wait_for()
            found = Axe().run(page).response["violations"]
            serious = [one for one in found if one["impact"] in ("serious", "critical")]
            assert not serious, "\n".join(
                f"{one['id']}: {one['help']}: {[node['html'] for node in one['nodes']][:5]}"
                for one in serious
            )
            assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.problems == []


@pytest.mark.release
def test_the_dashboard_still_loads_if_the_first_download_of_a_javascript_module_fails(
    browser: Any, site: tuple[Guard, str]
) -> None:
    with browsers.page(browser) as page:
        page.route("**/static/store.js", lambda route: route.abort(), times=1)
        page.goto(site[1])
        row(page, "a").wait_for()
        assert ["ERR_FAILED" in text for text in page.problems] == [True]


@pytest.mark.release
def test_the_state_column_does_not_overlap_the_host_column_on_a_laptop_screen(browser: Any) -> None:
    """The worker table is at its most crowded here, because it also has columns with lighthouse data."""
    rank = RankView(0, False, 0.1, 7, Phase.COMPUTE, Process("node1", "boot", 5, 99))
    member = MemberView("0", MemberState.ALIVE, 95.0, 7, Incarnation(7, 1), 1, (rank,), False, None)
    snapshot = as_json(Snapshot(7, 95.0, SETTINGS, (job(members=(member,)),), ()))
    answer = {"address": "node1:29510", "reachable": True, "error": "", "snapshot": snapshot}
    guard = FakePageGuard(fake_guard.worker("w0", health="unresponsive", started_at=time.time() - 3000))
    with (
        fake_site(guard) as (url, _),
        browsers.page(browser, viewport={"width": 1366, "height": 768}) as page,
    ):
        page.route("**/api/lighthouse", lambda route: route.fulfill(json=answer))
        page.goto(url)
        page.get_by_role("columnheader", name="Heartbeat").wait_for()
        age, host = (row(page, "w0").locator(cell).bounding_box() for cell in (".state-line .age", ".host"))
        assert age["x"] + age["width"] < host["x"] + 8, "the state does not overlap the host column"


@pytest.mark.release
def test_the_dashboard_reports_a_lost_connection_and_reconnects_when_the_guard_restarts(
    browser: Any, tmp_path: Path
) -> None:
    port = reserve_ports()
    with Guard(tmp_path, [worker("a")], web={"enabled": True, "port": port}) as guard:
        guard.start()
        pid = guard.until_running("a")["a"]
        with browsers.page(browser) as page:
            page.goto(f"http://127.0.0.1:{port}/")
            headline = page.get_by_role("heading", level=1)
            headline.filter(has_text="1 of 1 worker running").wait_for()
            guard.kill()
            page.get_by_role("alert").filter(has_text="Connection lost at").wait_for()
            assert "not live" in page.title()
            guard.start()
            page.get_by_text("Live", exact=True).wait_for()
            assert page.get_by_role("alert").count() == 0
            row(page, "a").filter(has_text=str(pid)).wait_for()
            page.locator(".timeline").get_by_text("adopted").first.wait_for()
            refused = [text for text in page.problems if "ERR_" not in text]
            assert refused == [], "only connection errors are expected"


@pytest.mark.release
def test_the_lighthouse_dashboard_lists_a_replica_and_the_kill_button_marks_it_as_failed(
    browser: Any, tmp_path: Path
) -> None:
    """The lighthouse serves the dashboard itself, without a guard."""
    keys, port = Keys(tmp_path / "keys"), reserve_ports()
    patient = ("--heartbeat-timeout-ms=60000", "--thread-heartbeat-timeout-ms=60000")
    flags = ("--port=0", f"--http-port={port}", f"--keys={keys.directory}", *patient)
    with Lighthouse(*flags, environ={"PROCGUARD_KEYS": str(keys.directory)}) as lighthouse:
        lighthouse.keys = keys.member()
        lighthouse.listening()
        lighthouse.error_line("Web: ")
        with browsers.page(browser) as page:
            page.goto(f"http://127.0.0.1:{port}/")
            page.get_by_role("heading", level=1).filter(has_text="No replicas yet").wait_for()
            lighthouse.answer(Trainer("train:a", 1).hello())
            page.get_by_role("heading", level=1).filter(has_text="1 of 1 replica running").wait_for()
            row(page, "a").click()
            page.get_by_role("button", name="Kill", exact=True).click()
            page.get_by_role("dialog").get_by_role("button", name="Kill a").click()
            page.locator(".timeline .failure").filter(has_text="a failed").wait_for()
            row(page, "a").filter(has_text="failed").wait_for()
            assert page.problems == []


@pytest.mark.alone
@pytest.mark.release  # a slow machine may exceed the limit on the CPU share
def test_frequent_status_updates_of_500_workers_keep_the_page_below_50_percent_cpu(browser: Any) -> None:
    """This measures the CPU time of the page's thread, so load from other processes does not inflate it."""
    guard = SimulatedGuard(500)
    with fake_site(guard) as (url, _), browsers.page(browser) as page:
        page.goto(url)
        page.get_by_role("heading", level=1).filter(has_text="500 of 500 workers running").wait_for()
        session = page.context.new_cdp_session(page)
        session.send("Performance.enable", {"timeDomain": "threadTicks"})

        def page_cpu_seconds() -> float:
            metrics = session.send("Performance.getMetrics")["metrics"]
            return next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")

        before_s, begun = page_cpu_seconds(), time.monotonic()
        for change in range(CHANGES_COUNT):
            guard.change()
            guard.workers[499]["rss_bytes"] = (600 + change) << 20  # a row outside the viewport
            guard.workers[0]["restarts"] = 1000 + change
            page.locator("[data-key='w/worker0'] .restarts").get_by_text(str(1000 + change)).wait_for()
        last = page.locator("[data-key='w/worker499'] .memory")
        last.scroll_into_view_if_needed()
        last.get_by_text(f"{600 + CHANGES_COUNT - 1} MiB").wait_for()
        assert (page_cpu_seconds() - before_s) / (time.monotonic() - begun) < BUSY_SHARE_MAX
        assert page.problems == []
