"""The standby: a fork server that imports a script's packages in advance, so that workers restart quickly.

The standby runs the same command line as the workers, but blocks inside ``sitecustomize``. Each forked worker
returns from ``sitecustomize``, so the interpreter runs the script exactly as in a cold start. A double fork
reparents the worker to the ``procguard-run`` agent, which is a subreaper and monitors it like any other
worker.

``agent.workers.standby_process`` sends the requests. One with ``modules`` asks for imports (see ``preload``),
and any other for a worker. A worker *on trial* checks at its first step that the script has not changed an
environment variable that a preloaded module had read (see ``trial``).
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import json
import os
import signal
import socket
import sys
import traceback
from contextlib import suppress
from typing import Any

from . import VARIABLE, channel, take_settings, trial
from .import_log import SEEDED_KEY, SYS_PATH_KEY
from .preload import Preloader, fork_without_warning, set_environment, version_of
from .teardown import collect_preloaded_modules

PR_SET_PDEATHSIG = 1
PR_SET_NAME = 15
PR_GET_NAME = 16
PROCESS_NAME = b"procguard-warm"
CUDA_NOT_INITIALIZED = 3
OOM_SCORE_MAX = "1000"


def serve() -> None:
    """Serve the agent's preload and fork requests. Returns only in a forked worker."""
    try:
        Standby().run()
    except BaseException:  # noqa: BLE001 - the standby must never continue into the script
        traceback.print_exc()
        os._exit(1)


class Standby:
    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.getenv.restype = ctypes.c_void_p
        self._addresses = {key: (self._libc.getenv(key), len(value)) for key, value in os.environb.items()}
        """The memory address and length of each environment variable's value, for overwriting it in place."""
        self._name = ctypes.create_string_buffer(16)
        self._libc.prctl(PR_GET_NAME, self._name, 0, 0, 0)
        self._libc.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        # The name tells the launcher that it may now suspend this process.
        self._libc.prctl(PR_SET_NAME, PROCESS_NAME, 0, 0, 0)
        self._initial = dict(os.environ)
        self._control = socket.socket(fileno=take_settings()["standby"])
        self._control.set_inheritable(False)
        self._preloader = Preloader()
        self._final: dict[str, str | None] = {}
        """The environment variables that the script had changed in a cold worker by the time it trained."""
        # If memory runs out, the kernel should kill the standby before any worker.
        self._oom_score = _swap_oom_score(OOM_SCORE_MAX)

    def run(self) -> None:
        while True:
            request, fds = channel.receive_with_fds(self._control)
            if "modules" in request:
                unsafe = self._preloader.load(request)
                gc.freeze()  # keep garbage collection in workers from triggering copy-on-write
                self._final = request["final"]
                variables = [*self._preloader.readers, SYS_PATH_KEY, SEEDED_KEY]
                channel.send(
                    self._control, {"unsafe": unsafe, "modules": len(sys.modules), "variables": variables}
                )
                continue
            problem = self._find_problem(request["environment"])
            if not problem and self._fork():
                self._become_worker(request, fds)
                atexit.register(collect_preloaded_modules)
                return
            for fd in fds:
                os.close(fd)
            channel.send(self._control, problem)

    def _find_problem(self, environment: dict[str, str]) -> str:
        """Return why a forked worker would differ from a new process, or an empty string."""
        for key, readers in self._preloader.readers.items():
            if key != "PYTHONPATH" and environment.get(key) != self._initial.get(key):
                return f"{key} changed, and {readers[0]} read it at import"
        for file, version in self._preloader.versions.items():
            if version_of(file) != version:
                return f"{file} changed on disk"
        if file := self._preloader.changed_module():
            return f"{file} was added or removed"
        return "an imported package initialized CUDA" if _is_cuda_initialized() else ""

    def _fork(self) -> bool:
        """Double-fork. Returns True in the new worker and False in the standby."""
        if (pid := fork_without_warning()) == 0:
            if fork_without_warning() == 0:
                return True
            os._exit(0)
        os.waitpid(pid, 0)
        return False

    def _become_worker(self, request: dict[str, Any], fds: list[int]) -> None:
        self._control.close()
        os.setsid()
        _swap_oom_score(self._oom_score)
        self._libc.prctl(PR_SET_NAME, self._name, 0, 0, 0)
        set_environment({**request["environment"], **self._preloader.changes})
        # The agent identifies its workers by an environment variable in /proc/PID/environ. That file does not
        # reflect changes to os.environ, so overwrite the values in place.
        for key, value in request["environment"].items():
            address, size = self._addresses.get(os.fsencode(key), (None, -1))
            if address and len(encoded := os.fsencode(value)) == size and key not in self._preloader.changes:
                ctypes.memmove(address, encoded, size)
        *streams, handshake = fds
        with socket.socket(fileno=handshake) as agent:
            channel.send(agent, os.getpid())
            # Wait for the agent to acknowledge the new worker. This raises if the agent disconnects.
            channel.receive(agent)
        for stream in (sys.__stdout__, sys.__stderr__):  # a preloaded package may keep writing to these
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(line_buffering=True)
        for target, fd in enumerate(streams):
            os.dup2(fd, target)
            os.close(fd)
        _reopen_streams()
        for directory in self._preloader.directories:
            os.makedirs(directory, 0o700, exist_ok=True)
        # The script's arguments can differ per worker. They are the end of the command, and their number is
        # fixed.
        sys.argv[1:] = request["command"][len(request["command"]) - len(sys.argv) + 1 :]
        self._reseed()
        if request["is_trial"]:
            self._begin_trial(request["environment"])

    def _begin_trial(self, environment: dict[str, str]) -> None:
        """Accept the values that the imports have read or set, and those of a cold worker."""
        cold = {**environment, **self._final}
        variables = {key: {*values, cold.get(key)} for key, values in self._preloader.values.items()}
        for key in variables.keys() & self._preloader.changes.keys():
            variables[key].add(self._preloader.changes[key])
        directory = os.path.dirname(json.loads(environment[VARIABLE])["prefix"])
        trial.pending.append(trial.Trial(directory, variables))

    def _reseed(self) -> None:
        """Give this worker its own random seeds. The ``random`` module already reseeds itself on fork."""
        for generator in self._preloader.generators:
            generator.seed()
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed()
        if generator := getattr(sys.modules.get("torch"), "default_generator", None):
            generator.seed()


def _swap_oom_score(score: str) -> str:
    """Set how readily the kernel kills this process for memory. Restoring a score needs no privileges."""
    previous = "0"
    with suppress(OSError), open("/proc/self/oom_score_adj", "r+", encoding="ascii") as file:
        previous = file.read()
        file.write(score)
    return previous


def _reopen_streams() -> None:
    """Recreate the standard streams, because the inherited ones were configured for the standby's files."""
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, f"__{name}__")
        is_unbuffered = bool(fd and old.write_through)
        binary: Any = open(fd, "wb" if fd else "rb", 0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115
        getattr(binary, "raw", binary).name = f"<{name}>"
        by_line = not is_unbuffered and (fd == 2 or os.isatty(fd))
        new: Any = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, is_unbuffered)
        new.mode = old.mode
        if getattr(sys, name) is old:
            setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _is_cuda_initialized() -> bool:
    """Query the CUDA driver directly, because packages other than torch can initialize it too."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuCtxGetCurrent(ctypes.byref(ctypes.c_void_p())) != CUDA_NOT_INITIALIZED)
