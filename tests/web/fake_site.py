"""The web server over a guard that does nothing, for tests; and for those who work on the page:

    python -m tests.web.fake_site --port 5000 --workers 20

There each worker's process dies now and then and is started again, and commands are followed.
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
from procguard.config.guard import WebConfig
from procguard.guard.control.snapshot import GuardSnapshot
from procguard.process.log_offsets import LogPart
from procguard.web.server import WebServer
from tests.guard.fake_guard import FakeCommands, worker
from tests.web.fake_remote import FakeRemote

HOST = "127.0.0.1"


class FakePageGuard(FakeCommands):
    """With logs."""

    def __init__(self, *workers: Mapping[str, Any]) -> None:
        super().__init__(*workers)
        self.written: dict[tuple[str, str], bytes] = {}
        self.looks_count = 0

    def status(self) -> GuardSnapshot:
        self.looks_count += 1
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
    """A server that listens, as its URL, and the guard behind it."""
    guard = guard or FakePageGuard()
    config = WebConfig(**{"enabled": True, "host": HOST, "port": 0, **settings})
    server = WebServer(config, guard, remote or FakeRemote(), lighthouse)
    server.start()
    try:
        yield f"http://{config.host}:{server.port}", guard
    finally:
        guard.go_on.set()
        server.close()


class LivelyGuard(FakePageGuard):
    """Workers that do what they are told, and fail now and then."""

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
        """A worker's process ends."""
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
        """A worker's process starts."""
        pid = random.randrange(5000, 30000)
        one.update(pid=pid, state="running", health="healthy", started_at=time.time())
        self.happens("started", f"started, pid {pid}", one["worker_id"])

    def writes(self, worker_id: str) -> None:
        """A line of its log, with colours, and what a page must not take for HTML."""
        loss = f"\x1b[32mloss {random.random():.3f}\x1b[0m <b>not bold</b>\n".encode()
        self.written[worker_id, "stdout"] = self.written.get((worker_id, "stdout"), b"") + loss

    def change(self) -> None:
        """Each worker writes and computes; who has failed starts again."""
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
        """Have something happen each half second, without end."""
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
    guard = LivelyGuard(arguments.workers)
    with fake_site(guard, port=arguments.port) as (url, _):
        print(f"{url}/  (Ctrl-C ends it)", flush=True)
        guard.live()


if __name__ == "__main__":
    main()
