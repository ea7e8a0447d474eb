"""What the scenarios of one run share: a directory, a deadline, an environment and the references."""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import psutil

from benchmarks.gpu import timeline, watch
from procguard.containment.error_log import DIRECTORY_VARIABLE
from procguard.demo.processes import RUN_TAG_ENV_VAR, kill_tagged, tagged_processes
from tests.gpu.outcome import STACK_SIGNAL, TIMED_OUT
from tests.gpu.plan import IMPORTED
from tests.harness.devices import GPUS_VARIABLE
from tests.harness.job import Job
from tests.harness.process import REPOSITORY

POLL_S = 0.1
STACK_DUMP_S = 0.5
TINY_TIME_FACTOR = 3
"""The tiny form runs on small machines, where imports take most of the time."""
ERRORS = "internal-errors"


@dataclass
class Findings:
    """A scenario's result. It has passed if it has no ``problems``. ``facts`` are its measurements."""

    problems: list[str] = field(default_factory=list)
    facts: list[str] = field(default_factory=list)


class Session:
    """One run of the suite. With ``gpus=0``, scenarios take their tiny form."""

    def __init__(self, directory, *, gpus, deadline_s, emulator=None):
        self.directory = directory
        self.is_tiny = gpus == 0
        self.began_at = time.monotonic()
        self._deadline = self.began_at + deadline_s
        self._lock = threading.Lock()
        self._locks = defaultdict(threading.Lock)
        self._shared = {}
        self.scratch = directory / "scratch"
        self.scratch.mkdir()
        inherited_path = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        self._variables = {
            GPUS_VARIABLE: gpus,
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # which deterministic algorithms require
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_OFFLINE": 1,
            "NCCL_IB_DISABLE": 1,
            "NCCL_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": 1,
            "PROCGUARD_RUNTIME_DIR": self.scratch,
            "PYTHONPATH": os.pathsep.join([str(REPOSITORY), *map(os.path.abspath, inherited_path)]),
            "PYTHONUNBUFFERED": 1,
            "RES_OPTIONS": "timeout:1 attempts:1",  # PyTorch looks up the name of each peer
            "TEST_QUICK_START": 1 if self.is_tiny else "",
            "TMPDIR": self.scratch,
            "TORCHINDUCTOR_CACHE_DIR": self.scratch / "inductor",
            "TORCHINDUCTOR_COMPILE_THREADS": 1 if self.is_tiny else 2,
        }
        if emulator:
            self._variables["LD_PRELOAD"] = emulator
        elif self.is_tiny:
            self._variables["CUDA_VISIBLE_DEVICES"] = ""

    @property
    def has_expired(self):
        return time.monotonic() > self._deadline

    def expire(self):
        """End all current and later waits. Any thread may call this."""
        self._deadline = 0.0

    def once(self, key, compute):
        """Return the result of the first call with this key, and wait if that call is still running."""
        with self._lock:
            lock = self._locks[key]
        with lock:
            if key not in self._shared:
                self._shared[key] = compute()
            return self._shared[key]

    @contextmanager
    def job(self, name, *, limit_s, variables):
        """Yield a job with its own directory, and kill what remains of its processes afterward."""
        directory = self.directory / name
        (directory / ERRORS).mkdir(parents=True)
        own = {RUN_TAG_ENV_VAR: directory, DIRECTORY_VARIABLE: directory / ERRORS}
        ends_at = time.monotonic() + limit_s * (TINY_TIME_FACTOR if self.is_tiny else 1)

        def is_out_of_time():
            return self.has_expired or time.monotonic() > ends_at

        job = LimitedJob(directory, is_out_of_time, self._variables | own | variables)
        with job, watch.recording_exits(directory):
            try:
                yield job
            finally:
                job.end()


class LimitedJob(Job):
    """A job whose waits do not raise when its time is up, so that its logs can still be judged."""

    def __init__(self, directory, is_out_of_time, variables):
        super().__init__(directory, **variables)
        self._is_out_of_time = is_out_of_time

    def reaches(self, condition):
        """Wait for a condition, and return whether it came true in time."""
        while not condition():
            if self._is_out_of_time():
                return False
            time.sleep(POLL_S)
        return True

    def exit_codes(self, processes, unless=lambda: False):
        """Wait for these processes, and record what they are doing if they do not exit in time."""

        def have_exited():
            return all(process.poll() is not None for process in processes)

        self.reaches(lambda: have_exited() or unless())
        if not have_exited():
            self._record_hang()
        return [TIMED_OUT if process.poll() is None else process.wait() for process in processes]

    def end(self):
        for process in self.processes:
            if process.poll() is None:
                with suppress(psutil.NoSuchProcess):
                    process.lose()
        kill_tagged(self.directory)

    def _record_hang(self):
        processes = tagged_processes(str(self.directory))
        workers = {event.pid for event in timeline.read(self.directory) if event.kind == IMPORTED}
        lines = [f"load average: {os.getloadavg()[0]:.1f}"]
        for process in processes:
            with suppress(psutil.Error):
                command = " ".join(process.cmdline())[:300]
                cpu_s = sum(process.cpu_times()[:2])
                lines.append(
                    f"{process.pid} < {process.ppid()} {process.status()} {cpu_s:.0f} s: {command!r}"
                )
                if process.pid in workers:
                    process.send_signal(STACK_SIGNAL)
        self.write("processes.txt", "\n".join(lines))
        time.sleep(STACK_DUMP_S)
