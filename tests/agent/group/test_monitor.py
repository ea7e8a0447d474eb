"""Worker monitoring in ``procguard-run``, a torchrun replacement: hangs, health checks and the event log.

A timer is a deadline that a worker sets with PyTorch's ``FileTimerClient`` and releases when it is done. The
health port is an HTTP endpoint that reports whether the node is making progress.
"""

from __future__ import annotations

import json
import signal
import socket
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from procguard.agent.hangs.timers import TIMERS_COUNT_MAX, StuckWorkers, Timer, Timers
from procguard.errors import ProtocolError, UsageError
from procguard.system.network import health_port
from procguard.system.network.health_port import HealthPort
from tests.agent.conftest import Run

HANG = """\
import json, os, sys, time
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    timer = {"version": 1, "pid": os.getpid(), "scope_id": "step 7"}
    timer |= {"expiration_time": time.time(), "signal": 9}
    with open(os.environ["TORCHELASTIC_TIMER_FILE"], "w") as file:
        file.write("no timer\\n" + json.dumps(timer) + "\\n")
    time.sleep(1000)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(1000)
"""


def line(pid: int = 1, scope: str = "step", at: float = 10.0, signal: int = 9) -> bytes:
    """Return a timer request in the format of ``FileTimerClient``. A negative ``at`` releases the timer."""
    fields = {"version": 1, "pid": pid, "scope_id": scope, "expiration_time": at, "signal": signal}
    return json.dumps(fields).encode()


def test_a_timer_expires_unless_it_is_released() -> None:
    timers = Timers()
    for each in (line(1), line(2, at=12.0), line(1, at=-1.0)):
        timers.handle_request(each)
    assert timers.next_deadline() == 12.0
    assert timers.take_expired(11.9) == []
    assert timers.take_expired(12.0) == [Timer(2, "step", 12.0, 9)]
    assert timers.take_expired(99.0) == []


def test_only_the_earliest_expired_timer_of_a_process_is_reported() -> None:
    timers = Timers()
    for each in (line(1, "b", 11.0), line(1, "a", 10.0), line(1, "c", 99.0)):
        timers.handle_request(each)
    assert [timer.scope for timer in timers.take_expired(12.0)] == ["a"]
    assert timers.take_expired(100.0) == []


@pytest.mark.parametrize(
    "request_line",
    [
        b"",
        b"{",
        b"[]",
        b"{}",
        line().replace(b"1,", b"2,", 1),
        line(at=float("nan")),
        line().replace(b"9", b"null"),
    ],
)
def test_a_malformed_timer_request_raises_a_protocol_error(request_line: bytes) -> None:
    with pytest.raises(ProtocolError):
        Timers().handle_request(request_line)


def test_setting_a_timer_beyond_the_maximum_count_raises_but_releasing_one_is_allowed() -> None:
    timers = Timers()
    for number in range(TIMERS_COUNT_MAX):
        timers.handle_request(line(number))
    with pytest.raises(ProtocolError, match="limit"):
        timers.handle_request(line(TIMERS_COUNT_MAX))
    timers.handle_request(line(0, at=-1.0))


def test_a_worker_counts_as_stuck_only_after_staying_in_uninterruptible_sleep_for_the_timeout() -> None:
    stuck = StuckWorkers(10.0)
    assert stuck.check({0: "D", 1: "S"}, 100.0) is None
    assert stuck.check({0: "S", 1: "D"}, 109.0) is None
    assert stuck.check({0: "D", 1: "D"}, 118.9) is None
    assert stuck.check({0: "D", 1: "D"}, 119.0) == 1
    assert StuckWorkers(0.0).check({0: "D"}, 1e9) is None


def get_health(port: int) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_the_health_port_returns_200_while_healthy_and_503_after_a_long_time_without_progress() -> None:
    """Also checks that opening a second health port on the same port number is a usage error."""
    silent_s = [1.0]
    health = HealthPort(0, lambda: silent_s[0])
    try:
        assert get_health(health.port) == (200, "ok\n")
        silent_s[0] = 75.0
        assert get_health(health.port) == (503, "no progress for 75 s\n")
        with pytest.raises(UsageError, match=f"TORCHELASTIC_HEALTH_CHECK_PORT = {health.port} is in use"):
            HealthPort(health.port, lambda: 0.0)
    finally:
        health.close()


def test_an_idle_connection_does_not_block_the_health_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_port, "REQUEST_TIMEOUT_S", 1000.0)
    health = HealthPort(0, lambda: 0.0)
    with socket.create_connection(("127.0.0.1", health.port)):
        assert get_health(health.port) == (200, "ok\n")
        health.close()


def test_the_health_port_closes_connections_beyond_its_connection_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(health_port, "CONNECTIONS_COUNT_MAX", 1)
    health = HealthPort(0, lambda: 0.0)
    address = "127.0.0.1", health.port
    with socket.create_connection(address), socket.create_connection(address, timeout=10) as one_too_many:
        assert one_too_many.recv(1) == b""
    health.close()


@pytest.mark.slow
def test_an_expired_timer_kills_the_worker_and_restarts_all_workers(run: Run, tmp_path: Path) -> None:
    options = ("--nproc-per-node=2", "--max-restarts=1", "--log-dir=logs")
    running = run(HANG, *options, TORCHELASTIC_ENABLE_FILE_TIMER="1")
    _, errors = running.communicate()
    assert running.returncode == 0, errors
    assert "local rank 1 hung: its timer 'step 7' expired" in errors
    assert "b'no timer'" in errors
    (events,) = tmp_path.glob("logs/*/events.jsonl")
    (expired,) = [
        event
        for event in map(json.loads, events.read_text().splitlines())
        if event["name"] == "timer expired"
    ]
    assert (expired["metadata"]["scope_id"], expired["metadata"]["signal"]) == ("step 7", 9)
    assert list(tmp_path.glob("logs/*/attempt_0/1/stacks.txt"))


@pytest.mark.slow
def test_with_no_restarts_left_the_failure_report_names_the_rank_whose_timer_expired(run: Run) -> None:
    running = run(HANG, "--nproc-per-node=2", TORCHELASTIC_ENABLE_FILE_TIMER="1")
    _, errors = running.communicate()
    assert running.returncode == 128 + signal.SIGKILL
    assert "First observed failure on rank 1:\n\n  reason:     hung: its timer 'step 7'" in errors


def test_the_event_log_records_the_state_changes_of_each_worker(run: Run, tmp_path: Path) -> None:
    program = "import os, sys, time; sys.exit(3) if os.environ['RANK'] == '0' else time.sleep(1000)"
    running = run(program, "--nproc-per-node=2", "--log-dir=logs", "--event-log-handler=console")
    _, errors = running.communicate()
    (path,) = tmp_path.glob("logs/*/events.jsonl")
    events = [json.loads(text) for text in path.read_text().splitlines()]
    states = [(event["metadata"].get("global_rank"), event["metadata"]["state"]) for event in events]
    assert [state for rank, state in states if rank == 0] == ["START", "FAILED"]
    assert [state for rank, state in states if rank == 1] == ["START", "TERMINATED"]
    assert [state for rank, state in states if rank is None] == [
        "RENDEZVOUS",
        "ASSIGN_WORKER_RANKS",
        "STOPPED",
        "FAILED",
    ]
    assert events[0]["name"] == "torchelastic.worker.status.RENDEZVOUS"
    assert path.read_text().splitlines()[0] in errors
