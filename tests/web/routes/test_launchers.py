"""The HTTP routes for launchers: registration, heartbeats, commands and log uploads.

A launcher is an agent that runs a worker on a remote machine. A long poll is a heartbeat request that the
server holds open until it has a command for the launcher.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from procguard.guard.remote.messages import LOG_PART_BYTES_MAX, CommandVerb
from procguard.web.access.gate import BODY_BYTES_MAX
from tests.harness.waiting import DEADLINE_S, until
from tests.web.fake_remote import FakeRemote
from tests.web.fake_site import fake_site

LAUNCHER, OTHER = "0" * 32, "1" * 32
WORKER = {"state": "running"}


@pytest.fixture
def remote() -> FakeRemote:
    return FakeRemote()


@pytest.fixture
def client(remote: FakeRemote) -> Iterator[httpx.Client]:
    with fake_site(remote=remote) as (url, _), httpx.Client(base_url=url, timeout=DEADLINE_S) as client:
        yield client


def register(client: httpx.Client, worker_id: str = "r0", launcher_id: str = LAUNCHER) -> httpx.Response:
    registration = {
        "worker_id": worker_id,
        "launcher_id": launcher_id,
        "host": "gpu7",
        "pid": 9,
        "worker": WORKER,
    }
    return client.post("/api/workers/register", json={**registration, "command": ["train"]})


def beat(client: httpx.Client, worker_id: str = "r0", **fields: Any) -> httpx.Response:
    heartbeat = {"launcher_id": LAUNCHER, "epoch": 7, "worker": WORKER, **fields}
    return client.post(f"/api/workers/{worker_id}/heartbeat", json=heartbeat)


def test_a_heartbeat_is_rejected_until_the_launcher_registers(client: httpx.Client) -> None:
    assert beat(client).status_code == 410
    assert register(client).json()["heartbeat_interval_s"] == 2.5
    assert beat(client).json() == {"epoch": 7, "event_seq": 0, "commands": []}


def test_a_second_launcher_with_the_same_worker_id_is_rejected(client: httpx.Client) -> None:
    register(client)
    answer = register(client, launcher_id=OTHER)
    assert answer.status_code == 409
    assert answer.json()["error"]["remedy"] == "choose another name"


def test_a_long_poll_returns_as_soon_as_a_command_is_queued_for_its_worker(
    client: httpx.Client, remote: FakeRemote
) -> None:
    """Once the launcher acknowledges the command, it is not delivered again."""
    register(client)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(beat, client, wait_s=60)
        until(lambda: remote.heartbeats)
        remote.command("another")
        remote.command("r0", CommandVerb.STOP)
        (command,) = waiting.result(DEADLINE_S / 2).json()["commands"]
    assert (command["number"], command["verb"]) == (1, "stop")
    assert beat(client, received=1, wait_s=0.01).json()["commands"] == []


def test_a_second_long_poll_from_the_same_launcher_makes_the_first_one_return(client: httpx.Client) -> None:
    register(client)
    with ThreadPoolExecutor() as threads:
        waits = [threads.submit(beat, client, wait_s=60), threads.submit(beat, client, wait_s=60)]
        until(lambda: any(wait.done() for wait in waits))
        assert [wait.done() for wait in waits].count(True) == 1
        beat(client, wait_s=0.01)
        assert all(wait.result(DEADLINE_S / 2).status_code == 200 for wait in waits)


def test_a_log_upload_is_stored_as_raw_bytes_unless_it_is_too_large_or_for_an_unknown_stream(
    client: httpx.Client, remote: FakeRemote
) -> None:
    register(client)
    place = {"offset": 0, "launcher_id": LAUNCHER}
    answer = client.post("/api/workers/r0/logs/stderr", params=place, content=b"\xff\x00{")
    assert answer.json() == {"end": 3}
    assert remote.logs == {("r0", "stderr"): b"\xff\x00{"}
    assert client.post("/api/workers/r0/logs/stdin", params=place, content=b"x").status_code == 422
    too_long = client.post("/api/workers/r0/logs/stdout", params=place, content=bytes((1 << 20) + 1))
    assert too_long.status_code == 413


def test_remote_workers_can_be_listed_and_removed(client: httpx.Client) -> None:
    register(client, "w1")
    (shown,) = client.get("/api/remote-workers").json()["workers"]
    assert (shown["worker_id"], shown["host"], shown["worker"]["state"]) == ("w1", "gpu7", "running")
    assert client.delete("/api/remote-workers/w1").status_code == 204
    assert client.delete("/api/remote-workers/w1").status_code == 404


def test_pending_long_polls_return_200_when_the_server_shuts_down(remote: FakeRemote) -> None:
    with ThreadPoolExecutor() as threads, httpx.Client(timeout=DEADLINE_S) as client:
        with fake_site(remote=remote) as (url, _):
            client.base_url = httpx.URL(url)
            register(client)
            waiting = threads.submit(beat, client, wait_s=60)
            until(lambda: remote.heartbeats)
            began = time.monotonic()
        assert waiting.result(DEADLINE_S / 2).status_code == 200
        assert time.monotonic() - began < DEADLINE_S / 2


def test_requests_for_a_worker_whose_id_is_logs_are_not_mistaken_for_log_uploads(
    client: httpx.Client,
) -> None:
    """The size limit and parsing of log uploads must not apply to ``/api/workers/logs/heartbeat``."""
    register(client, "logs")
    heartbeat = json.dumps({"launcher_id": LAUNCHER, "epoch": 7, "worker": WORKER})
    form = {"Content-Type": "application/x-www-form-urlencoded"}  # the default content type of `curl -d`
    assert client.post("/api/workers/logs/heartbeat", content=heartbeat, headers=form).status_code == 200
    padded = heartbeat + " " * LOG_PART_BYTES_MAX
    assert client.post("/api/workers/logs/heartbeat", content=padded).status_code == 200
    assert client.post("/api/workers/logs/command", content=bytes(BODY_BYTES_MAX + 1)).status_code == 413
    upload = {"params": {"offset": 0, "launcher_id": LAUNCHER}, "content": bytes(LOG_PART_BYTES_MAX)}
    assert client.post("/api/workers/logs/logs/stdout", **upload).json() == {"end": LOG_PART_BYTES_MAX}
