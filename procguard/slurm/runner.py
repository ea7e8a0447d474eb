"""The main loop of ``procguard slurm``: polls Slurm, and submits the jobs that ``RunnerCore`` requests."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from queue import Empty, Queue
from random import Random

from procguard.process.stop_signals import stop_signals
from procguard.slurm import core
from procguard.slurm.commands import Slurm, SlurmError
from procguard.slurm.core import Options, RunnerCore

_log = logging.getLogger(__name__)


class Runner:
    """Keeps one Slurm job running per replica until training ends.

    Args:
        name: the prefix of the Slurm job names, which are ``NAME-0``, ``NAME-1`` and so on.
        command: the batch script and its arguments.
        variables: the environment for all replicas. Each also gets ``REPLICA_GROUP_ID`` and
            ``NUM_REPLICA_GROUPS``.
        interval_s: the polling interval.
        cancel_on_exit: whether to cancel the jobs on Ctrl-C, SIGTERM or SIGHUP.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        options: Options,
        variables: Mapping[str, str],
        *,
        interval_s: float = 10.0,
        cancel_on_exit: bool = False,
    ) -> None:
        self._slurm = Slurm(name)
        self._core = RunnerCore(options)
        self._command = command
        self._variables = {**variables, "NUM_REPLICA_GROUPS": str(options.replicas)}
        self._interval_s = interval_s
        self._cancel_on_exit = cancel_on_exit
        self._random = Random()
        self._signals: Queue[int] = Queue()
        self._status: int | None = None

    def run(self) -> int:
        """Run to completion and return the exit status. Raises ``UsageError`` if Slurm is not installed."""
        with stop_signals(self._signals.put):
            while self._status is None:
                self._poll()
                if self._status is None:
                    self._wait()
        return self._status

    def _poll(self) -> None:
        try:
            jobs = self._slurm.jobs(self._core.running_jobs)
        except SlurmError as error:
            _log.warning("Could not query Slurm, will retry: %s", error)
            return
        self._step(core.Polled(jobs, self._random.random()))

    def _wait(self) -> None:
        try:
            number = self._signals.get(timeout=self._interval_s)
        except Empty:
            return
        self._step(core.Signaled(number, self._cancel_on_exit))

    def _step(self, event: core.Event) -> None:
        for effect in self._core.step(event, time.monotonic()):
            if self._status is None:
                self._perform(effect)

    def _perform(self, effect: core.Effect) -> None:
        match effect:
            case core.Submit():
                self._submit(effect)
            case core.Cancel():
                try:
                    self._slurm.cancel(effect.jobs)
                except SlurmError as error:
                    _log.error("Could not cancel jobs %s: %s", ", ".join(map(str, effect.jobs)), error)
            case core.Log():
                _log.info("%s", effect.text)
            case core.Exit():
                self._status = effect.status

    def _submit(self, submit: core.Submit) -> None:
        variables = {**self._variables, "REPLICA_GROUP_ID": str(submit.replica)}
        try:
            job = self._slurm.submit(submit.replica, self._command, submit.exclude, variables)
        except SlurmError as error:
            self._step(core.SubmitFailed(submit.replica, str(error)))
        else:
            self._step(core.Submitted(submit.replica, job))
