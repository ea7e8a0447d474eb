"""The web dashboard's JavaScript modules, tested individually in a real browser.

The dashboard shows the workers of a guard (the process supervisor). Its timeline lists their failures and
other events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.guard.fake_guard import worker
from tests.web import browser as browsers
from tests.web.fake_site import fake_site

pytestmark = pytest.mark.integration

Call = Callable[..., Any]
RED = {"color": 1}
AT = 1000.0


@pytest.fixture(scope="module")
def eval_js(browser: Any) -> Iterator[Call]:
    """Yield a function that evaluates JavaScript in the browser, given ``module, expression, *arguments``.

    In the expression, ``it`` is the module and ``all`` is the list of arguments.
    """
    with fake_site() as (url, _), browsers.page(browser) as page:
        page.goto(url)

        def run(module: str, expression: str, *arguments: Any) -> Any:
            code = f"async (all) => {{ const it = await import('/static/{module}'); return ({expression}); }}"
            return page.evaluate(code, list(arguments))

        yield run


def lines(eval_js: Call, *parts: str) -> Any:
    """Feed chunks of text to ``TerminalText`` and return the lines, including the incomplete last one."""
    feed = """((terminal) => {
        const done = [];
        let begun = [];
        for (const part of all) {
          const [complete, rest] = terminal.feed(part);
          done.push(...complete);
          begun = rest;
        }
        return [...done, begun];
    })(new it.TerminalText())"""
    return eval_js("terminal_text.js", feed, *parts)


@pytest.mark.parametrize(
    ("parts", "expected_lines"),
    [
        (["a\x1b[31mred\x1b[0mb\n"], [[["a", None], ["red", RED], ["b", None]], []]),
        (["a\x1b[3", "1mred"], [[["a", None], ["red", RED]]]),
        (["\x1b]0;a title\x07a\x1b[2J\x1b[Hb"], [[["a", None], ["b", None]]]),
        (["\x1b]8;;http://evil\x1b\\link"], [[["link", None]]]),
        (["10 %\r20 %\r30 %\n"], [[["30 %", None]], []]),
        (["one\r\ntwo"], [[["one", None]], [["two", None]]]),
        (["a\x08\x00\u202eb"], [[["ab", None]]]),
        (["\x1b[38;2;1;2;3mx"], [[["x", {"color": "rgb(1 2 3)"}]]]),
    ],
)
def test_log_rendering_keeps_ansi_colors_and_drops_other_escape_sequences(
    eval_js: Call, parts: list[str], expected_lines: Any
) -> None:
    assert lines(eval_js, *parts) == expected_lines


def test_the_log_view_keeps_auto_scrolling_after_a_multiline_message(eval_js: Call) -> None:
    """Auto-scrolling pauses when the user scrolls up. A tall message must not be mistaken for that."""
    follow = """(async () => {
        const log = new it.LogView();
        log.terminal = new (await import("/static/terminal_text.js")).TerminalText();
        log.lines = document.body.appendChild(document.createElement("div"));
        Object.assign(log.lines.style, { width: "100px", height: "60px", overflow: "auto" });
        log.add("a line that has begun");
        log.addNote(all[0]);
        log.add("another one\\n");
        const found = [log.isAtEnd, log.lines.lastChild.textContent];
        log.lines.remove();
        return found;
    })()"""
    assert eval_js("log_view.js", follow, "left out " * 40) == [True, "another one"]


def event(seq: int, after_s: float, kind: str, text: str, worker_id: str | None = "a") -> dict[str, Any]:
    return {"seq": seq, "at": AT + after_s, "worker_id": worker_id, "kind": kind, "text": text}


def failure(number: int, after_s: float, text: str = "killed by SIGKILL") -> dict[str, Any]:
    return {"id": f"{number}", "worker_id": "a", "at": AT + after_s, "text": text}


def test_the_timeline_merges_a_workers_exit_and_restart_events_into_one_failure_entry(eval_js: Call) -> None:
    """The entry records the time until the restart. An unrelated later event gets its own entry."""
    events = [
        event(1, 0.0, "ended", "killed by SIGKILL"),
        event(2, 0.0, "health", "dead: killed by SIGKILL"),
        event(3, 0.0, "recovery", "recovery of a is asked for", None),
        event(4, 0.1, "recovery", "recovery of a: recovered in 100 ms", None),
        event(5, 2.0, "started", "started, pid 7"),
        event(6, 60.0, "operator", "an operator says: restart a"),
    ]
    entries = eval_js(
        "timeline.js", "it.timelineOf(all[0], all[1], [], new Map())", events, [failure(1, 0.0)]
    )
    assert [(entry["kind"], entry["text"]) for entry in entries] == [
        ("event", "restart requested by an operator"),
        ("failure", "killed by SIGKILL"),
    ]
    assert entries[1]["back_s"] == 2.0


def test_the_timeline_does_not_show_reattaching_to_a_worker_as_recovery_from_an_old_failure(
    eval_js: Call,
) -> None:
    """A restarted guard reattaches to workers that are still running, which does not restart them."""
    adopted = [event(1, 82800.0, "started", "adopted, pid 7")]
    entries = eval_js(
        "timeline.js", "it.timelineOf(all[0], all[1], [], new Map())", adopted, [failure(1, 0.0)]
    )
    assert [(entry["kind"], entry["text"]) for entry in entries] == [
        ("event", "adopted"),
        ("failure", "killed by SIGKILL"),
    ]
    assert entries[1]["back_s"] is None


def test_guard_and_lighthouse_reports_of_one_failure_are_merged_without_a_known_replica_id(
    eval_js: Call,
) -> None:
    """The guard reports a failure by worker ID, and the lighthouse (the quorum server) by replica ID.

    The timeline must show both reports as one entry, even if it does not know which replica the worker ran.
    """

    def incident(replica_id: str) -> dict[str, Any]:
        fields = {"key": f"i/{replica_id}", "at": AT + 0.3, "cause": {"words": "killed by SIGKILL"}}
        return {**fields, "job": "j", "replica_id": replica_id, "departure": False}

    other = {"id": "b", "rank": {"job": "j", "member": {"replica_id": "1"}}}
    entries = eval_js(
        "timeline.js",
        "it.timelineOf([], all[0], all[1], new Map([['w/b', all[2]]]))",
        *([failure(1, 0.0)], [incident("1"), incident("0")], other),
    )
    found = {entry["name"]: entry["incident"]["replica_id"] for entry in entries}
    assert (len(entries), found) == (2, {"a": "0", "b": "1"})


def test_the_timeline_merges_repeated_identical_failures_into_one_entry(eval_js: Call) -> None:
    failures = [failure(3, 20), failure(2, 10), failure(1, 0, "exit code 1")]
    folded = "it.folded(it.timelineOf([], all, [], new Map()))"
    entries = eval_js("timeline.js", folded, *failures)
    assert [(entry["text"], len(entry["earlier"])) for entry in entries] == [
        ("killed by SIGKILL", 1),
        ("exit code 1", 0),
    ]


def test_sorting_workers_by_severity_puts_failed_workers_before_running_and_finished_ones(
    eval_js: Call,
) -> None:
    exit = {"kind": "error", "text": "exit code 1", "at": AT}
    down = {"health": "dead", "pid": None, "last_exit": exit}
    workers = [
        worker("a"),
        worker("b", "waiting", next_start_at=AT + 30, **down),
        worker("c", "exhausted", **down),
        worker("d", "finished", health="stopped", pid=None),
    ]
    rows = (
        "[...new it.Rows().update(new Map(all.map((w) => [w.worker_id, w])), [], 0, '', new Map()).values()]"
    )
    found = eval_js("rows.js", f"it.sorted({rows}, 'trouble', 1)", *workers)
    assert [(row["name"], row["state"]) for row in found] == [
        ("c", "gave up"),
        ("b", "failed"),
        ("a", "running"),
        ("d", "finished"),
    ]


def test_a_job_is_shown_as_waiting_for_a_quorum_only_after_several_seconds_in_the_same_step(
    eval_js: Call,
) -> None:
    job = {"job_id": "j", "members": [{"step": 7}], "waiting": {"reason": "members_missing"}}
    on = {**job, "members": [{"step": 8}]}
    expression = (
        "((waits) => all.map(([job, now]) => waits.of([job], now)[0].waiting !== null))(new it.LongWaits())"
    )
    seen = [[job, 0], [job, 2], [job, 4], [on, 5], [on, 9]]
    assert eval_js("jobs.js", expression, *seen) == [False, False, True, False, True]


def test_the_status_headline_ignores_a_brief_failure_but_shows_a_recovery_immediately(eval_js: Call) -> None:
    good, bad = {"tone": "good", "parts": ["2 run"]}, {"tone": "bad", "parts": [{"bad": "a failed"}]}
    expression = "((calm) => all.map((one) => calm.of(one).tone))(new it.DebouncedHeadline(() => {}))"
    assert eval_js("summary.js", expression, good, bad, good) == ["good", "good", "good"]
    assert eval_js("summary.js", expression, bad, good, bad) == ["bad", "good", "good"]


def test_the_headline_counts_a_replica_that_never_joined(eval_js: Call) -> None:
    member = {"group_world_size": 1}
    health = {"state": "degraded", "reason": "", "expected_replicas": 3}
    state = {"jobs": [{"job_id": "j", "members": [member] * 2, "health": health}]}
    rows = [{"id": None, "tone": "good", "rank": {"member": member}}] * 2
    (headline,) = eval_js("sentence.js", "it.sentenceOf(...all).parts", state, rows)
    assert headline.startswith("2 of 3\xa0replicas running") and headline.endswith("is degraded")
