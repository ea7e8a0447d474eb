"""Two network namespaces, joined by one link whose rate is limited in each direction."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from contextlib import ExitStack

CLONE_NEWNET = 0x40000000
INTERFACE = "eth0"
ADDRESSES = ("10.77.0.1", "10.77.0.2")
MTU = 9000
QUEUE_MS = 10


def is_available() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ("ip", "tc")))


class Link:
    """The namespaces exist until ``stack`` is closed. Traffic within one is not limited."""

    def __init__(self, stack: ExitStack) -> None:
        self._nodes = first, second = [f"pg-network-{os.getpid()}-{node}" for node in range(2)]
        for node in self._nodes:
            _run(f"ip netns add {node}")
            stack.callback(_run, f"ip netns del {node}")
        _run(f"ip -n {first} link add {INTERFACE} type veth peer name {INTERFACE} netns {second}")
        for node, address in zip(self._nodes, ADDRESSES, strict=True):
            _run(f"ip -n {node} addr add {address}/24 dev {INTERFACE}")
            _run(f"ip -n {node} link set {INTERFACE} mtu {MTU} up")
            _run(f"ip -n {node} link set lo up")

    def limit(self, bytes_per_s: float) -> None:
        """Set the rate of each direction."""
        bucket = f"rate {round(bytes_per_s * 8)}bit burst 256kb latency {QUEUE_MS}ms"
        for node in self._nodes:
            _run(f"tc -n {node} qdisc replace dev {INTERFACE} root tbf {bucket}")

    def enter(self, node: int) -> None:
        """Move the calling thread to a node."""
        with open(f"/run/netns/{self._nodes[node]}", "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {self._nodes[node]}")

    def sent_bytes(self) -> list[int]:
        """Return what each node has sent, including headers and retransmissions."""
        counter = f"/sys/class/net/{INTERFACE}/statistics/tx_bytes"
        return [int(_run(f"ip netns exec {node} cat {counter}")) for node in self._nodes]


def _run(command: str) -> str:
    return subprocess.check_output(command.split(), text=True)
