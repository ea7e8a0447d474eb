"""A job's report in a real browser, opened from a file."""

from __future__ import annotations

import pytest

from procguard.report.builder import RecordBuilder, described
from procguard.report.facts import Facts, Saved
from procguard.report.page import render_page
from procguard.report.totals import build_report
from procguard.wire.feed_messages import EventKind
from tests.web import browser as browsers

pytestmark = pytest.mark.integration

HOSTILE = [
    "</script><script>window.injected = 1</script>",
    '"><img src=x onerror="window.injected = 1">',
    "<!--<script>",
    "${window.injected = 1}`&lt;\\u003c",
    "__proto__",
    "节点" + "w" * 400,
]


@pytest.mark.parametrize("width", [1440, 390])
def test_the_report_shows_hostile_names_as_text_and_loads_nothing(browser, tmp_path, width):
    journal, hosts = RecordBuilder("token"), [f"\u202e{each}\x1b" for each in HOSTILE]
    for number in range(len(hosts) + 1):
        at = 1e9 + 10 * number
        journal.started(number, hosts, at)
        journal.stepped(5 * number + 1, at + 1)
        journal.stepped(5 * number + 5, at + 5)
        for text in hosts[number : number + 1]:
            journal.add(described(EventKind.FAILURE, "", [text], text, text)._replace(seconds=3), at + 8)
    journal.record.outcome = "finished"
    journal.record.facts = Facts(
        hosts[0],
        {"PyTorch": hosts[1]},
        "one_world",
        checkpoints=(Saved(20, 1e9 + 35),),
        checkpoints_written=4,
    )
    (file := tmp_path / "report.html").write_text(render_page(build_report(HOSTILE[0], [journal.record])))
    with browsers.page(
        browser, viewport={"width": width, "height": 900}, offline=True, timezone_id="UTC"
    ) as page:
        requests = []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(file.as_uri())

        def texts(selector):
            return [each.replace("\xa0", " ") for each in page.locator(selector).all_text_contents()]

        assert page.inner_text("h1") == "Finished at step 35"
        assert texts(".facts dd") == ["53.1 %", "1 min 4 s", "30 s", "6", "0", "4", "step 20"]
        assert texts(".lost li :last-child") == ["18 s", "12 s", "none", "none", "none"]
        assert "Replica" not in texts("th")
        assert texts(".about")[0].startswith(f"{HOSTILE[0]} · 9 Sep")
        assert texts(".about")[0].endswith(f"PyTorch {HOSTILE[1]}")
        assert texts(".step-tick") == ["0", "10", "20", "30", "40"]
        plot, saved = (page.locator(each).bounding_box() for each in (".plot", ".plot .checkpoint"))
        assert saved["y"] + saved["height"] / 2 == pytest.approx(plot["y"] + plot["height"] / 2, abs=1)
        page.locator(".plot .mark", has_text="3").click()
        assert HOSTILE[2] in page.inner_text("tr:target")
        assert page.locator(".lane path").first.get_attribute("d").count("M") == 6
        for selector in (
            ".lane > [title]",
            ".hosts [title]",
            ".root-cause code",
            ".incident td:nth-child(3)",
        ):
            assert sorted(texts(selector)) == sorted(HOSTILE)
        page.locator(".lane", has_text="__proto__").locator(".mark").click()
        assert "failure: __proto__" in page.inner_text("tr:target")
        assert page.evaluate("[window.injected, document.images.length]") == [None, 0]
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert [url for url in requests if not url.startswith("data:")] == [file.as_uri()]
        assert page.problems == []


@pytest.mark.parametrize("width", [1440, 390])
def test_400_incidents_are_counted_per_period_and_leave_the_steps_visible(browser, tmp_path, width):
    journal, hosts = RecordBuilder("token"), [f"node-{number}" for number in range(4)]
    for number in range(400):
        at = 1e9 + 5000 * number + 15 * number**2
        journal.started(number, hosts, at)
        journal.stepped(100 * number + 1, at + 50)
        journal.stepped(100 * number + 100, at + 4900)
        journal.add(
            described(EventKind.FAILURE, "", [hosts[number % 4]], f"shard {number} is bad"), at + 4910
        )
    (file := tmp_path / "report.html").write_text(render_page(build_report("run", [journal.record])))
    with browsers.page(browser, viewport={"width": width, "height": 900}, offline=True) as page:
        page.goto(file.as_uri())
        bars = page.locator(".incident-counts a")
        assert sum(bars.evaluate_all("bars => bars.map((bar) => parseInt(bar.title))")) == 400
        assert page.locator(".step-chart .mark").count() == 0
        assert page.locator(".root-cause td:first-child").all_text_contents() == ["shard N is bad"]
        bars.first.click()
        assert "shard 0 is bad" in page.inner_text("tr:target")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.problems == []
