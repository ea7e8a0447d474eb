"""The program of a ``SpareAgent``: starts a standby, waits for a placement, and then runs as the agent.

Usage: ``python -m procguard.agent.warm.spare_program SOCKET_FD PROVISIONAL_ARGUMENTS...``
"""

from __future__ import annotations

import ctypes
import os
import runpy
import socket
import sys
from collections.abc import Mapping

from procguard.agent.command_line import cli
from procguard.agent.command_line.options import parse
from procguard.agent.hook import channel
from procguard.agent.hook.preload import set_environment
from procguard.agent.launch import CHECKPOINT_DIR_VARIABLE
from procguard.agent.warm.standby import Standby
from procguard.snapshots.storage.locations import absolute
from procguard.system.logs import log_output
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

AGENT_MODULE = "procguard.agent"


def main() -> None:
    line = parse(sys.argv[2:], os.environ)
    program, words = cli.command(line, os.environ)
    packages = line.options["preload"] or ()
    os.environ[CHECKPOINT_DIR_VARIABLE] = absolute(line.options["checkpoint_dir"])
    with (
        socket.socket(fileno=int(sys.argv[1])) as supervisor,
        log_output(cli.LOG_FORMAT, cli.log_level(os.environ)),
    ):
        supervisor.set_inheritable(False)
        Standby.early = Standby((program, *words), packages)
        try:
            request, fds = channel.receive_with_fds(supervisor)
        except OSError:
            return
        _adopt_environment(request["environment"])
        for target, fd in enumerate(fds):
            os.dup2(fd, target)
            os.close(fd)
        channel.send(supervisor, "placed")
    sys.argv[1:] = request["command"][request["command"].index(AGENT_MODULE) + 1 :]
    runpy.run_module(AGENT_MODULE, run_name="__main__")


def _adopt_environment(environment: Mapping[str, str]) -> None:
    # The supervisor identifies its agents by /proc/PID/environ, which does not reflect changes to os.environ.
    getenv, name = ctypes.CDLL(None).getenv, os.fsencode(PROCESS_TAGS_VARIABLE)
    getenv.restype = ctypes.c_void_p
    tags = os.fsencode(environment[PROCESS_TAGS_VARIABLE])
    assert len(tags) == len(os.environb[name])
    ctypes.memmove(getenv(name), tags, len(tags))
    set_environment(dict(environment))


if __name__ == "__main__":
    main()
