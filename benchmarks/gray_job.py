"""A job whose replicas can be given a gray failure, for ``gray`` and ``gray_soak``.

Trainers are forked from this process, so torch is imported only once. Each appends its attempted steps to a
journal. A network cut needs root and ``ip``: each replica then runs in its own network namespace.
"""

from __future__ import annotations

import ctypes
import logging
import multiprocessing
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from benchmarks.loops.journal import Event, Journal, Reader, path_of
from benchmarks.managers import PROCGUARD, TORCHFT
from benchmarks.timeouts import COLLECTIVE_TIMEOUT, DEFAULT, LIGHTHOUSE_TIMEOUTS, TUNED
from procguard.adapters.collective import RingProcessGroup
from procguard.adapters.torch import ProcessGroupGloo
from procguard.cli import lighthouse_status as status
from procguard.client import Manager
from procguard.env import parse_address
from procguard.wire.snapshot_messages import JobView

MIN_REPLICAS = 2
START_TIMEOUT_S = 120.0
POLL_S = 0.02
CLONE_NEWNET = 0x40000000
SUBNET = "198.18.0"
"""Reserved for benchmarks (RFC 2544), and only visible inside the namespaces."""


class Setup(NamedTuple):
    system: str = PROCGUARD
    backend: str = "gloo"
    replicas: int = 4
    ranks: int = 1
    has_network: bool = False


class Trainer(NamedTuple):
    """The argument of a training loop."""

    manager: Any
    replica: int
    state: dict[str, Any]
    journal: Journal
    directory: Path


class Network:
    """One namespace per replica, joined by a bridge in the namespace of the lighthouse."""

    def __init__(self, replicas: int, stack: ExitStack) -> None:
        self.hub, *self.spaces = [f"pg-gray-{os.getpid()}-{number}" for number in range(replicas + 1)]
        for space in (self.hub, *self.spaces):
            _ip(f"netns add {space}")
            stack.callback(_ip, f"netns del {space}")
            _ip(f"-n {space} link set lo up")
        for line in ("link add hub type bridge", f"addr add {SUBNET}.1/24 dev hub", "link set hub up"):
            _ip(f"-n {self.hub} {line}")
        for number, space in enumerate(self.spaces):
            _ip(f"-n {self.hub} link add v{number} type veth peer name eth0 netns {space}")
            _ip(f"-n {self.hub} link set v{number} master hub up")
            _ip(f"-n {space} addr add {self.address(number)}/24 dev eth0")
            _ip(f"-n {space} link set eth0 up")

    @staticmethod
    def is_available() -> bool:
        return os.geteuid() == 0 and shutil.which("ip") is not None

    @staticmethod
    def address(replica: int) -> str:
        return f"{SUBNET}.{10 + replica}"

    def cut(self, victim: int) -> None:
        """Silently drop the victim's packets to its peers, by giving them a wrong hardware address."""
        peers = [self.address(peer) for peer in range(len(self.spaces)) if peer != victim]
        lines = "".join(f"neigh replace {peer} lladdr 02:00:00:00:00:99 dev eth0\n" for peer in peers)
        subprocess.run(["ip", "-n", self.spaces[victim], "-batch", "-"], input=lines.encode(), check=True)


def _ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True)


def _enter(space: str) -> None:
    with open(f"/run/netns/{space}", "rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {space}")


class Job:
    """A lighthouse, and trainers that run ``loop``. ProcGuard has default settings; torchft is tuned."""

    def __init__(
        self, setup: Setup, loop: Callable[[Trainer], None], stack: ExitStack, **options: Any
    ) -> None:
        self.setup, self._stack = setup, stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.network = Network(setup.replicas, stack) if setup.has_network else None
        self._host, self._port = f"{SUBNET}.1" if self.network else "127.0.0.1", _free_ports()
        self._fork(self._serve)
        self.trainers = [
            self._fork(self._train, loop, replica, rank, options)
            for replica in range(setup.replicas)
            for rank in range(setup.ranks)
        ]
        self._readers = [Reader(path_of(self.directory, replica, 0)) for replica in range(setup.replicas)]

    def steps(self, replica: int) -> list[Event]:
        return [event for event in self._readers[replica].read() if event["event"] == "step"]

    def view(self) -> JobView:
        target = status.Target(parse_address(f"{self._host}:{self._port}"), "started here")
        return status.ask(target, "", START_TIMEOUT_S).jobs[0]

    def await_commits(self, count: int) -> None:
        """Wait until all replicas have committed this many steps together."""

        def trains() -> bool:
            full = [s for s in self.steps(0) if s["committed"] and s["replicas"] == self.setup.replicas]
            return len(full) >= count

        if not until(trains, START_TIMEOUT_S):
            raise RuntimeError(
                f"the replicas did not train together:\n{(self.directory / 'log').read_text()[-3000:]}"
            )

    def _fork(self, target: Callable[..., None], *arguments: Any) -> Any:
        def run() -> None:
            log = os.open(self.directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            target(*arguments)

        process = multiprocessing.get_context("fork").Process(target=run)
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process

    def _serve(self) -> None:
        if self.network:
            _enter(self.network.hub)
        if self.setup.system == TORCHFT:
            bind = f"{self._host}:{self._port}"
            server = sys.modules["torchft._torchft"].LighthouseServer(
                bind, MIN_REPLICAS, **LIGHTHOUSE_TIMEOUTS[TUNED]
            )
            while server:
                time.sleep(60)
        flags = f"--bind {self._host} --port {self._port} --insecure --state-dir {self.directory / 'state'}"
        os.execv(sys.executable, [sys.executable, "-m", "procguard.lighthouse.cli", *flags.split()])

    def _train(
        self, loop: Callable[[Trainer], None], replica: int, rank: int, options: dict[str, Any]
    ) -> None:
        setup, host = self.setup, "127.0.0.1"
        if self.network:
            _enter(self.network.spaces[replica])
            host, os.environ["GLOO_SOCKET_IFNAME"] = self.network.address(replica), "eth0"
        os.environ.update(REPLICA_GROUP_ID=str(replica), RANK=str(rank), WORLD_SIZE=str(setup.ranks))
        os.environ.update(MASTER_ADDR=host, MASTER_PORT=str(replica + 1))
        logging.basicConfig(level=logging.WARNING, format=f"{replica}.{rank} %(message)s")
        torch.set_num_threads(1)
        is_ring = setup.backend == "ring" and setup.system == PROCGUARD
        state = {"weights": np.zeros(1000) if is_ring else torch.zeros(1000)}
        shared: dict[str, Any] = {
            "load_state_dict": state.update,
            "state_dict": lambda: state,
            "min_replica_size": MIN_REPLICAS,
        }
        if setup.system == PROCGUARD:
            pg = RingProcessGroup() if is_ring else ProcessGroupGloo()
            address = f"{self._host}:{self._port}"
            manager = Manager(
                pg, timeout=COLLECTIVE_TIMEOUT[DEFAULT], lighthouse_addr=address, **shared, **options
            )
        else:
            manager = self._torchft_manager(host, replica, shared)
        loop(Trainer(manager, replica, state, Journal(self.directory), self.directory))

    def _torchft_manager(self, host: str, replica: int, shared: dict[str, Any]) -> Any:
        import torchft

        socket.gethostname = lambda: host  # its checkpoint transport has no argument for the address
        store = torch.distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        timeout = COLLECTIVE_TIMEOUT[TUNED]
        manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout=timeout),
            timeout=timeout,
            replica_id=str(replica),
            store_addr=host,
            store_port=store.port,
            hostname=host,
            lighthouse_addr=f"http://{self._host}:{self._port}",
            **shared,
        )
        manager.group_store = store
        return manager


@contextmanager
def running(setup: Setup, loop: Callable[[Trainer], None], **options: Any) -> Iterator[Job]:
    """Run a job. Further arguments are for ProcGuard's ``Manager``."""
    if setup.system == TORCHFT:
        import torchft  # noqa: F401  # before the fork
    with ExitStack() as stack:
        yield Job(setup, loop, stack, **options)


def finish_step(trainer: Trainer, gradient: Any) -> None:
    """Average the gradient, apply it if the step commits, and write the step to the journal."""
    manager, state = trainer.manager, trainer.state
    manager.allreduce(gradient).wait()
    if committed := manager.should_commit():
        state["weights"] = state["weights"] - gradient
    facts = {"step": manager.current_step(), "weight": float(state["weights"][0])}
    trainer.journal.write("step", committed=committed, replicas=manager.num_participants(), **facts)


def until(condition: Callable[[], object], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def _free_ports() -> int:
    """Return the first of two free ports, below the ephemeral range in which the trainers get theirs."""
    while True:
        port = random.randrange(15_000, 20_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port
