"""The web dashboard, which the lighthouse runs as a child process, tested with real processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from procguard.system.proc import children_of
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S, until
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse
from tests.lighthouse.trainer import Trainer

pytestmark = pytest.mark.slow

LONG_TIMEOUTS = ("--port=0", "--heartbeat-timeout-ms=60000", "--thread-heartbeat-timeout-ms=60000")


def responds(client: httpx.Client) -> bool:
    with suppress(httpx.TransportError):
        client.get("/healthz")
        return True
    return False


@contextmanager
def dashboard(port: int) -> Iterator[httpx.Client]:
    """Wait until the dashboard responds and yield an HTTP client for it."""
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=DEADLINE_S) as client:
        until(lambda: responds(client), "the dashboard responds")
        yield client


def is_gone(client: httpx.Client) -> bool:
    return until(lambda: not responds(client), "the dashboard stops responding")


@pytest.mark.core
def test_the_dashboard_shows_the_lighthouse_state_and_exits_with_the_lighthouse() -> None:
    port = reserve_ports()
    with Lighthouse(*LONG_TIMEOUTS, f"--http-port={port}") as lighthouse:
        lighthouse.listening()
        with dashboard(port) as client:
            assert client.get("/readyz").status_code == 200
            lighthouse.answer(Trainer("train:a", 1).hello())
            until(lambda: client.get("/api/lighthouse").json()["snapshot"]["jobs"], "the job appears")
            answer = client.get("/api/lighthouse").json()
            assert answer["snapshot"]["jobs"][0]["members"][0]["replica_id"] == "a"
            assert (
                'procguard_lighthouse_members{job_id="train",state="alive"} 1.0'
                in client.get("/metrics").text
            )
            rejected = client.post("/api/lighthouse/kill", json={"replica_id": "a"})
            assert (rejected.status_code, "operator" in rejected.text) == (403, True)
            lighthouse.stop(signal.SIGKILL)
            assert is_gone(client)


def test_a_killed_dashboard_is_restarted() -> None:
    port = reserve_ports()
    with Lighthouse(*LONG_TIMEOUTS, f"--http-port={port}") as lighthouse:
        lighthouse.listening()
        with dashboard(port):
            pass
        (child,) = children_of(lighthouse.pid) or ()
        os.kill(child, signal.SIGKILL)
        lighthouse.error_line("was killed by SIGKILL")
        with dashboard(port) as client:
            assert client.get("/readyz").status_code == 200
        assert lighthouse.stop(signal.SIGTERM) == 0


@pytest.mark.release
def test_a_new_lighthouse_can_reuse_the_dashboard_port_of_a_killed_one() -> None:
    port = reserve_ports()
    for _ in range(2):
        with Lighthouse(*LONG_TIMEOUTS, f"--http-port={port}") as lighthouse:
            lighthouse.listening()
            with dashboard(port):
                lighthouse.stop(signal.SIGKILL)


@pytest.mark.release
def test_the_dashboard_can_evict_a_replica_with_an_operator_key(tmp_path: Path) -> None:
    keys, port = Keys(tmp_path / "keys"), reserve_ports()
    flags = (*LONG_TIMEOUTS, f"--keys={keys.directory}", f"--http-port={port}")
    with Lighthouse(*flags, environ={"PROCGUARD_KEYS": str(keys.directory)}) as lighthouse:
        lighthouse.keys = keys.member()
        lighthouse.listening()
        lighthouse.answer(Trainer("train:a", 1).hello())
        with dashboard(port) as client:
            unknown = client.post("/api/lighthouse/kill", json={"replica_id": "b"})
            assert (unknown.status_code, "a (job train)" in unknown.text) == (404, True)
            killed = client.post("/api/lighthouse/kill", json={"replica_id": "a"})
            assert killed.json()["job_id"] == "train"
            (job,) = client.get("/api/lighthouse").json()["snapshot"]["jobs"]
            assert job["members"][0]["state"] == "failed"


@pytest.mark.release
def test_a_lighthouse_that_requires_keys_exits_with_an_error_if_its_dashboard_has_no_key(
    tmp_path: Path,
) -> None:
    """The dashboard authenticates to the lighthouse with a key from ``PROCGUARD_KEYS``, which is unset."""
    keys = Keys(tmp_path / "keys")
    with Lighthouse("--port=0", f"--keys={keys.directory}", "--http-port=1") as lighthouse:
        assert "set PROCGUARD_KEYS" in lighthouse.rest_of_errors()
        assert lighthouse.wait() == 2


@pytest.mark.release
def test_the_lighthouse_exits_with_an_error_if_its_dashboard_port_is_in_use() -> None:
    port = reserve_ports()
    with Lighthouse("--port=0", f"--http-port={port}") as first:
        first.listening()
        with dashboard(port), Lighthouse("--port=0", f"--http-port={port}") as second:
            assert f"http_port = {port} is in use on 127.0.0.1;" in second.rest_of_errors()
            assert second.wait() == 2
