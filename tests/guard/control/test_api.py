"""Validation and dispatch of the commands that clients send to the guard, ProcGuard's process supervisor.

The commands (such as ``status``, ``stop`` and ``reload``) are dispatched to a fake guard that records its
calls.
"""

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

MUTATING_COMMANDS = ("start", "stop", "restart", "kill")


def dispatch(command: str, **args: Any) -> tuple[Any, list[tuple[Any, ...]]]:
    """Dispatch one command to a new fake guard, and return the result and the recorded calls."""
    commands = FakeCommands()
    return dispatch_request(commands, Request(command, args)), commands.calls


def test_commands_are_dispatched_to_the_matching_guard_method_with_their_arguments() -> None:
    assert dispatch("start", ids=["w1"]) == ({"w1": True}, [("start", ["w1"])])
    assert dispatch("stop", ids=["w1", "w0"], force=True)[1] == [("stop", ["w1", "w0"], True)]
    assert dispatch("stop", ids=["w1"])[1] == [("stop", ["w1"], False)]
    assert dispatch("restart", ids=["w1"])[1] == [("restart", ["w1"])]
    assert dispatch("kill", ids=["w1"])[1] == [("kill", ["w1"], signal.SIGKILL)]
    assert dispatch("kill", ids=["w1"], signal="usr1")[1] == [("kill", ["w1"], signal.SIGUSR1)]
    assert dispatch("tasks")[0]["queue"] == ["t3"]
    assert [w["worker_id"] for w in dispatch("status")[0]["workers"]] == ["w0", "w1"]


def test_stop_selects_all_workers_if_ids_is_none_and_ignores_duplicate_ids() -> None:
    assert dispatch("stop", ids=None)[0] == {"w0": True, "w1": True}
    assert dispatch("stop", ids=["w1", "w1"])[1] == [("stop", ["w1"], False)]


@pytest.mark.parametrize("command", ["log_paths", *MUTATING_COMMANDS])
def test_commands_that_take_worker_ids_do_not_query_the_status_of_the_workers(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Querying the status is expensive, because it walks the process tree of every worker."""
    monkeypatch.delattr(FakeCommands, "status")
    result, _ = dispatch(command, **({"id": "w0"} if command == "log_paths" else {"ids": ["w0"]}))
    assert result == ({} if command == "log_paths" else {"w0": True})


def test_reload_command_is_dispatched_without_arguments_and_returns_the_reload_result() -> None:
    commands = FakeCommands()
    assert dispatch_request(commands, Request("reload", {})) == commands.reloaded
    assert commands.calls == [("reload", [])]


def test_events_command_returns_the_newest_events_or_those_after_a_given_sequence_number() -> None:
    commands = FakeCommands()
    commands.happened = [{"seq": seq} for seq in range(1, 8)]
    assert dispatch_request(commands, Request("events", {"count": 2})) == [{"seq": 6}, {"seq": 7}]
    assert dispatch_request(commands, Request("events", {"after_seq": 3, "count": 2})) == [
        {"seq": 4},
        {"seq": 5},
    ]
    assert len(dispatch_request(commands, Request("events", {"count": 1 << 80}))) == 7


@pytest.mark.parametrize(
    ("command", "args", "message"),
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
def test_unknown_command_or_invalid_argument_raises_a_usage_error_and_executes_nothing(
    command: str, args: dict[str, Any], message: str
) -> None:
    commands = FakeCommands()
    with pytest.raises(UsageError) as error:
        dispatch_request(commands, Request(command, args))
    assert message in str(error.value)
    assert commands.calls == []


@pytest.mark.parametrize("command", MUTATING_COMMANDS)
def test_command_with_one_misspelled_worker_id_affects_no_worker_and_suggests_similar_ids(
    command: str,
) -> None:
    commands = FakeCommands(worker("trainer-0"), worker("trainer-1"), worker("loader"))
    with pytest.raises(UsageError, match="no worker 'trainer_1'; did you mean trainer-1 or trainer-0"):
        dispatch_request(commands, Request(command, {"ids": ["loader", "trainer_1"]}))
    assert commands.calls == []


def test_error_for_an_unknown_worker_lists_the_known_workers_if_none_has_a_similar_id() -> None:
    with pytest.raises(UsageError, match="no worker 'zzz'; known workers: w0, w1"):
        dispatch("stop", ids=["zzz"])
    commands = FakeCommands(*(worker(f"w{i}") for i in range(50)))
    with pytest.raises(UsageError, match=r"w19 and 30 more"):
        dispatch_request(commands, Request("stop", {"ids": ["zzz"]}))
    commands.workers = []
    with pytest.raises(UsageError, match="this guard has none"):
        dispatch_request(commands, Request("stop", {"ids": ["zzz"]}))
    assert dispatch_request(commands, Request("stop", {"ids": None})) == {}


@pytest.mark.parametrize("command", VERBS)
def test_every_command_rejects_an_unknown_argument_in_an_otherwise_valid_request(command: str) -> None:
    required = {"id": "w0", "ids": ["w0"], "failure_id": "f0"}
    args = {name: required[name] for name in VERBS[command] if name in required}
    with pytest.raises(UsageError, match=f"{command}: unknown argument 'what'"):
        dispatch(command, **args, what=1)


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
def test_randomly_generated_request_either_succeeds_or_raises_a_usage_error(line: bytes) -> None:
    try:
        result = dispatch_request(FakeCommands(), read_request(line))
    except UsageError as error:
        assert len(str(error)) < 5000
    else:
        assert read_response(result_line(result)) is not None
