"""Tests for ``Heart``, the client with which a worker sends heartbeats to the guard and runs its commands.

The guard is the supervisor process that monitors and restarts workers. A worker registers by sending a hello
message, and the guard replies with a welcome message or a rejection. The worker's loop calls ``beat()``,
which reads incoming messages and sends a heartbeat when one is due. ``Heart`` can also do this in a
background thread.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator

import pytest

from procguard.adapters import ZMQCommunicationAdapter
from procguard.client import Heart, beat
from procguard.client.worker.heartbeat import EXCHANGE_INTERVAL_S, _default_heart
from procguard.errors import ConfigError, UsageError
from procguard.wire.guard_messages import GUARD, Answer, Command, FromGuard, GuardMessage
from procguard.wire.messages import (
    Heartbeat,
    Hello,
    HelloWanted,
    Incarnation,
    Rejected,
    Rejection,
    Settings,
    Welcome,
)
from tests.client.fakes import Clock
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until

ENVIRON = {"PROCGUARD_GUARD": "127.0.0.1:29520", "PROCGUARD_WORKER_ID": "a"}
WELCOME = Welcome(5, Incarnation(5, 1), 1, 0, Settings(1.0, 10.0, 10.0, 10.0, 0.0))


class FakeConnection:
    """A connection to the guard that receives whatever the test puts in ``incoming``."""

    def __init__(self) -> None:
        self.sent: list[GuardMessage] = []
        self.incoming: list[bytes] = []
        self.calls: list[str] = []

    def deliver(self, *messages: FromGuard) -> None:
        self.incoming += [GUARD.encode(message) for message in messages]

    def send(self, frame: bytes) -> bool:
        self.sent.append(GUARD.decode(frame))
        return True

    def receive(self, count_max: int) -> list[bytes]:
        taken, self.incoming = self.incoming[:count_max], self.incoming[count_max:]
        return taken

    def reconnect(self) -> None:
        self.calls.append("reconnect")

    def close(self) -> None:
        self.calls.append("close")

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        raise AssertionError("beat() never waits")

    listen = notices = explain = wait


class Harness:
    """A ``Heart`` with a virtual clock and a fake connection."""

    def __init__(self, on_command=None) -> None:
        self.clock, self.connection = Clock(), FakeConnection()
        self.heart = Heart(
            on_command, environ=ENVIRON, clock=self.clock, connect=lambda address: self.connection
        )

    def beat(self, after_s: float = 1.0) -> list[GuardMessage]:
        """Advance the clock, call ``beat``, and return the messages that it sent."""
        self.clock.advance(after_s)
        before = len(self.connection.sent)
        assert self.heart.beat() is True
        return self.connection.sent[before:]


@pytest.fixture
def harness() -> Iterator[Harness]:
    made = Harness()
    yield made
    made.heart.close()


# --- without a guard


def test_beat_does_nothing_without_a_guard() -> None:
    heart = Heart(environ={})
    assert heart.beat() is False
    assert heart.start().connected is False
    heart.close()
    _default_heart.cache_clear()
    assert beat() is False


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({"PROCGUARD_GUARD": "h:1"}, "guard h:1 is set without PROCGUARD_WORKER_ID"),
        ({"PROCGUARD_WORKER_ID": "a"}, "worker_id 'a' is set without PROCGUARD_GUARD"),
    ],
)
def test_the_guard_address_and_worker_id_must_be_set_together(environ, message) -> None:
    with pytest.raises(UsageError, match=message):
        Heart(environ=environ)


def test_an_invalid_guard_address_raises_an_error_that_names_the_variable_or_argument() -> None:
    with pytest.raises(ConfigError, match="PROCGUARD_GUARD: 'nowhere:' is not an address"):
        Heart(environ={"PROCGUARD_GUARD": "nowhere:", "PROCGUARD_WORKER_ID": "a"})
    with pytest.raises(UsageError, match="guard: '' is not an address"):
        Heart(guard="", worker_id="a", environ={})


# --- heartbeats


def test_the_worker_sends_a_hello_first_and_heartbeats_after_the_welcome(harness: Harness) -> None:
    [hello] = harness.beat()
    assert isinstance(hello, Hello)
    assert (hello.replica_id, hello.process.pid) == ("a", os.getpid())
    harness.connection.deliver(WELCOME)
    assert harness.beat() == []
    assert harness.heart.connected
    [beat] = harness.beat()
    assert isinstance(beat, Heartbeat)


def test_frequent_beat_calls_poll_the_connection_at_most_once_per_polling_interval(harness: Harness) -> None:
    harness.beat()
    harness.connection.deliver(WELCOME)
    assert harness.beat(EXCHANGE_INTERVAL_S / 2) == []
    assert harness.connection.incoming, "the connection must not be polled yet"
    harness.beat(EXCHANGE_INTERVAL_S)
    assert not harness.connection.incoming


def test_a_reentrant_beat_does_not_block(harness: Harness) -> None:
    """A nested ``beat()`` call, as from a signal handler that interrupts a send, returns normally."""
    inner = []

    def send_with_nested_beat(frame: bytes) -> bool:
        harness.clock.advance(1.0)
        inner.append(harness.heart.beat())
        return True

    harness.connection.send = send_with_nested_beat  # type: ignore[method-assign]
    harness.clock.advance(1.0)
    assert harness.heart.beat() is True
    assert inner == [True]


def test_a_restarted_guard_receives_a_new_hello(harness: Harness) -> None:
    harness.beat()
    harness.connection.deliver(WELCOME)
    harness.beat()
    harness.connection.deliver(HelloWanted(6))
    [hello] = harness.beat()
    assert isinstance(hello, Hello)


def test_a_duplicate_welcome_message_does_not_reset_the_heartbeat_timer(harness):
    harness.beat()
    harness.connection.deliver(WELCOME)
    harness.beat(0.1)
    harness.connection.deliver(WELCOME)
    assert harness.beat(0.9) == []
    assert [type(message) for message in harness.beat(0.2)] == [Heartbeat]


def test_repeated_rejections_are_logged_once_and_the_worker_keeps_sending_hellos(harness, caplog):
    for _ in range(2):
        harness.connection.deliver(Rejected(Rejection.UNSUPPORTED, "no worker a", "", 0))
        assert [type(message) for message in harness.beat()] == [Hello]
    assert caplog.text.count("no worker a") == 1


def test_malformed_messages_are_logged_and_dropped_and_the_next_valid_one_is_processed(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.connection.incoming += [b"", b"\xc1", GUARD.encode(WELCOME)]
    harness.beat()
    assert harness.heart.connected
    assert "was dropped" in caplog.text


def test_commands_run_in_the_thread_that_calls_beat_and_return_a_result_or_an_error() -> None:
    threads = []
    harness = Harness(
        lambda command, arguments: threads.append(threading.current_thread()) or [command, arguments]
    )
    harness.connection.deliver(WELCOME, Command(7, "save", b'{"step": 3}'), Command(8, "save", b"no JSON"))
    answers = [message for message in harness.beat() if isinstance(message, Answer)]
    assert threads == [threading.current_thread()]
    assert [(answer.number, answer.ok) for answer in answers] == [(7, True), (8, False)]
    assert answers[0].result == b'["save", {"step": 3}]'
    assert answers[1].error.startswith("JSONDecodeError")
    harness.heart.close()


def test_a_command_without_a_handler_gets_an_error_response(harness: Harness) -> None:
    harness.connection.deliver(WELCOME, Command(7, "save", b"{}"))
    [answer] = [message for message in harness.beat() if isinstance(message, Answer)]
    assert not answer.ok
    assert "Heart(on_command=...)" in answer.error


def test_an_oversized_command_result_gets_an_error_response() -> None:
    harness = Harness(lambda command, arguments: "x" * 70_000)
    harness.connection.deliver(Command(7, "save", b"{}"))
    [answer] = [message for message in harness.beat() if isinstance(message, Answer)]
    assert not answer.ok
    assert "limit: 65536" in answer.error
    harness.heart.close()


def test_close_before_the_welcome_drops_queued_messages_and_is_idempotent(harness: Harness) -> None:
    """If the guard has not replied, ``close()`` reconnects to discard unsent messages, then closes once."""
    harness.beat()
    harness.heart.close()
    harness.heart.close()
    assert harness.connection.calls == ["reconnect", "close"]
    assert harness.heart.beat() is False


def test_close_does_not_reconnect_if_the_welcome_has_arrived_but_is_still_unread(harness):
    """Reconnecting would discard unsent messages, which is unnecessary once the guard has replied."""
    harness.beat()
    harness.connection.deliver(WELCOME)
    harness.heart.close()
    assert harness.connection.calls == ["close"]


def test_close_does_not_drop_queued_messages_if_the_guard_is_connected(harness: Harness) -> None:
    harness.connection.deliver(WELCOME)
    harness.beat()
    harness.heart.close()
    assert harness.connection.calls == ["close"]


def test_a_forked_child_does_not_use_its_parents_connection(harness: Harness) -> None:
    harness.heart._pid = -1  # A PID mismatch makes the object behave as it would in a forked child.
    assert harness.heart.beat() is False
    harness.heart.close()
    assert harness.connection.calls == []
    harness.heart._pid = os.getpid()


# --- with a real guard


def test_the_heartbeat_thread_keeps_sending_during_a_long_command() -> None:
    released, received = threading.Event(), []
    with ZMQCommunicationAdapter(port_base=0, heartbeat_interval_s=0.01) as adapter:
        adapter.set_heartbeat_callback(received.append)
        adapter.register_worker("a")
        with Heart(lambda command, arguments: released.wait(20), environ=adapter.environment("a")) as heart:
            until(lambda: heart.connected)
            asking = threading.Thread(target=adapter.send_command, args=("a", "save"))
            asking.start()
            before = len(received)
            until(lambda: len(received) > before + 5)
            assert heart.beat() is True
            released.set()
            asking.join()


def test_the_worker_reconnects_to_a_guard_restarted_on_the_same_port() -> None:
    received: list[str] = []
    # The guard listens on two consecutive ports, so find a free pair. With a port chosen by the kernel,
    # another process could be using the next one.
    port = reserve_ports()
    first = ZMQCommunicationAdapter(port_base=port, heartbeat_interval_s=0.02)
    first.initialize()
    first.register_worker("a")
    with Heart(environ=first.environment("a")) as heart:
        until(lambda: heart.connected)
        first.close()

        second = ZMQCommunicationAdapter(port_base=port, heartbeat_interval_s=0.02)
        second.initialize()
        second.set_heartbeat_callback(received.append)
        second.register_worker("a")
        until(lambda: received)
        until(lambda: second.connected_workers() == ["a"])
        second.close()


def test_module_level_beat_sends_heartbeats_under_a_guard_and_returns_false_without_one() -> None:
    program = (
        "import sys\nfrom procguard.client import beat\nwhile beat() and sys.stdin.readable():\n    pass\n"
    )
    received: list[str] = []
    with ZMQCommunicationAdapter(port_base=0, heartbeat_interval_s=0.01) as adapter:
        adapter.set_heartbeat_callback(received.append)
        adapter.register_worker("a")
        environ = {**os.environ, **adapter.environment("a"), "PYTHONPATH": str(REPOSITORY)}
        process = subprocess.Popen([sys.executable, "-c", program], env=environ)
        try:
            until(lambda: len(received) >= 3)
        finally:
            process.kill()
            process.wait()
    alone = subprocess.run(
        [sys.executable, "-c", program], env={"PYTHONPATH": str(REPOSITORY)}, timeout=60, check=False
    )
    assert alone.returncode == 0


def test_a_forked_child_sends_heartbeats_on_its_own_connection() -> None:
    program = (
        "import os, time\nfrom procguard.client import beat\n"
        "beat()\nos.fork()\n"
        "while True:\n"
        "    beat()\n"
        "    time.sleep(0.01)\n"
    )
    with ZMQCommunicationAdapter(port_base=0, heartbeat_interval_s=0.01) as adapter:
        adapter.register_worker("a")
        environ = {**os.environ, **adapter.environment("a"), "PYTHONPATH": str(REPOSITORY)}
        process = subprocess.Popen([sys.executable, "-c", program], env=environ, start_new_session=True)
        try:

            def connection_count() -> int:
                assert adapter._connections is not None
                return len(adapter._connections._workers["a"])

            until(lambda: connection_count() == 2)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
