"""Collects heartbeats and process events from other threads for the monitor."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeAlias

from procguard.process.health.events import Event, Heartbeat
from procguard.process.health.process_exits import ProcessExit, ProcessStart

Message: TypeAlias = Event | ProcessStart | ProcessExit


class Inbox:
    """Timestamps messages on arrival. Senders never wait for the monitor."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._messages: list[tuple[float, str, Message]] = []
        self._heartbeats: dict[str, float] = {}
        self._has_process_event: set[str] = set()

    def post(self, worker_id: str, message: Message) -> None:
        with self._lock:
            if isinstance(message, ProcessStart | ProcessExit):
                self._has_process_event.add(worker_id)
            self._messages.append((self._clock(), worker_id, message))

    def post_initial(self, worker_id: str, start: ProcessStart) -> None:
        """Report a process found by polling, unless an event has already given newer information."""
        with self._lock:
            if worker_id not in self._has_process_event:
                self._messages.append((self._clock(), worker_id, start))

    def heartbeat(self, worker_id: str) -> None:
        with self._lock:
            self._heartbeats[worker_id] = self._clock()

    def drain(self) -> list[tuple[float, str, Message]]:
        """Return messages in arrival order, so that a process's heartbeat never counts for its successor."""
        with self._lock:
            messages, self._messages = self._messages, []
            messages += [(at, worker_id, Heartbeat()) for worker_id, at in self._heartbeats.items()]
            self._heartbeats = {}
        return sorted(messages, key=lambda each: each[0])
