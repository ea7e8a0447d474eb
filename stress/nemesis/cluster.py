"""Runs ProcGuard's documented commands on the nodes of one job."""

from __future__ import annotations

import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Literal

from stress.nemesis import network, processes
from stress.nemesis.directory import Directory
from stress.nemesis.hosts import base_environment
from stress.nemesis.plan import Plan
from stress.nemesis.record import Exit

PACKAGE = Path(__file__).resolve().parent
PORTS = range(21000, 21400, 2)
"""Below the ephemeral range. A lighthouse also uses the next port."""
HTTP_OFFSET = PORTS.stop - PORTS.start


class Cluster:
    """Starts and tracks a job's ``procguard-run`` launchers and its lighthouse.

    Each launcher's exit is appended to ``exits``. ``stack`` releases the port and the network namespaces.
    """

    def __init__(self, plan: Plan, directory: Directory, exits: list[Exit], stack: ExitStack) -> None:
        self._plan, self._layout, self._directory, self._exits = plan, plan.layout, directory, exits
        self._network = network.Network(plan.layout.nodes) if plan.layout.nodes > 1 else None
        self._host, self._port = "127.0.0.1", _reserve_port(stack)
        self.http_port = self._port + HTTP_OFFSET
        if self._network:
            stack.callback(self._network.close)
            self._host = network.SWITCH_ADDRESS if plan.layout.separate else network.address(0)
        self._launchers: dict[int, subprocess.Popen[bytes]] = {}
        self._causes: dict[int, Literal["killed", "stopped"]] = {}
        self._lighthouse: subprocess.Popen[bytes] | None = None
        self._scratch = directory.path / "tmp"
        self._scratch.mkdir()
        self._environment = base_environment() | {
            "TMPDIR": str(self._scratch),
            "GLOO_SOCKET_IFNAME": "eth0" if self._network else "lo",
        }

    @property
    def network(self) -> network.Network:
        """The namespaces of a layout with several nodes."""
        assert self._network is not None
        return self._network

    def launch(self, *nodes: int) -> None:
        """Start ``procguard-run`` on these nodes, or on all."""
        layout, settings = self._layout, self._plan.settings
        script = PACKAGE / "scripts" / f"{settings.script}.py"
        for node in nodes or range(layout.nodes):
            words = [f"--replicas={layout.replicas}", f"--nproc-per-node={layout.ranks // layout.span}"]
            if layout.nodes > 1:
                words += [f"--nnodes={layout.nodes}", f"--node-rank={node}"]
            if layout.separate:
                words += [f"--rdzv-endpoint={self._host}:{self._port}", "--rdzv-id=nemesis"]
            else:
                words += [f"--master-addr={self._host}"] * (layout.nodes > 1) + [
                    f"--master-port={self._port}"
                ]
            if layout.replicas == 1:
                words = [f"--nproc-per-node={layout.ranks}", "--max-restarts=1000"]
            words += [
                f"--http-port={self.http_port}",
                *settings.run_args,
                str(script),
                str(self._directory.path),
            ]
            self._launchers[node] = self._start(node, ["procguard-run", *words])

    def launchers(self) -> dict[int, int]:
        """Return the process IDs of the running launchers by node, and record those that have exited."""
        for node, launcher in list(self._launchers.items()):
            if (code := launcher.poll()) is not None:
                self._exits.append(Exit(node, code, time.monotonic(), self._causes.pop(node, None)))
                del self._launchers[node]
        return {node: launcher.pid for node, launcher in self._launchers.items()}

    def expect_exit(self, cause: Literal["killed", "stopped"], *nodes: int) -> None:
        """Record why the launchers of these nodes (default: all nodes) are about to exit."""
        self._causes |= dict.fromkeys(nodes or self.launchers(), cause)

    def start_lighthouse(self) -> None:
        """Start the separate lighthouse, or restart it after it has exited, as a service manager would."""
        if self._lighthouse:
            self._lighthouse.wait(self._plan.settings.timeout_s)
        words = [f"--port={self._port}", "--http-port=0", f"--state-dir={self._scratch / 'lighthouse'}"]
        self._lighthouse = self._start(None, ["procguard-lighthouse", "--bind=0.0.0.0", "--insecure", *words])

    def lighthouse(self) -> set[int]:
        """Return the lighthouse's process ID, if it is running."""
        return {self._lighthouse.pid} if self._lighthouse else processes.find("procguard.lighthouse.cli")

    def leftovers(self) -> set[int]:
        """Return all processes that the launchers started and that are still running."""
        return processes.find() - (self.lighthouse() if self._lighthouse else set())

    def procguard(self, *words: str) -> str:
        """Run a ``procguard`` subcommand against the lighthouse. Returns its output, or "" if it fails."""
        command = [*self._prefix(None), "procguard", *words, f"--lighthouse={self._host}:{self._port}"]
        timeout = self._plan.settings.timeout_s
        done = subprocess.run(
            command, env=self._environment, capture_output=True, text=True, timeout=timeout, check=False
        )
        with self._directory.status.open("a") as log:
            print(f"##### {time.monotonic():.1f} {' '.join(words)}\n{done.stdout}{done.stderr}", file=log)
        return "" if done.returncode else done.stdout

    def _prefix(self, node: int | None) -> list[str]:
        return self._network.prefix(node) if self._network else []

    def _start(self, node: int | None, command: list[str]) -> subprocess.Popen[bytes]:
        with self._directory.console.open("ab") as console:
            return subprocess.Popen(
                [*self._prefix(node), *command],
                env=self._environment,
                cwd=self._directory.path,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )


def _reserve_port(stack: ExitStack) -> int:
    """Return a free port. An abstract socket reserves it, even while a killed lighthouse is not listening."""
    lock = stack.enter_context(socket.socket(socket.AF_UNIX))
    for port in PORTS:
        with suppress(OSError):
            for each in (port, port + 1, port + HTTP_OFFSET):
                socket.create_server(("127.0.0.1", each)).close()
            lock.bind(f"\0nemesis-port-{port}")
            return port
    raise OSError(f"no free port from {PORTS.start} to {PORTS.stop}")
