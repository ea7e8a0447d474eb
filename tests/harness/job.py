"""The one way for a test to start the processes of a job, wait for them and clean them up.

A test gets a ``Job`` from the ``job`` fixture. ``tests.harness.process`` injects the faults. A subclass adds
only what it knows about its training script, as ``tests.harness.training`` does.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from stress.nemesis.hosts import Hosts, Names
from stress.nemesis.network import NetworkError
from tests.harness.process import Process, Subprocess
from tests.harness.waiting import DEADLINE_S, lines, until

PROCGUARD_RUN = (sys.executable, "-m", "procguard.agent")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
_numbers = itertools.count()


class Job:
    """Processes that share a working directory and the environment ``variables``. Use it in ``with``.

    Each process logs to ``NAME.log`` in the directory. Keyword arguments that a method does not declare are
    further environment variables.
    """

    deadline_s = DEADLINE_S

    def __init__(self, directory, **variables):
        self.directory, self.variables = Path(directory), variables
        self.processes = []
        self.hosts = None
        self._cleanup = ExitStack()

    # --- Starting ---

    def use_hosts(self, count, names=Names.ALL):
        """Create hosts with their own network and name, for the ``host`` argument. Skips without root."""
        try:
            self.hosts = self._cleanup.enter_context(closing(Hosts(count, self.directory, names)))
        except NetworkError as error:
            pytest.skip(f"needs root and iproute2: {error}")

    def spawn(self, *command, name=None, host=None, cwd=None, stop_signal=signal.SIGKILL, **variables):
        """Start a command, on this machine or on one of ``use_hosts``. ``close`` sends it ``stop_signal``."""
        log, variables = self._log(name), self._environment(variables)
        if host is not None:
            return self._add(Process(self.hosts.start(host, [*map(str, command)], log, variables), log))
        process = Subprocess(command, log, cwd=cwd or self.directory, env=os.environ | variables)
        process.stop_signal = stop_signal
        return self._add(process)

    def launch(self, script, *options, arguments=(), launcher=PROCGUARD_RUN, **keywords):
        """Start one node: a launcher with a script, which is given as its source text or as a ``Path``."""
        if not isinstance(script, Path):
            script = self.write("train.py", script)
        return self.spawn(*launcher, *options, script, *arguments, stop_signal=signal.SIGTERM, **keywords)

    def fork(self, forkserver, *arguments, name=None, **variables):
        """Start a process without the seconds that it would take to import PyTorch."""
        log = self._log(name)
        return self._add(
            Process(forkserver.fork([*map(str, arguments)], self._environment(variables), log), log)
        )

    def _log(self, name):
        return self.directory / f"{name or f'process-{next(_numbers)}'}.log"

    def _environment(self, variables):
        return {name: str(value) for name, value in (self.variables | variables).items()}

    def _add(self, process):
        self.processes.append(process)
        return process

    # --- Files, through which tests and scripts talk ---

    def write(self, name, text=""):
        """Replace a file atomically, and return its path."""
        (partial := self.directory / f".{name}.partial").write_text(text, encoding="utf-8")
        return partial.rename(self.directory / name)

    def lines(self, name):
        return lines(self.directory / name)

    # --- Waiting ---

    def until(self, look, what="the condition", within_s=None):
        """Like ``waiting.until``, with the logs in the error."""
        return until(look, lambda: f"{what}\n{self.logs()}", within_s or self.deadline_s)

    def wait(self, processes):
        """Wait until these processes have exited, and return their exit codes."""
        return [process.wait() for process in processes]

    def logs(self):
        return "\n".join(process.tail() for process in self.processes)

    # --- Ending ---

    def kill(self, processes=None):
        """Kill these processes, or all, and wait for their exit."""
        processes = self.processes if processes is None else processes
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def close(self):
        with self._cleanup:
            for process in self.processes:
                self._cleanup.callback(process.close)

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()
