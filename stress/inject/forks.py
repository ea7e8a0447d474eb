"""A server that imports PyTorch once, and runs jobs whose workers are forks of it.

``python -m stress.inject.forks MODULE...`` reads one job per line, and prints its launchers' exit codes. A
launcher can adopt only its own descendants. So each gets a child that forks its workers, before it starts.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import runpy
import socket
import sys
from contextlib import redirect_stdout, suppress
from importlib import import_module
from typing import Any

import psutil

from stress.inject.instrument import PROBE_MODULE

PR_SET_CHILD_SUBREAPER = 36
REQUEST_BYTES_MAX = 1 << 20


def serve() -> None:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for line in sys.stdin:
        job = json.loads(line)
        launchers = [psutil.Process(_start_launcher(job)) for _ in range(job["nodes"])]
        exited, running = psutil.wait_procs(launchers, job["timeout_s"])
        while descendants := psutil.Process().children(recursive=True):
            for process in descendants:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(descendants, 1)
        codes = None if running else [vars(process)["returncode"] for process in exited]
        print(json.dumps(codes), flush=True)


def _start_launcher(job: dict[str, Any]) -> int:
    if pid := os.fork():
        return pid
    os.chdir(job["directory"])
    log = os.open("console.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    _use_streams([os.open(os.devnull, os.O_RDONLY), log, log])
    server, client = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        client.close()
        _run_worker(_fork_workers(server))
        sys.exit()
    client.set_inheritable(True)
    command = [sys.executable, "-m", "stress.inject.launcher", str(client.fileno()), *job["arguments"]]
    os.execve(sys.executable, command, os.environ | job["environment"])


def _fork_workers(launcher: socket.socket) -> dict[str, Any]:
    """Answer the launcher's requests. Returns only in a worker, with its request."""
    while True:
        request, streams, _, _ = socket.recv_fds(launcher, REQUEST_BYTES_MAX, 3)
        if not request:
            os._exit(0)
        reader, writer = os.pipe()
        if (intermediate := os.fork()) == 0:
            if worker := os.fork():
                os.write(writer, str(worker).encode())
                os._exit(0)
            launcher.close()
            os.setsid()
            _use_streams(streams)
            return dict(json.loads(request))
        os.waitpid(intermediate, 0)  # the worker is now the launcher's child
        launcher.send(os.read(reader, 32))
        for descriptor in (reader, writer, *streams):
            os.close(descriptor)


def _use_streams(descriptors: list[int]) -> None:
    for target, source in enumerate(descriptors):
        os.dup2(source, target)


def _run_worker(request: dict[str, Any]) -> None:
    os.environ.clear()
    os.environ.update(request["environment"])
    import_module(PROBE_MODULE).probe.configure()
    sys.argv = [word for word in request["command"][1:] if word != "-u"]
    if "PROCGUARD_HOOK" in os.environ:
        sys.path.insert(0, json.loads(os.environ["PROCGUARD_HOOK"])["path"])
        sys.modules.pop("sitecustomize", None)
        import_module("sitecustomize")
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    gc.disable()  # collections slow down the imports
    with redirect_stdout(sys.stderr):
        for name in sys.argv[1:]:
            import_module(name)
    gc.freeze()
    gc.enable()
    serve()
