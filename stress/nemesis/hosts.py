"""Machines on one switch, simulated with namespaces. Needs root, iproute2 and util-linux.

Each host has its own network, host name, ``/etc/hosts``, boot ID, processes, ``TMPDIR`` and ``/dev/shm``. All
other files are shared, as on a network file system. There is no DNS server and no default route.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path
from uuid import uuid4

import psutil

from stress.nemesis.network import Network, address

REPOSITORY = Path(__file__).resolve().parents[2]
_EXIT_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
_ISOLATE = (
    *_EXIT_WITH_PARENT,
    "unshare",
    "--uts",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
# The shell remains as process 1, because the kernel treats that process's signals specially.
_BOOT = """
set -e
hostname "$0"
mount --bind "$TMPDIR/hosts" /etc/hosts
mount --bind "$TMPDIR/boot_id" /proc/sys/kernel/random/boot_id
mount -t tmpfs shm /dev/shm
"$@"
exit
"""


class Names(Enum):
    """What the host names resolve to."""

    ALL = "all"
    DEBIAN = "debian"
    """Like ``ALL``, but a host's own name is 127.0.1.1."""
    NONE = "none"
    """A host's own name is 127.0.1.1, and the other names do not resolve."""


def host_name(host: int) -> str:
    """Return a host's name."""
    return f"node-{host}"


def base_environment() -> dict[str, str]:
    """Return this process's environment for running ProcGuard's commands with default settings on CPUs."""
    ignored = ("PROCGUARD_", "PET_", "GLOO_")
    return {name: value for name, value in os.environ.items() if not name.startswith(ignored)} | {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)]),
        "PYTHONPATH": str(REPOSITORY),
        "PYTHONDONTWRITEBYTECODE": "",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
    }


class Hosts:
    """``count`` hosts that each run one command in ``directory``. Close it, as with ``contextlib.closing``.

    A process can have only one at a time. Raises ``NetworkError`` if it cannot create namespaces.
    """

    def __init__(self, count: int, directory: Path, names: Names = Names.ALL) -> None:
        self.network = Network(count)
        self._count, self._directory, self._names = count, directory, names
        self._commands: dict[int, subprocess.Popen[bytes]] = {}
        self._lost: set[int] = set()

    def start(
        self,
        host: int,
        command: Sequence[str],
        output: Path | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> subprocess.Popen[bytes]:
        """Boot a host, which may have been lost before. It shuts down when ``command`` exits.

        ``output`` is appended to. Its default is ``node-N.log`` in the directory.
        """
        if host in self._commands and self._commands[host].poll() is None:
            raise ValueError(f"{host_name(host)} is already running. Lose it first, or use another host.")
        if host in self._lost:
            self._lost.remove(host)
            self.network.remove(host)
            self.network.add(host)
        scratch = Path(tempfile.mkdtemp(prefix=f"tmp{host}-", dir=self._directory))
        (scratch / "hosts").write_text(self._hosts_file(host))
        (scratch / "boot_id").write_text(f"{uuid4()}\n")
        with (output or self._directory / f"{host_name(host)}.log").open("ab") as log:
            self._commands[host] = subprocess.Popen(
                [*self.network.prefix(host), *_ISOLATE, "sh", "-c", _BOOT, host_name(host), *command],
                env={**base_environment(), "TMPDIR": str(scratch), **(variables or {})},
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return self._commands[host]

    def lose(self, host: int) -> None:
        """Cut a host's link, so that no peer sees a connection close, and then kill all its processes."""
        self.network.connect(host, False)
        self._lost.add(host)
        self._commands[host].kill()
        self._commands[host].wait()

    def terminate(self, host: int, number: int = signal.SIGTERM) -> None:
        """Send a signal to a host's command."""
        (shell,) = psutil.Process(self._commands[host].pid).children()
        # The shell also adopts the host's orphans, which are younger.
        min(shell.children(), key=psutil.Process.create_time).send_signal(number)

    def kill(self, host: int, pid: int, number: int = signal.SIGKILL) -> None:
        """Send a signal to the process that has this ID on a host, if it is still running."""
        for process in psutil.Process(self._commands[host].pid).children(recursive=True):
            with suppress(psutil.Error, OSError):
                status = Path(f"/proc/{process.pid}/status").read_text()
                if re.search(rf"^NSpid:.*\t{pid}$", status, re.MULTILINE):
                    process.send_signal(number)

    def close(self) -> None:
        """Kill all processes and delete the namespaces."""
        for command in self._commands.values():
            command.kill()
            command.wait()
        self.network.close()

    def _hosts_file(self, host: int) -> str:
        known = {} if self._names is Names.NONE else {each: address(each) for each in range(self._count)}
        if self._names is not Names.ALL:
            known[host] = "127.0.1.1"
        return "127.0.0.1 localhost\n" + "".join(f"{at} {host_name(each)}\n" for each, at in known.items())
