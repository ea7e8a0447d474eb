"""The ``CommunicationAdapter`` interface, checked against the mock and ZeroMQ implementations.

ProcGuard's process supervisor uses an adapter to send commands to its workers and to receive their
heartbeats. Each test runs once per implementation.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from procguard.adapters import CommunicationAdapter, MockCommunicationAdapter, ZMQCommunicationAdapter
from procguard.client import Heart
from procguard.errors import UsageError
from procguard.guard.remote.messages import REMOTE_VARIABLES
from tests.harness.waiting import until

CommandHandler = Callable[[str, Mapping[str, Any]], Any]


class MockHarness:
    """A mock adapter, whose workers are callbacks."""

    def __init__(self) -> None:
        self.adapter = MockCommunicationAdapter()

    def worker(self, worker_id: str, on_command: CommandHandler | None = None) -> Callable[[], object]:
        """Start a worker with this command handler, and return a function that sends its heartbeat."""
        self.adapter.set_command_callback(worker_id, on_command)
        return lambda: self.adapter.send_heartbeat(worker_id)

    def close(self) -> None:
        pass


class ZmqHarness:
    """A ZeroMQ adapter, whose workers are real ``procguard.client`` connections in this process."""

    def __init__(self) -> None:
        self.adapter = ZMQCommunicationAdapter(port_base=0, timeout=10_000, heartbeat_interval_s=0.02)
        self._hearts: list[Heart] = []

    def worker(self, worker_id: str, on_command: CommandHandler | None = None) -> Callable[[], object]:
        heart = Heart(
            on_command or (lambda command, arguments: None), environ=self.adapter.environment(worker_id)
        )
        self._hearts.append(heart)
        heart.start()
        return lambda: None  # the client sends heartbeats automatically

    def close(self) -> None:
        for heart in self._hearts:
            heart.close()


Harness = MockHarness | ZmqHarness


@pytest.fixture(params=[MockHarness, ZmqHarness], ids=["memory", "zmq"])
def harness(request: pytest.FixtureRequest) -> Iterator[Harness]:
    opened = request.param()
    opened.adapter.initialize()
    yield opened
    opened.close()
    opened.adapter.close()


@pytest.fixture
def adapter(harness: Harness) -> CommunicationAdapter:
    return harness.adapter


def connected(
    harness: Harness, worker_id: str, on_command: CommandHandler | None = None
) -> Callable[[], object]:
    """Register a worker, wait until it is connected, and return its heartbeat function."""
    harness.adapter.register_worker(worker_id)
    beat = harness.worker(worker_id, on_command)
    until(lambda: worker_id in harness.adapter.connected_workers())
    return beat


# --- commands


def test_a_worker_runs_a_command_and_returns_the_result(harness, adapter):
    seen = []
    connected(
        harness, "a", lambda command, arguments: seen.append((command, arguments)) or {"saved": [1, None]}
    )
    answer = adapter.request("a", "checkpoint", {"step": 7, "name": "\u00e9"})
    assert answer.ok
    assert (answer.result, answer.error) == ({"saved": [1, None]}, "")
    assert seen == [("checkpoint", {"step": 7, "name": "\u00e9"})]


def test_send_command_returns_whether_the_command_succeeded(harness, adapter):
    def on_command(command, arguments):
        if arguments["step"] != 1:
            raise ValueError("not that step")

    connected(harness, "a", on_command)
    assert adapter.send_command("a", "checkpoint", step=1) is True
    assert adapter.send_command("a", "checkpoint", step=2) is False


def test_a_worker_exception_is_returned_as_an_error(harness, adapter):
    def on_command(command, arguments):
        raise OSError("disk full")

    connected(harness, "a", on_command)
    answer = adapter.request("a", "checkpoint")
    assert not answer.ok
    assert answer.error == "OSError: disk full"


def test_an_unserializable_result_is_returned_as_an_error(harness, adapter):
    connected(harness, "a", lambda command, arguments: {1, 2})
    answer = adapter.request("a", "look")
    assert not answer.ok
    assert "TypeError" in answer.error


def test_commands_arrive_in_order_once_each(harness, adapter):
    seen = []
    connected(harness, "a", lambda command, arguments: seen.append(arguments["n"]))
    assert all(adapter.send_command("a", "count", n=n) for n in range(50))
    assert seen == list(range(50))


def test_commands_reach_only_the_addressed_worker(harness, adapter):
    for name in ("a", "b", "c"):
        connected(harness, name, lambda command, arguments, name=name: name)
    assert [adapter.request(name, "who").result for name in ("b", "c", "a")] == ["b", "c", "a"]


def test_requests_sent_concurrently_from_many_threads_each_get_their_own_result(harness, adapter):
    for name in ("a", "b"):
        connected(harness, name, lambda command, arguments: arguments["n"] * 2)
    answers = {}

    def send_request(n):
        answers[n] = adapter.request("ab"[n % 2], "double", {"n": n})

    threads = [threading.Thread(target=send_request, args=(n,)) for n in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert {n: answer.result for n, answer in answers.items()} == {n: 2 * n for n in range(12)}


@pytest.mark.parametrize("arguments", [{"x": object()}, {"x": {1}}, {"x": float("nan")}, {"x": b"raw"}])
def test_unserializable_arguments_raise_a_usage_error(harness, adapter, arguments):
    connected(harness, "a")
    with pytest.raises(UsageError, match=r"the arguments of 'look' cannot be sent.*JSON"):
        adapter.request("a", "look", arguments)


@pytest.mark.parametrize("command", ["", 5, None])
def test_an_invalid_command_name_is_rejected(adapter, command):
    with pytest.raises(UsageError, match="invalid command"):
        adapter.request("a", command)


def test_a_request_to_a_worker_that_was_never_registered_returns_an_error(adapter):
    answer = adapter.request("nobody", "look")
    assert not answer.ok
    assert answer.error == "no worker 'nobody' is registered"
    assert adapter.send_command("nobody", "look") is False


def test_commands_to_a_worker_fail_after_it_is_unregistered(harness, adapter):
    connected(harness, "a")
    adapter.unregister_worker("a")
    adapter.unregister_worker("a")
    assert adapter.connected_workers() == []
    assert adapter.send_command("a", "look") is False


# --- heartbeats


def test_a_workers_heartbeats_call_the_heartbeat_callback_with_its_id(harness, adapter):
    heartbeats = []
    adapter.set_heartbeat_callback(heartbeats.append)
    beat = connected(harness, "a")
    until(lambda: (beat(), heartbeats.count("a") >= 3)[1])
    assert set(heartbeats) == {"a"}


def test_send_heartbeat_works_only_for_registered_workers(adapter):
    heartbeats = []
    adapter.set_heartbeat_callback(heartbeats.append)
    adapter.register_worker("a")
    assert adapter.send_heartbeat("a") is True
    assert heartbeats == ["a"]
    assert adapter.send_heartbeat("b") is False
    assert heartbeats == ["a"]


def test_an_exception_in_the_heartbeat_callback_is_logged_and_the_adapter_keeps_working(
    harness, adapter, caplog
):
    heartbeats = []

    def failing_callback(worker_id):
        heartbeats.append(worker_id)
        raise RuntimeError("mine")

    adapter.set_heartbeat_callback(failing_callback)
    beat = connected(harness, "a")
    until(lambda: (beat(), len(heartbeats) >= 3)[1])
    assert adapter.send_command("a", "look") is True
    assert "heartbeat callback failed" in caplog.text


def test_sending_a_command_from_inside_the_heartbeat_callback_raises_a_usage_error(harness, adapter):
    refused = []

    def command_sending_callback(worker_id):
        try:
            adapter.request(worker_id, "look")
        except UsageError as error:
            refused.append(str(error))

    adapter.set_heartbeat_callback(command_sending_callback)
    beat = connected(harness, "a")
    until(lambda: (beat(), bool(refused))[1])
    assert "use another thread" in refused[0]


def test_heartbeats_are_accepted_without_a_callback(harness, adapter):
    beat = connected(harness, "a")
    beat()
    adapter.set_heartbeat_callback(None)
    assert adapter.send_heartbeat("a") is True


# --- lifecycle


def test_a_connected_worker_still_receives_commands_after_it_is_registered_again(harness, adapter):
    connected(harness, "a", lambda command, arguments: "here")
    adapter.register_worker("a")
    until(lambda: adapter.request("a", "look").result == "here")


def test_initialize_and_close_are_idempotent(harness, adapter):
    adapter.initialize()
    connected(harness, "a")
    for _ in range(3):
        adapter.close()
    assert adapter.connected_workers() == []
    assert adapter.send_command("a", "look") is False
    assert adapter.send_heartbeat("a") is False


def test_a_with_block_initializes_the_adapter_on_entry_and_closes_it_on_exit(harness):
    harness.adapter.close()
    with harness.adapter as adapter:
        adapter.register_worker("a")
        assert adapter.send_heartbeat("a") is True
    assert adapter.send_heartbeat("a") is False


def test_the_optional_methods_work_on_adapters_that_do_not_track_failures_or_readiness(adapter):
    """``set_failure_callback`` accepts a callback, and ``wait_ready`` returns True immediately.

    ``environment`` returns only environment variables that may be passed to a remote worker.
    """
    adapter.set_failure_callback(print)
    adapter.register_worker("a")
    assert adapter.wait_ready(["a"], 0.0) is True
    assert adapter.environment("a").keys() <= REMOTE_VARIABLES
