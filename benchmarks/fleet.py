"""Starts lighthouses, members and helper processes for benchmarks, and reads their JSON output."""

from __future__ import annotations

import json
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import psutil

from procguard.cli import lighthouse_status as status
from procguard.env import parse_address
from procguard.wire.snapshot_messages import MemberState

DEADLINE_S = 120.0
QUIET_S = 0.3
"""After this long without an event, the members have finished forming their quorum."""
START_BATCH_SIZE = 8


class Trainer:
    """One member process."""

    def __init__(
        self, replica_id: str, lighthouse: str, module: str, arguments: Sequence[str], events: EventQueue
    ) -> None:
        self.replica_id = replica_id
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            env={**os.environ, "PROCGUARD_LIGHTHOUSE": lighthouse, "REPLICA_ID": replica_id},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        threading.Thread(target=self._read, args=(events,), daemon=True).start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def send(self, word: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(word + "\n")
        self._process.stdin.flush()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _read(self, events: EventQueue) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            events.put(self.replica_id, json.loads(line))


class EventQueue:
    """A queue of the events that members have printed, in order of arrival."""

    def __init__(self) -> None:
        self._queue: queue.Queue[tuple[str, dict[str, Any]]] = queue.Queue()

    def put(self, replica_id: str, event: dict[str, Any]) -> None:
        self._queue.put((replica_id, event))

    def next(self, timeout_s: float) -> tuple[str, dict[str, Any]] | None:
        """Return the next replica ID and event, or None after the timeout."""
        try:
            return self._queue.get(timeout=timeout_s)
        except queue.Empty:
            return None


class Fleet:
    """Keeps ``size`` member processes in one quorum, replacing those that are removed.

    Args:
        lighthouse: The lighthouse's address.
        arguments: The command-line arguments of each member. ``fill`` can override them.
        module: The members' program.
    """

    def __init__(
        self, lighthouse: str, size: int, arguments: Sequence[str] = (), module: str = "benchmarks.member"
    ) -> None:
        self.trainers: dict[str, Trainer] = {}
        self.listeners: dict[str, list[int]] = {}
        self.false_notices = 0
        self.left_at = 0.0
        self.victims: set[str] = set()
        """The members that received a fault. A notification about any other member is a false positive."""
        self._size = size
        self._lighthouse = lighthouse
        self._module = module
        self._arguments = arguments
        self._events = EventQueue()
        self._sizes: dict[str, int] = {}
        """The size of the last quorum that each member reported."""
        self._started = 0

    def fill(self, arguments: Sequence[str] | None = None) -> str:
        """Start the missing members and wait for a full quorum. Return the ID of the last one started."""
        chosen = self._arguments if arguments is None else arguments
        while len(self.trainers) < self._size:
            count = min(START_BATCH_SIZE, self._size - len(self.trainers))
            for _ in range(count):
                self._started += 1
                name = f"m{self._started:05d}"
                self.trainers[name] = Trainer(name, self._lighthouse, self._module, chosen, self._events)
            self._await("ready", count)
        self._regroup()
        return name

    def start_member(self, arguments: Sequence[str]) -> str:
        """Start one more member, and return its ID just before it creates its Manager."""
        self._started += 1
        name = f"m{self._started:05d}"
        self.trainers[name] = Trainer(name, self._lighthouse, self._module, arguments, self._events)
        self._await("joining", 1)
        return name

    def await_notifications(self, victim: str) -> dict[str, float]:
        """Wait until all survivors are notified about the victim, and return the times by replica ID."""
        times: dict[str, float] = {}
        while len(times) < len(self.trainers) - 1:
            replica_id, event = self._next()
            if event["event"] == "notified" and event["replica_id"] == victim:
                times[replica_id] = event["at"]
        return times

    def await_steps_without(self, victim: str, after: float) -> dict[str, float]:
        """Wait until all survivors have committed a step without the victim, and return the times."""
        survivors = self.trainers.keys() - {victim}
        deadline = time.monotonic() + DEADLINE_S
        times: dict[str, float] = {}
        while times.keys() != survivors:
            if time.monotonic() > deadline:
                raise TimeoutError(f"the survivors did not continue within {DEADLINE_S} s")
            replica_id, event = self._next()
            is_step = event["event"] == "in_quorum" and event["at"] > after
            if is_step and replica_id in survivors and event["size"] <= len(survivors):
                times.setdefault(replica_id, event["at"])
        return times

    def remove(self, victim: str) -> None:
        """Kill a member if it is still running, and reap it."""
        self.trainers.pop(victim).kill()

    def close(self) -> None:
        for name in list(self.trainers):
            self.remove(name)

    def regroup(self) -> None:
        """Complete every member's collective, and wait for the next full quorum."""
        self._sizes.clear()
        for trainer in self.trainers.values():
            trainer.send("regroup")
        self._regroup()

    def _regroup(self) -> None:
        """Wait for a full quorum, completing the members' collectives whenever no event arrives."""
        started = time.monotonic()
        quiet_s = QUIET_S
        while {self._sizes.get(name) for name in self.trainers} != {self._size}:
            if time.monotonic() > started + DEADLINE_S:
                raise TimeoutError(f"no quorum of {self._size} within {DEADLINE_S} s: {self._sizes}")
            if self._receive(quiet_s) is None:
                quiet_s *= 2  # a loaded machine needs longer to form a quorum
                self._sizes.clear()
                for trainer in self.trainers.values():
                    trainer.send("regroup")

    def _await(self, kind: str, count: int) -> None:
        while count:
            _, event = self._next()
            count -= event["event"] == kind

    def _next(self) -> tuple[str, dict[str, Any]]:
        received = self._receive(DEADLINE_S)
        if received is None:
            raise TimeoutError(f"no member printed an event for {DEADLINE_S} s")
        return received

    def _receive(self, timeout_s: float) -> tuple[str, dict[str, Any]] | None:
        """Return the next event, after recording any quorum size, departure or false positive in it."""
        received = self._events.next(timeout_s)
        if received is None:
            return None
        replica_id, event = received
        if event["event"] == "leaving":
            self.left_at = event["at"]
        elif event["event"] == "in_quorum":
            self._sizes[replica_id] = event["size"]
            self.listeners[replica_id] = event["listeners"]
        elif event["event"] == "notified" and event["replica_id"] not in self.victims:
            self.false_notices += 1
        return received


class Lighthouse(NamedTuple):
    """A running lighthouse process."""

    address: str
    process: psutil.Process

    def members(self) -> dict[str, MemberState]:
        """Return the state of each member, by replica ID."""
        snapshot = status.ask(status.Target(parse_address(self.address), "started here"), "", DEADLINE_S)
        return {member.replica_id: member.state for job in snapshot.jobs for member in job.members}

    def expect_alive(self, members: int) -> None:
        """Raise ``RuntimeError`` unless the lighthouse lists exactly this many members as alive."""
        alive = sum(state is MemberState.ALIVE for state in self.members().values())
        if alive != members:
            raise RuntimeError(f"{alive} of {members} members are alive: the load could not keep up")


@contextmanager
def lighthouse(*flags: str) -> Iterator[str]:
    """Run a lighthouse, and yield its address."""
    with lighthouse_process(*flags) as running:
        yield running.address


@contextmanager
def lighthouse_process(*flags: str) -> Iterator[Lighthouse]:
    """Run a lighthouse, and yield its address and process."""
    with tempfile.TemporaryDirectory() as state_dir:
        command = [sys.executable, "-m", "procguard.lighthouse.cli", "--port", "0", "--state-dir", state_dir]
        process = subprocess.Popen(
            [*command, *flags], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        assert process.stdout is not None
        address = ""
        for line in process.stdout:
            if found := re.search(r"PROCGUARD_LIGHTHOUSE=(\S+)", line):
                address = found[1]
                break
        threading.Thread(target=process.stdout.read, daemon=True).start()
        try:
            yield Lighthouse(address, psutil.Process(process.pid))
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait()
            process.stdout.close()


class HelperProcess:
    """A subprocess that reads command lines on stdin and prints one JSON object per line."""

    def __init__(self, module: str, *arguments: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def send(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def receive(self) -> dict[str, Any]:
        """Return the next JSON object that the process prints.

        Raises:
            RuntimeError: The process exited instead. Its own error is on stderr.
        """
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"a helper process exited with code {self._process.wait()}")
        reply: dict[str, Any] = json.loads(line)
        return reply

    def request(self, **request: Any) -> dict[str, Any]:
        """Send the arguments as a JSON object, and return the reply."""
        self.send(json.dumps(request))
        return self.receive()

    def finish(self) -> dict[str, Any]:
        """Close the process's stdin, and return its final reply."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        return self.receive()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        for stream in (self._process.stdin, self._process.stdout):
            assert stream is not None
            with suppress(BrokenPipeError):
                stream.close()


class HelperProcesses:
    """A context manager that starts helper processes and kills them on exit."""

    def __init__(self) -> None:
        self._started: list[HelperProcess] = []

    def start(self, module: str, *arguments: str) -> HelperProcess:
        """Start ``python -m module arguments``."""
        helper = HelperProcess(module, *arguments)
        self._started.append(helper)
        return helper

    def __enter__(self) -> HelperProcesses:
        return self

    def __exit__(self, *exception: object) -> None:
        for helper in self._started:
            helper.kill()
