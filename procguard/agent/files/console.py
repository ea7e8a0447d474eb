"""Streams the workers' log files to the console of the agent, the process that launches them.

Lines that match ``duplicate_stdout_filters`` or ``duplicate_stderr_filters`` are also copied to separate
filtered logs, as in torchrun.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from string import Template

from procguard.agent.files.logs import WorkerFiles
from procguard.agent.files.tee import Sink, Tee
from procguard.agent.link import STDERR_FD, STDOUT_FD
from procguard.agent.spec import Worker, WorkerSpec

PREFIX = "[${role_name}${local_rank}]:"
FILTERED_LOG_NAMES = {STDOUT_FD: "filtered_stdout.log", STDERR_FD: "filtered_stderr.log"}


class Console:
    """The agent's console output.

    Args:
        prefix: the line prefix. May contain ``${role_name}``, ``${rank}``, ``${local_rank}`` and
            ``${hostname}``.
        streams: the file descriptors that stand for stdout and stderr.
    """

    def __init__(
        self, spec: WorkerSpec, prefix: str | None, hostname: str, streams: Mapping[int, int]
    ) -> None:
        self._role, self._hostname, self._streams = spec.role, hostname, streams
        self._prefix = Template(prefix or PREFIX)
        self._filters = {
            STDOUT_FD: [text.encode() for text in spec.duplicate_stdout_filters or ()],
            STDERR_FD: [text.encode() for text in spec.duplicate_stderr_filters or ()],
        }
        self._tee = Tee()
        self._filtered_log_fds: dict[Path, int] = {}

    def show(
        self, workers: Sequence[Worker], files: Sequence[WorkerFiles], *, from_end: bool = False
    ) -> None:
        """Start tailing the workers' log files. ``from_end`` skips existing content. Raises ``OSError``."""
        for worker, own in zip(workers, files, strict=True):
            prefix = self._prefix.safe_substitute(
                role_name=self._role,
                rank=worker.global_rank,
                local_rank=worker.local_rank,
                hostname=self._hostname,
            )
            for stream, path in own.tee_files.items():
                sinks = [Sink(self._streams[stream])]
                if filters := self._filters[stream]:
                    sinks.append(
                        Sink(
                            self._open_filtered_log(
                                own.filtered.get(stream) or path.parents[1] / FILTERED_LOG_NAMES[stream]
                            ),
                            filters,
                        )
                    )
                self._tee.follow(path, prefix, sinks, from_end=from_end)

    def end_round(self) -> None:
        """Flush the remaining output. Call this after the current workers have exited."""
        is_shown = self._tee.flush_and_close_files()
        # If the flush timed out, leave the filtered logs open: the background thread may still write to them.
        for fd in self._filtered_log_fds.values() if is_shown else ():
            os.close(fd)
        self._filtered_log_fds.clear()

    def close(self) -> None:
        self._tee.close()

    def _open_filtered_log(self, path: Path) -> int:
        if path not in self._filtered_log_fds:
            self._filtered_log_fds[path] = os.open(
                path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644
            )
        return self._filtered_log_fds[path]
