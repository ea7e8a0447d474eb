"""Control commands: argument validation, dispatch to the guard, and errors for unknown names."""

from __future__ import annotations

import json
import signal
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.errors import UsageError
from procguard.guard.control.api import VERBS, dispatch_request
from procguard.guard.control.protocol import Request, read_request, read_response, result_line
from tests.guard.fake_guard import FakeCommands, worker

CHANGING = ("start", "stop", "restart", "kill")


def dispatch(verb: str, **args: Any) -> tuple[Any, list[tuple[Any, ...]]]:
    commands = FakeCommands()
    return dispatch_request(commands, Request(verb, args)), commands.calls


def test_each_command_reaches_the_guard() -> None:
    assert dispatch("start", ids=["w1"]) == ({"w1": True}, [("start", ["w1"])])
    assert dispatch("stop", ids=["w1", "w0"], force=True)[1] == [("stop", ["w1", "w0"], True)]
    assert dispatch("stop", ids=["w1"])[1] == [("stop", ["w1"], False)]
    assert dispatch("restart", ids=["w1"])[1] == [("restart", ["w1"])]
    assert dispatch("kill", ids=["w1"])[1] == [("kill", ["w1"], signal.SIGKILL)]
    assert dispatch("kill", ids=["w1"], signal="usr1")[1] == [("kill", ["w1"], signal.SIGUSR1)]
    assert dispatch("tasks")[0]["queue"] == ["t3"]
    assert [w["worker_id"] for w in dispatch("status")[0]["workers"]] == ["w0", "w1"]


def test_ids_none_selects_all_workers_and_duplicate_ids_are_removed() -> None:
    assert dispatch("stop", ids=None)[0] == {"w0": True, "w1": True}
    assert dispatch("stop", ids=["w1", "w1"])[1] == [("stop", ["w1"], False)]


@pytest.mark.parametrize("verb", ["log_paths", *CHANGING])
def test_resolving_worker_ids_takes_no_snapshot(verb: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot walks the process tree of every worker."""
    monkeypatch.delattr(FakeCommands, "status")
    result, _ = dispatch(verb, **({"id": "w0"} if verb == "log_paths" else {"ids": ["w0"]}))
    assert result == ({} if verb == "log_paths" else {"w0": True})


def test_reload_is_dispatched_without_worker_ids() -> None:
    commands = FakeCommands()
    assert dispatch_request(commands, Request("reload", {})) == commands.reloaded
    assert commands.calls == [("reload", [])]


def test_events_honor_count_and_after_seq() -> None:
    commands = FakeCommands()
    commands.happened = [{"seq": seq} for seq in range(1, 8)]
    assert dispatch_request(commands, Request("events", {"count": 2})) == [{"seq": 6}, {"seq": 7}]
    assert dispatch_request(commands, Request("events", {"after_seq": 3, "count": 2})) == [
        {"seq": 4},
        {"seq": 5},
    ]
    assert len(dispatch_request(commands, Request("events", {"count": 1 << 80}))) == 7


@pytest.mark.parametrize(
    ("verb", "args", "message"),
    [
        ("reboot", {}, "'reboot'; this guard supports status, log_paths"),
        ("status", {"all": True}, "status: unknown argument 'all'"),
        ("stop", {}, "stop: ids must be a list"),
        ("stop", {"ids": []}, "stop: ids must be a list"),
        ("stop", {"ids": "w0"}, "stop: ids must be a list"),
        ("stop", {"ids": ["w0", 1]}, "stop: ids must be a list"),
        ("stop", {"ids": ["w0"], "force": 1}, "stop: force must be true or false"),
        ("reload", {"ids": ["w0"]}, "reload: unknown argument 'ids'"),
        ("start", {"ids": ["w0"], "force": True}, "start: unknown argument 'force'"),
        ("kill", {"ids": ["w0"], "signal": "SIGWRONG"}, "'SIGWRONG'"),
        ("kill", {"ids": ["w0"], "signal": 9}, "kill: signal must be a string"),
        ("log_paths", {}, "log_paths: id must be a string"),
        ("events", {"count": -1}, "events: count must be a non-negative integer"),
        ("events", {"count": True}, "events: count must be a non-negative integer"),
        ("events", {"after_seq": 1.5}, "events: after_seq must be a non-negative integer"),
    ],
)
def test_invalid_requests_are_rejected(verb: str, args: dict[str, Any], message: str) -> None:
    commands = FakeCommands()
    with pytest.raises(UsageError) as error:
        dispatch_request(commands, Request(verb, args))
    assert message in str(error.value)
    assert commands.calls == []


@pytest.mark.parametrize("verb", CHANGING)
def test_unknown_worker_rejects_the_whole_command_with_suggestions(verb: str) -> None:
    commands = FakeCommands(worker("trainer-0"), worker("trainer-1"), worker("loader"))
    with pytest.raises(UsageError, match="no worker 'trainer_1'; did you mean trainer-1 or trainer-0"):
        dispatch_request(commands, Request(verb, {"ids": ["loader", "trainer_1"]}))
    assert commands.calls == []


def test_unknown_worker_without_a_close_match_lists_the_known_workers() -> None:
    with pytest.raises(UsageError, match="no worker 'zzz'; known workers: w0, w1"):
        dispatch("stop", ids=["zzz"])
    commands = FakeCommands(*(worker(f"w{i}") for i in range(50)))
    with pytest.raises(UsageError, match=r"w19 and 30 more"):
        dispatch_request(commands, Request("stop", {"ids": ["zzz"]}))
    commands.workers = []
    with pytest.raises(UsageError, match="this guard has none"):
        dispatch_request(commands, Request("stop", {"ids": ["zzz"]}))
    assert dispatch_request(commands, Request("stop", {"ids": None})) == {}


def test_every_command_validates_its_arguments() -> None:
    for verb in VERBS:
        with pytest.raises(UsageError, match=r"unknown argument 'what'|must be"):
            dispatch(verb, what=1)


ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.sampled_from(["w0", "SIGTERM", 3]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)
ARGUMENTS = st.dictionaries(
    st.sampled_from(["ids", "id", "force", "signal", "count", "after_seq"]) | st.text(max_size=3),
    st.lists(st.sampled_from(["w0", "w1", "x"])) | ANYTHING,
    max_size=3,
)
REQUESTS = st.fixed_dictionaries(
    {"verb": st.sampled_from([*VERBS]) | ANYTHING}, optional={"args": ARGUMENTS | ANYTHING}
)


@given(st.binary(max_size=60) | (REQUESTS | ANYTHING).map(lambda request: json.dumps(request).encode()))
def test_any_request_succeeds_or_raises_a_usage_error(line: bytes) -> None:
    try:
        result = dispatch_request(FakeCommands(), read_request(line))
    except UsageError as error:
        assert len(str(error)) < 5000
    else:
        assert read_response(result_line(result)) is not None
