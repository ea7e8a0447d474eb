"""A fork server for torchft trainers, ``python -m tests.torchft_forkserver``, which imports torch only once.

Each JSON line on stdin gives a trainer's environment and output files. Each JSON line on stdout reports a
start or an exit. When stdin closes, the server kills the remaining trainers and exits.
"""

from __future__ import annotations

import json
import os
import signal
import sys

import torch._dynamo  # every optimizer imports it, which takes over a second
import torchft

from procguard.adapters.torchft.__main__ import main as run_on_procguard

SCRIPT = os.path.join(os.path.dirname(__file__), "torchft_train.py")
assert torch and torchft
children: set[int] = set()


def reap(number: int, frame: object) -> None:
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        children.discard(pid)
        # Avoid print(), because this signal handler may interrupt a print() in progress.
        os.write(1, (json.dumps({"ended": pid, "code": os.waitstatus_to_exitcode(status)}) + "\n").encode())


def run_trainer(request: dict[str, object]) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
    os.environ.update(request["environ"])  # type: ignore[call-overload]
    for path, fd in ((os.devnull, 0), (request["out"], 1), (request["err"], 2)):
        opened = os.open(str(path), os.O_RDWR | os.O_CREAT | os.O_APPEND)
        os.dup2(opened, fd)
        os.close(opened)
    run_on_procguard([SCRIPT])


def main() -> None:
    signal.signal(signal.SIGCHLD, reap)
    for line in sys.stdin:
        request = json.loads(line)
        # Block SIGCHLD until the new PID is in ``children``.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
        pid = os.fork()
        if pid == 0:
            run_trainer(request)
            return
        children.add(pid)
        os.write(1, (json.dumps({"started": pid}) + "\n").encode())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
    for pid in tuple(children):
        os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
