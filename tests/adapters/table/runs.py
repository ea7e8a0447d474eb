"""Runs a script of the table once, in this process or in forked ones, and records what it trained."""

from __future__ import annotations

import json
import logging
import os
import signal
import threading
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from pathlib import Path

from tests.adapters.table import task
from tests.adapters.torch.jobs import ForkedReplicas
from tests.harness.waiting import until

TIMEOUT = timedelta(seconds=60)
POLL_S = 0.02
MAX_FORWARD_PASSES = 20 * task.STEPS


class Crash(Exception):
    pass


@dataclass
class Record:
    """What one run of a script did on one replica."""

    steps: list[list[int]] = field(default_factory=list)
    """The samples of each update, over all replicas."""
    weights: list[float] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    end: str = "finished"
    """Otherwise "stopped", "crashed" or a traceback."""


class Run:
    """Gives a script its model and options, and injects a fault once this run has made ``at`` updates.

    A script must set ``find_manager``. Only faults use it, so observing a script does not affect it.
    ``may_step(run)`` is called in each forward pass. If it returns False, the step is abandoned.
    ``wait_s`` shortens the quorum timeout. A run without a fault creates the file ``peer_file`` after ``at``
    updates, and a crash waits for it. Otherwise, the crash could abort the slower replica's previous step.
    """

    def __init__(
        self,
        *,
        replicas=1,
        seed=0,
        fault=None,
        at=None,
        may_step=lambda run: True,
        wait_s=None,
        peer_file=None,
        **options,
    ):
        self._peer_file = Path(peer_file) if peer_file else None
        self.replicas, self._fault, self._at, self._may_step = replicas, fault, at, may_step
        self.options = options | {
            "timeout": TIMEOUT,
            "quorum_timeout": timedelta(seconds=wait_s) if wait_s else TIMEOUT,
        }
        self.batch_size = task.STEP_SIZE // replicas // int(os.environ.get("WORLD_SIZE", "1"))
        self.model = task.Model(seed, lambda: self._on_forward())  # noqa: PLW0108 - copies share the run
        self.find_manager = lambda: None
        self.record, self._forward_passes = Record(), 0

    def optimizer(self, parameters=None):
        optimizer = task.sgd(parameters or self.model.parameters())
        optimizer.register_step_post_hook(self._on_update)
        return optimizer

    def _on_update(self, *_):
        if self.model.shares.grad is not None and self.model.shares.grad.any():
            self.record.steps.append(self.model.samples())
        if self._peer_file and not self._fault and len(self.record.steps) == self._at:
            self._peer_file.touch()
        if self._fault == "stop" and len(self.record.steps) == self._at - 1:
            self.find_manager().request_stop()  # takes effect after the next step

    def _on_forward(self):
        if not self._may_step(self):
            self.find_manager().abandon_step()
            time.sleep(POLL_S)
            return
        self._forward_passes += 1
        assert self._forward_passes < MAX_FORWARD_PASSES, "the loop does not end"
        if len(self.record.steps) == self._at and self._fault == "crash":
            if self._peer_file:
                until(self._peer_file.exists, "the other replica's update")
            self.crash()
        if len(self.record.steps) == self._at and self._fault == "discard":
            self._fault = None
            self.find_manager().report_error(RuntimeError("injected"))
        if len(self.record.steps) == self._at and self._fault == "corrupt":
            self._fault, errors = None, [1e9]
            self.model.head.register_hook(lambda gradient: gradient + errors.pop() if errors else None)

    def crash(self):
        raise Crash

    def execute(self, script):
        with self._collecting_warnings():
            try:
                script(self)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - the comparison reports it
                is_stop = isinstance(error, SystemExit) and error.code == 143
                end = "crashed" if isinstance(error, Crash) else traceback.format_exc()
                self.record.end = "stopped" if is_stop else end
                with suppress(Exception):  # the script may have failed before it joined the job
                    self.find_manager().shutdown(wait=False)
        self.record.weights = self.model.weights()
        return self.record

    @contextmanager
    def _collecting_warnings(self):
        thread, handler = threading.get_ident(), logging.Handler(logging.WARNING)
        handler.addFilter(lambda record: record.thread == thread)
        handler.emit = lambda record: self.record.warnings.append(record.getMessage())
        logging.getLogger("procguard").addHandler(handler)
        try:
            yield
        finally:
            logging.getLogger("procguard").removeHandler(handler)


class Threads:
    """Runs the replicas of one job in threads."""

    def __init__(self, lighthouse):
        self._job = {"lighthouse_addr": lighthouse, "job_id": uuid.uuid4().hex}
        self._pool, self._runs = ThreadPoolExecutor(2), []

    def start(self, script, replica, **options):
        """Start a replica, and return a function that waits for its ``Record``."""
        # Monitor processes would take most of the time. A replica that shuts down closes its connections.
        run = Run(replica_id=str(replica), proactive_recovery=False, **self._job, **options)
        self._runs.append(run)
        return self._pool.submit(run.execute, script).result

    def close(self):
        for run in self._runs:
            with suppress(Exception):  # it has usually left the job
                run.find_manager().request_stop()
        self._pool.shutdown()


class Processes:
    """Like ``Threads``, for several ranks and for frameworks with global state. A crash is a SIGKILL."""

    def __init__(self, forkserver, lighthouse, directory, ranks=1):
        self._job, self._ranks = ForkedReplicas(forkserver, lighthouse, directory), ranks

    def start(self, script, replica, **options):
        ranks = self._job.start(script.name, replica, self._ranks, **options)

        def result():
            self._job.wait(ranks[:1])
            if ranks[0].returncode == -signal.SIGKILL:
                self._job.kill(ranks)
            self._job.wait(ranks)
            return Record(**json.loads(ranks[0].log.with_suffix(".json").read_text()))

        return result

    def close(self):
        self._job.kill()


def run_forked(scripts, words):
    """Run one rank for ``Processes``."""
    name, options, log = words
    os.chdir(Path(log).parent)
    run = Run(**json.loads(options))

    def save():
        Path(log).with_suffix(".json").write_text(json.dumps(asdict(run.record)))

    def crash():
        if os.environ["RANK"] == "0":
            run.record.end = "crashed"
            save()
            os.kill(os.getpid(), signal.SIGKILL)

    if os.environ["WORLD_SIZE"] != "1":
        os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
        store = f"file://{Path.cwd()}/store-{os.environ['TORCHELASTIC_RUN_ID']}"
        task.torch.distributed.init_process_group(
            "gloo", store, rank=int(os.environ["RANK"]), world_size=int(os.environ["WORLD_SIZE"])
        )
    run.crash = crash
    run.execute(next(each for each in scripts if each.name == name))
    save()
    os._exit(0)  # the interpreter's shutdown would take longer than the run
