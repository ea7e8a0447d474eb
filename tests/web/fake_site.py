"""The web server with a fake guard, for tests and for dashboard development.

    python -m tests.web.fake_site --port 5000 --workers 20

When run this way, the simulated workers occasionally fail and restart, and they respond to commands.
"""

from __future__ import annotations

import argparse
import random
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from procguard.admin.query import Target
from procguard.guard.config.schema import WebConfig
from procguard.guard.control.snapshot import GuardSnapshot
from procguard.process.log_offsets import LogPart
from procguard.web.server import WebServer
from tests.guard.fake_guard import FakeCommands, worker
from tests.web.fake_remote import FakeRemote

HOST = "127.0.0.1"


class FakePageGuard(FakeCommands):
    """A fake guard that also serves logs and counts status requests."""

    def __init__(self, *workers: Mapping[str, Any]) -> None:
        super().__init__(*workers)
        self.written: dict[tuple[str, str], bytes] = {}
        self.status_calls = 0

    def status(self) -> GuardSnapshot:
        self.status_calls += 1
        return super().status()

    def read_log(self, id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        log = self.written.get((id, stream), b"")
        start = max(len(log) - bytes_max, 0) if offset is None else min(offset, len(log))
        return LogPart(start, log[start : start + bytes_max], len(log))


@contextmanager
def fake_site(
    guard: FakePageGuard | None = None,
    remote: FakeRemote | None = None,
    lighthouse: Target | None = None,
    **settings: Any,
) -> Iterator[tuple[str, FakePageGuard]]:
    """Start a web server, and yield its URL and its guard."""
    guard = guard or FakePageGuard()
    config = WebConfig(**{"enabled": True, "host": HOST, "port": 0, **settings})
    server = WebServer(config, guard, remote or FakeRemote(), lighthouse)
    server.start()
    try:
        yield f"http://{config.host}:{server.port}", guard
    finally:
        guard.release.set()
        server.close()


class SimulatedGuard(FakePageGuard):
    """A fake guard whose workers respond to commands and occasionally fail."""

    def __init__(self, count: int) -> None:
        super().__init__(*(worker(f"worker{n}", pid=4000 + n, started_at=time.time()) for n in range(count)))
        self.guard["started_at"] = time.time()
        self._lock = threading.Lock()

    def happens(self, kind: str, text: str, worker_id: str | None = None) -> None:
        """Add an event."""
        event = {
            "seq": len(self.happened) + 1,
            "at": time.time(),
            "worker_id": worker_id,
            "kind": kind,
            "text": text,
        }
        self.happened.append(event)

    def _done(self, verb: str, ids: Sequence[str], *more: Any) -> Mapping[str, bool]:
        with self._lock:
            for one in self.workers:
                if one["worker_id"] in ids:
                    self.happens("operator", f"an operator says: {verb} {one['worker_id']}", one["worker_id"])
                    if verb in ("stop", "restart", "kill") and one["pid"]:
                        self.ends(one, failed=verb == "kill")
                    if verb in ("start", "restart") and not one["pid"]:
                        self.starts(one)
        return dict.fromkeys(ids, True)

    def ends(self, one: dict[str, Any], *, failed: bool) -> None:
        """Simulate the exit of a worker's process."""
        text = "killed by SIGKILL" if failed else "stopped"
        last_exit = {"kind": "signal" if failed else "clean", "text": text, "at": time.time()}
        state, health = ("failed", "dead") if failed else ("stopped", "stopped")
        one.update(
            pid=None, state=state, health=health, last_exit=last_exit, rss_bytes=None, cpu_percent=None
        )
        self.happens("ended", text, one["worker_id"])
        if failed:
            self.fails(one["worker_id"], text, time.time())

    def starts(self, one: dict[str, Any]) -> None:
        """Simulate the start of a worker's process."""
        pid = random.randrange(5000, 30000)
        one.update(pid=pid, state="running", health="healthy", started_at=time.time())
        self.happens("started", f"started, pid {pid}", one["worker_id"])

    def writes(self, worker_id: str) -> None:
        """Append a log line with ANSI colors and with markup that the dashboard must not render as HTML."""
        loss = f"\x1b[32mloss {random.random():.3f}\x1b[0m <b>not bold</b>\n".encode()
        self.written[worker_id, "stdout"] = self.written.get((worker_id, "stdout"), b"") + loss

    def change(self) -> None:
        """Restart failed workers, and update the log and resource usage of each running worker."""
        with self._lock:
            for one in self.workers:
                if one["state"] == "failed":
                    one["restarts"] += 1
                    self.starts(one)
                if one["pid"]:
                    self.writes(one["worker_id"])
                    one.update(
                        cpu_percent=random.uniform(80, 100), rss_bytes=random.randrange(1 << 29, 1 << 30)
                    )

    def live(self) -> None:
        """Simulate activity every half second, indefinitely."""
        while True:
            time.sleep(0.5)
            self.change()
            if random.random() < 0.1:
                with self._lock:
                    self.ends(random.choice([one for one in self.workers if one["pid"]]), failed=True)


def main() -> None:
    """Serve until Ctrl-C."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=5000)
    parser.add_argument("--workers", type=int, default=20)
    arguments = parser.parse_args()
    guard = SimulatedGuard(arguments.workers)
    with fake_site(guard, port=arguments.port) as (url, _):
        print(f"{url}/  (Ctrl-C ends it)", flush=True)
        guard.live()


if __name__ == "__main__":
    main()
