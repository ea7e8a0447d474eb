"""A test trainer, ``python -m tests.trainer``, with tiny weights but a real Manager and process group.

It prints events as JSON lines. Each line on stdin is a JSON string of Python code, which the main thread runs
in the next step, between the quorum request and the collective. Tests use this to exit, fork or hang
mid-step.

Initial weights are random and gradients differ by replica, so two trainers have equal weights only if they
took the same steps from the same state.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import logging
import os
import queue
import resource
import signal
import sys
import threading
import zlib
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np

from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.client.healing.stream import SEND_CHUNK_BYTES, Encoded
from procguard.errors import UsageError
from procguard.wire.messages import Notice

STEP_S = 0.02
"""The duration of a step's computation if the test sends no code."""
COLLECTIVE_TIMEOUT = timedelta(seconds=60)
WEIGHTS_COUNT = 8


class Trainer:
    """The training loop. Code sent by a test can access it as ``trainer``."""

    def __init__(self) -> None:
        self.weights = np.random.default_rng().normal(size=WEIGHTS_COUNT)
        self.commands: queue.Queue[str] = queue.Queue()
        self.manager = Manager(
            pg=RingProcessGroup(COLLECTIVE_TIMEOUT),
            load_state_dict=self.load,
            state_dict=lambda: self.weights,
            min_replica_size=1,
            on_divergence="heal" if os.environ.get("ON_DIVERGENCE") == "heal" else "report",
            stop_signals=os.environ.get("STOP_SIGNALS", "").split(),
            stop_scope="job" if os.environ.get("STOP_SCOPE") == "job" else "group",
        )
        size, value = (int(os.environ.get(name, "0")) for name in ("BALLAST_BYTES", "BALLAST_VALUE"))
        self.ballast = np.full(size, value, np.uint8)
        self.manager.register_state_dict_fn(
            "ballast", lambda ballast: np.copyto(self.ballast, ballast), lambda: self.ballast
        )
        self.manager.on_failure(on_failure)
        self.manager.on_divergence(lambda divergence: emit("diverged", text=str(divergence)))
        self.leaves = False
        """Whether to leave after the next committed step."""
        self._data_seed = zlib.crc32(self.manager.replica_id().encode())

    def load(self, weights: Any) -> None:
        self.weights = np.array(weights)
        emit("healed")

    def run(self) -> None:
        """Train until any replica receives ``finish``, ``leaves`` is set, or the Manager requests a stop."""
        manager = self.manager
        is_finishing = False
        while True:
            manager.start_quorum()
            gradients = np.random.default_rng((manager.current_step(), self._data_seed)).normal(
                size=WEIGHTS_COUNT
            )
            command = self.next_command()
            if command == "finish":
                is_finishing = True
            elif command is not None:
                exec(command, globals(), {"trainer": self, "manager": manager})
            last = np.array([float(is_finishing)])  # all-reduced, so that all replicas finish together
            manager.allreduce([gradients, last]).wait()
            committed = manager.should_commit()
            if committed:
                self.weights -= gradients
            self.report(committed)
            if manager.should_stop() or (committed and (self.leaves or last.any())):
                return

    def next_command(self) -> str | None:
        """Return the code to run in this step, if the test sent any."""
        try:
            return self.commands.get(timeout=STEP_S)
        except queue.Empty:
            return None

    def report(self, committed: bool) -> None:
        manager = self.manager
        emit(
            "step",
            step=manager.current_step(),
            committed=committed,
            quorum=manager.state_dict()["committed_in"],
            size=manager.num_participants(),
            incarnation=str(manager._membership.incarnation),
            listeners=manager.listening_pids(),
            has_heartbeat_thread=any(thread.name == "procguard-session" for thread in threading.enumerate()),
            weights=hashlib.sha256(self.weights.tobytes()).hexdigest()[:16],
        )

    def listen(self) -> None:
        """Queue the code that arrives on stdin. This runs in a thread."""
        # Avoid sys.stdin: a multiprocessing child closes it and would block on this thread's lock.
        with open(os.dup(0)) as lines:
            for line in lines:
                self.commands.put(json.loads(line))


def emit(event: str, **fields: Any) -> None:
    """Print an event in a single write, so that lines from threads and forked children never interleave."""
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


def on_failure(notice: Notice) -> None:
    emit(
        "notified",
        replica_id=notice.replica_id,
        incarnation=str(notice.incarnation),
        cause=str(notice.cause),
        left=notice.left,
    )


def hang() -> None:
    """Block in this step until a signal arrives."""
    emit("hanging")
    signal.pause()


def spin(on_iteration: Callable[[], None] = lambda: None) -> None:
    """Busy-wait in this step, calling ``on_iteration``, until SIGUSR1 arrives."""
    freed: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, frame: freed.append(number))
    emit("hanging")
    while not freed:
        on_iteration()


def await_peer_exit(manager: Manager, incarnation: str) -> None:
    """Block in this step until the Manager reports that a peer's ``incarnation`` has ended."""
    while incarnation not in [str(notice.incarnation) for notice in manager.failures()]:
        threading.Event().wait(0.001)


def hold_the_gil() -> None:
    """Hold the GIL until SIGUSR1 arrives."""
    signal.signal(signal.SIGUSR1, lambda number, frame: None)
    emit("hanging")
    ctypes.PyDLL(None).pause()


def pause_first_transfer(mark: str) -> None:
    """Make the first trainer that serves its state pause mid-transfer until ``{mark}.go`` exists."""
    parts, wait = Encoded.parts, threading.Event().wait

    def pausing_parts(self: Encoded) -> Iterator[memoryview]:
        sent_bytes = 0
        for part in parts(self):
            yield part
            sent_bytes += len(part)
            if sent_bytes >= SEND_CHUNK_BYTES and is_first(mark):
                emit("transfer_paused")
                while not Path(f"{mark}.go").exists():
                    wait(0.01)

    Encoded.parts = pausing_parts  # type: ignore[method-assign]
    emit("pause_armed")


def lose_reply(manager: Manager, kind: str, rank: int, mark: str) -> None:
    """Once ``{mark}.go`` exists, make ``rank`` lose a reply until the group server moves.

    The other rank receives that reply, and then blocks until ``rank`` has it too.
    """
    client, wait = manager._membership._group, threading.Event().wait
    receive, address = client._receive, client._address
    chosen, delivered = Path(f"{mark}.round"), Path(f"{mark}.delivered")

    def arrives(message: Any) -> bool:
        if type(message).__name__ != kind:
            return True
        # The ranks are at most one round apart, so both know of the choice in time.
        if manager._membership.group_rank == rank and Path(f"{mark}.go").exists() and is_first(mark):
            chosen.symlink_to(str(message.round + 2))
        if not chosen.is_symlink() or message.round != int(os.readlink(chosen)):
            return True
        if manager._membership.group_rank != rank:
            emit("awaiting_rank")
            while not delivered.exists():
                wait(0.01)
        elif client._address != address:
            delivered.touch()
        return delivered.exists()

    client._receive = lambda *args: list(filter(arrives, receive(*args)))
    emit("loss_armed")


def is_first(mark: str) -> bool:
    try:
        Path(mark).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def use_inherited(manager: Manager) -> None:
    """Use the Manager in a forked child. Every call except ``shutdown`` should raise ``UsageError``."""
    for use in (manager.start_quorum, manager.should_commit, lambda: manager.allreduce(np.zeros(1))):
        try:
            use()
        except UsageError as error:
            emit("usage_error", text=str(error))
    manager.shutdown()


def data_loader(manager: Manager, *, keep_running: bool) -> None:
    """Act as a forked data loader worker that inherited the Manager."""
    use_inherited(manager)
    emit("child", pid=os.getpid())
    if keep_running:
        signal.pause()


def fork(manager: Manager, *, keep_running: bool) -> int:
    """Fork and return the child's PID. The child calls ``sys.exit``, which runs inherited exit hooks."""
    pid = os.fork()
    if pid == 0:
        data_loader(manager, keep_running=keep_running)
        sys.exit(0)
    return pid


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    if os.environ.get("OWN_JOB") == "1":
        os.setpgid(0, 0)  # as a shell does, so that Ctrl-C and Ctrl-Z can be sent to this group
    trainer = Trainer()
    emit("joined", replica_id=trainer.manager.replica_id(), pid=os.getpid())
    threading.Thread(target=trainer.listen, daemon=True).start()
    trainer.run()
    trainer.manager.shutdown()
    emit("finished", weights=trainer.weights.tolist())


if __name__ == "__main__":
    main()
