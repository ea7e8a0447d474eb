"""The HTTP routes of a guard (the process supervisor), tested with a real web server and a fake guard."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from procguard.errors import GuardError
from tests.guard.fake_guard import worker
from tests.harness.waiting import DEADLINE_S
from tests.web.fake_site import FakePageGuard, fake_site


@pytest.fixture
def guard() -> FakePageGuard:
    return FakePageGuard(worker("w0"), worker("w1", state="stopped", pid=None))


@pytest.fixture
def client(guard: FakePageGuard) -> Iterator[httpx.Client]:
    with fake_site(guard) as (url, _), httpx.Client(base_url=url, timeout=DEADLINE_S) as client:
        yield client


def test_the_workers_routes_return_the_status_of_all_workers_or_of_one_worker(client: httpx.Client) -> None:
    answer = client.get("/api/workers").json()
    assert [one["worker_id"] for one in answer["workers"]] == ["w0", "w1"]
    assert answer["guard"]["pid"] == 4242
    assert client.get("/api/workers/w0").json() == answer["workers"][0]


@pytest.mark.parametrize(
    ("body", "expected_call", "changed"),
    [
        ({"command": "start"}, ("start", ["w0"]), False),
        ({"command": "stop"}, ("stop", ["w0"], False), True),
        ({"command": "stop", "force": True}, ("stop", ["w0"], True), True),
        ({"command": "restart"}, ("restart", ["w0"]), True),
        ({"command": "kill"}, ("kill", ["w0"], 9), True),
        ({"command": "kill", "signal": "TERM"}, ("kill", ["w0"], 15), True),
    ],
)
def test_a_posted_start_stop_restart_or_kill_command_is_forwarded_to_the_guard(
    client: httpx.Client, guard: FakePageGuard, body: object, expected_call: object, changed: bool
) -> None:
    """The response's ``changed`` field reports whether the command had any effect on the worker."""
    answer = client.post("/api/workers/w0/command", json=body)
    assert answer.status_code == 200
    assert (answer.json()["ok"], answer.json()["changed"]) == (True, changed)
    assert guard.calls == [expected_call]


def test_a_command_can_target_all_workers_and_an_invalid_command_body_returns_422(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    answer = client.post("/api/command", json={"command": "start", "workers": "all"}).json()
    assert {worker_id: outcome["changed"] for worker_id, outcome in answer.items()} == {
        "w0": False,
        "w1": True,
    }
    assert client.post("/api/command", json={"command": "stop", "workers": []}).status_code == 422
    assert client.post("/api/command", json={"command": "stop"}).status_code == 422
    misspelt = client.post("/api/workers/w0/command", json={"command": "stop", "forse": True})
    assert (misspelt.status_code, "forse" in misspelt.text) == (422, True)
    assert guard.calls == [("start", ["w0", "w1"])]


def test_the_error_for_an_unknown_worker_suggests_similar_names(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    answer = client.post("/api/command", json={"command": "stop", "workers": ["w0", "w2"]})
    assert answer.status_code == 404
    assert "did you mean w1" in answer.json()["error"]["remedy"]
    assert guard.calls == []


def test_path_traversal_in_a_url_parameter_returns_404(client: httpx.Client) -> None:
    for path in ("/api/workers/{}", "/api/workers/{}/logs", "/api/failures/{}", "/static/{}"):
        for name in ("%2e%2e", "..%2f..%2fetc%2fpasswd", "%2fetc%2fpasswd", "w0%00"):
            answer = client.get(client.base_url.copy_with(raw_path=path.format(name).encode()))
            assert (answer.status_code, answer.json()["error"]["what"] != "") == (404, True), (path, name)


def test_a_guard_error_during_a_command_returns_503_with_the_problem_and_a_suggested_fix(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    guard.refusal = GuardError("the guard is about to end; ask the next one")
    answer = client.post("/api/workers/w0/command", json={"command": "start"})
    assert answer.status_code == 503
    assert answer.json()["error"]["what"] == "the guard is about to end"
    assert answer.json()["error"]["remedy"] == "ask the next one"


def test_an_unexpected_exception_returns_500_and_its_message_appears_only_in_the_server_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    guard = FakePageGuard()
    guard.refusal = RuntimeError("secret")
    with fake_site(guard) as (url, _):
        answer = httpx.post(f"{url}/api/workers/w0/command", json={"command": "start"})
    assert answer.status_code == 500
    assert "secret" not in answer.text
    assert "secret" in caplog.text


def test_a_slow_command_does_not_block_other_requests(client: httpx.Client, guard: FakePageGuard) -> None:
    guard.slow.add("stop")
    with ThreadPoolExecutor() as threads:
        stops = [
            threads.submit(client.post, "/api/workers/w0/command", json={"command": "stop"}) for _ in range(5)
        ]
        assert guard.busy.wait(DEADLINE_S)
        assert client.get("/api/workers").status_code == 200
        assert client.get("/api/tasks").json()["queue"] == ["t3"]
        guard.release.set()
        assert all(stop.result(DEADLINE_S).json()["ok"] for stop in stops)


def test_stderr_is_in_the_details_of_a_failure_but_not_in_the_failure_list(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    guard.fails("w0", "killed by SIGKILL")
    (failure,) = client.get("/api/failures").json()
    assert "stderr" not in failure
    assert "RuntimeError" in client.get(f"/api/failures/{failure['id']}").json()["stderr"]
    assert client.get("/api/failures/none").status_code == 404


def test_a_byte_range_of_a_worker_log_is_returned_with_its_offsets_as_text_or_json(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    guard.written["w0", "stdout"] = "one\nzwölf\n".encode()
    answer = client.get("/api/workers/w0/logs", params={"tail": 7})
    assert (answer.text, answer.headers["x-log-offset"], answer.headers["x-log-end"]) == (
        "zwölf\n",
        "4",
        "11",
    )
    asked = {"offset": 4, "limit": 3}
    part = client.get(
        "/api/remote-workers/w0/logs", params=asked, headers={"Accept": "application/json"}
    ).json()
    assert (part["text"], part["offset"], part["next_offset"], part["end"]) == ("zw", 4, 6, 11)


def test_a_log_request_with_the_follow_parameter_waits_for_new_output_and_returns_it(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    guard.written["w0", "stderr"] = b"old"
    asked = {"stream": "stderr", "offset": 3, "follow": 60}
    with ThreadPoolExecutor() as threads:
        following = threads.submit(client.get, "/api/workers/w0/logs", params=asked)
        assert client.get("/healthz").status_code == 200
        guard.written["w0", "stderr"] += b"new"
        assert following.result(DEADLINE_S).text == "new"


def events(lines: Iterator[str], kind: str) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield the ID and data of each server-sent event of this kind."""
    event_id = event = ""
    for line in lines:
        name, _, value = line.partition(": ")
        event_id = value if name == "id" else event_id
        event = value if name == "event" else event
        if name == "data" and event == kind:
            yield event_id, json.loads(value)


def happens(guard: FakePageGuard, seq: int) -> None:
    """Add a guard event with the sequence number ``seq``."""
    guard.happened.append({"seq": seq, "at": 1.0, "worker_id": None, "kind": "ended", "text": f"the {seq}th"})


def test_the_event_stream_resumes_from_the_last_event_id(client: httpx.Client, guard: FakePageGuard) -> None:
    happens(guard, 1)
    happens(guard, 2)
    with client.stream("GET", "/api/events?count=1") as answer:
        seen = events(answer.iter_lines(), "happened")
        assert next(seen)[1]["seq"] == 2
        happens(guard, 3)
        last_id, event = next(seen)
        assert event["seq"] == 3
    happens(guard, 4)
    with client.stream("GET", "/api/events", headers={"Last-Event-ID": last_id}) as answer:
        assert next(events(answer.iter_lines(), "happened"))[1]["seq"] == 4
    with client.stream("GET", "/api/events", headers={"Last-Event-ID": "123-3"}) as answer:
        assert next(events(answer.iter_lines(), "happened"))[1]["seq"] == 1, (
            "an earlier guard's ID replays all events"
        )


def test_the_status_stream_sends_the_full_status_first_and_then_only_the_changed_workers(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    with client.stream("GET", "/api/events?status=1") as answer:
        seen = events(answer.iter_lines(), "status")
        whole = next(seen)[1]
        assert whole == client.get("/api/workers").json()
        guard.workers = [worker("w0"), worker("w2")]
        change = next(seen)[1]
    assert [one["worker_id"] for one in change["workers"]] == ["w2"]  # type: ignore[attr-defined]
    assert change["removed"] == ["w1"]


def test_the_server_queries_the_guards_status_only_when_requested_and_caches_it(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    client.get("/healthz")
    assert guard.status_calls == 0
    for _ in range(20):
        client.get("/api/workers")
    assert 1 <= guard.status_calls < 20


@pytest.mark.parametrize("path", ["/", "/static/app.js", "/docs/assets/swagger-ui.css"])
def test_dashboard_files_are_served_with_a_cache_control_no_cache_header(
    client: httpx.Client, path: str
) -> None:
    answer = client.get(path)
    assert (answer.status_code, answer.headers["cache-control"]) == (200, "no-cache")


def test_a_running_guard_returns_200_from_readyz_and_exports_worker_metrics(
    client: httpx.Client, guard: FakePageGuard
) -> None:
    assert client.get("/readyz").status_code == 200
    metrics = client.get("/metrics").text
    assert 'procguard_workers{state="running"} 1.0' in metrics
    assert 'procguard_worker_up{worker_id="w1"} 0.0' in metrics


def test_readyz_returns_503_after_the_guard_reaches_its_restart_limit() -> None:
    """The response includes the reason only if the client is authorized."""
    guard = FakePageGuard()
    guard.guard.update(state="gave_up", reason="w0 failed 5 times")
    with fake_site(guard) as (url, _):
        answer = httpx.get(f"{url}/readyz")
        without_token = httpx.get(f"{url}/readyz", headers={"X-Forwarded-For": "192.0.2.1"})
    assert answer.status_code == 503
    assert answer.json()["error"]["why"] == "w0 failed 5 times"
    assert (without_token.status_code, without_token.content) == (503, b"")


def test_a_proxied_request_without_the_api_token_can_only_get_healthz_and_readyz(
    client: httpx.Client,
) -> None:
    def proxied_status_code(path: str, method: str = "GET") -> int:
        return client.request(method, path, headers={"X-Forwarded-For": "192.0.2.1"}).status_code

    assert (proxied_status_code("/healthz"), proxied_status_code("/readyz")) == (200, 200)
    assert (
        proxied_status_code("/metrics"),
        proxied_status_code("/readyz/"),
        proxied_status_code("/readyz", "POST"),
    ) == (401, 401, 401)
