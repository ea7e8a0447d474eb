"""What the launcher and the agent of one group share.

A *group* is the workers of one ``torch.distributed`` world on this node. A job without ``--replicas`` has one
group, whose agent runs on the main thread. Otherwise each group's agent has a thread.
"""

from __future__ import annotations

import os
import threading
from collections import ChainMap
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from procguard.client.departure import INTERRUPTION_SUFFIX
from procguard.errors import SignalException
from procguard.process.manager import ProcessManager
from procguard.report.console.launch import LaunchConsole
from procguard.snapshots.server.core import SnapshotServer
from procguard.system.signals import signal_name
from procguard.wire.messages import LeaveReason

STDOUT_FD = 1
STDERR_FD = 2


class Progress(NamedTuple):
    """The attempt and the step that a group has reached.

    ``has_final_result`` is False while a restart of the agent could change the outcome.
    """

    attempt: int = 0
    step: int | None = None
    has_final_result: bool = False


@dataclass
class GroupLink:
    """Connects one run of an agent to the launcher. The defaults are those of a job without replicas.

    Attributes:
        replica: The group's name, or empty without ``--replicas``.
        variables: What the group's processes get in addition to ``os.environ``, which all groups share.
        streams: Where the group's stdout and stderr go.
        processes: Runs the workers of all groups. Separate managers would reap each other's workers.
        console: Receives what happens to the group.
        departure_file: Where a replica's trainer records why it has left the job. See ``client.departure``.
        job_nodes: The number of nodes in a job with replicas.
        first_gpu: The launcher's index of the group's first GPU.
        has_job_ended: Set by the launcher. While it is True, the agent does not restart its workers.
        job_stopping: Set once an operator stops the whole job. The end of a round then ends the agent.
        progress: Set by the agent.
        snapshots: Set by the agent.
    """

    replica: str = ""
    variables: dict[str, str] = field(default_factory=dict)
    streams: Mapping[int, int] = field(default_factory=lambda: {STDOUT_FD: STDOUT_FD, STDERR_FD: STDERR_FD})
    processes: ProcessManager | None = None
    console: LaunchConsole = field(default_factory=LaunchConsole)
    departure_file: Path | None = None
    job_nodes: int = 0
    first_gpu: int = 0
    has_job_ended: bool = False
    job_stopping: threading.Event = field(default_factory=threading.Event)
    progress: Progress = field(default_factory=Progress)
    snapshots: SnapshotServer | None = None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._on_signal: Callable[[int, bool], None] | None = None
        self._early_signal: int | None = None

    @property
    def environment(self) -> Mapping[str, str]:
        return ChainMap(self.variables, os.environ)

    @property
    def worker_prefix(self) -> str:
        """The beginning of the workers' names in the ``ProcessManager``."""
        return f"replica-{self.replica}-local-rank-" if self.replica else "local-rank-"

    def report(self, attempt: int, step: int | None, *, has_final_result: bool = False) -> None:
        self.progress = Progress(attempt, None if step is None else max(0, step), has_final_result)

    def set_stop_reason(self, reason: LeaveReason | None) -> None:
        """Tell the workers why the agent is about to signal them. None clears the reason."""
        if self.departure_file is not None:
            with suppress(OSError):
                path = self.departure_file.with_suffix(INTERRUPTION_SUFFIX)
                path.write_text("" if reason is None else reason.name, encoding="utf-8")

    def receive_signals(self, on_signal: Callable[[int, bool], None]) -> None:
        """Register the agent's handler, which takes a signal's number and whether it is a stop signal.

        Called by the agent before it starts workers. Raises ``SignalException`` after an early stop.
        """
        with self._lock:
            if self._early_signal is not None:
                raise SignalException(f"received {signal_name(self._early_signal)}", self._early_signal)
            self._on_signal = on_signal

    def send_signal(self, number: int, *, is_stop: bool) -> bool:
        """Pass a signal to the group's agent.

        Return False if the agent is still connecting. After a stop signal, it then starts no workers.
        """
        with self._lock:
            if (on_signal := self._on_signal) is None:
                self._early_signal = number if is_stop else self._early_signal
                return False
        on_signal(number, is_stop)
        return True
