"""Nodes as network namespaces on a bridge. None of them is connected to the host's network."""

from __future__ import annotations

import ctypes
import os
import subprocess

SWITCH_ADDRESS = "10.77.0.254"
CLONE_NEWNET = 0x40000000


class NetworkError(Exception):
    """An ``ip`` command failed."""


def address(node: int) -> str:
    """Return a node's IP address."""
    return f"10.77.0.{node + 1}"


def check_support() -> None:
    """Raise ``NetworkError`` if this process cannot create the namespaces."""
    Network(1).close()


class Network:
    """One namespace per node, and one for the switch. Their names are unique to this process."""

    def __init__(self, nodes: int) -> None:
        self._nodes, self._switch = nodes, f"nemesis-{os.getpid()}"
        _ip(f"netns add {self._switch}")
        try:
            for words in ("link add br0 type bridge", "link set br0 up", "link set lo up"):
                _ip(f"-n {self._switch} {words}")
            self.connect(None, True)
            for node in range(nodes):
                self.add(node)
        except BaseException:
            self.close()
            raise

    def add(self, node: int) -> None:
        """Create a node. It keeps its MAC address across power cuts, as a machine does."""
        name = self._name(node)
        _ip(f"netns add {name}")
        _ip(f"-n {self._switch} link add v{node} type veth peer name eth0 netns {name}")
        _ip(f"-n {self._switch} link set v{node} master br0 up")
        _ip(f"-n {name} link set eth0 address 02:00:00:00:00:{node + 1:02x} up")
        _ip(f"-n {name} addr add {address(node)}/24 dev eth0")
        _ip(f"-n {name} link set lo up")

    def remove(self, node: int) -> None:
        """Delete a node together with its sockets, so that its peers receive no reset."""
        _ip(f"-n {self._switch} link del v{node}", check=False)
        _ip(f"netns del {self._name(node)}", check=False)

    def connect(self, node: int | None, is_connected: bool) -> None:
        """Pass or silently drop the traffic of a node, or with None, of the processes on the switch."""
        if node is None:
            _ip(f"-n {self._switch} addr {'add' if is_connected else 'del'} {SWITCH_ADDRESS}/24 dev br0")
        else:
            _ip(f"-n {self._switch} link set v{node} {'master br0' if is_connected else 'nomaster'}")

    def connect_pair(self, first: int, second: int, is_connected: bool) -> None:
        """Pass or silently drop the traffic between two nodes. Only one pair can be cut at a time."""
        for node in (first, second):
            isolated = "off" if is_connected else "on"
            _ip(f"-n {self._switch} link set v{node} type bridge_slave isolated {isolated}")

    def prefix(self, node: int | None) -> list[str]:
        """Return the words that run a command on a node, or with None, on the switch."""
        return ["ip", "netns", "exec", self._name(node)]

    def enter_switch(self) -> None:
        """Move this thread, and the threads and processes that it starts later, to the switch."""
        with open(f"/run/netns/{self._switch}", "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise NetworkError(f"cannot enter {self._switch}: {os.strerror(ctypes.get_errno())}")

    def pids(self, node: int) -> set[int]:
        """Return the processes on a node."""
        return set(map(int, _ip(f"netns pids {self._name(node)}").split()))

    def close(self) -> None:
        """Delete all namespaces."""
        for node in range(self._nodes):
            self.remove(node)
        _ip(f"netns del {self._switch}", check=False)

    def _name(self, node: int | None) -> str:
        return self._switch if node is None else f"{self._switch}-{node}"


def _ip(words: str, check: bool = True) -> str:
    try:
        done = subprocess.run(["ip", *words.split()], capture_output=True, text=True, check=False, timeout=60)
    except FileNotFoundError:
        raise NetworkError("the ip command is not installed") from None
    if check and done.returncode:
        raise NetworkError(f"`ip {words}` failed: {done.stderr.strip()}")
    return done.stdout
