"""Runs the checks that need no other node, and keeps the readings from startup to compare them with.

``NodeChecks`` and ``procguard check-node`` call this module. Each reading comes from a subprocess, because a
faulty driver can block or crash its caller. ``rules`` turns the readings into findings.
"""

from __future__ import annotations

import ctypes
import sys
import time
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

import msgspec

from procguard.agent.checks import rules
from procguard.agent.checks.rules import Finding, Gpu, Selection
from procguard.agent.workers.devices import NVML
from procguard.process.command_runner import CommandRunner
from procguard.system.decoding import resolved
from procguard.system.helper_process import describe_exit

T = TypeVar("T")

INFINIBAND_DIR = Path("/sys/class/infiniband")
PORT_DOWN_S = 30.0
"""How long a port must be down to fail the check. A link that flaps comes back within seconds."""
PORT_POLL_S = 2.0
WHOLE_NODE = "this node"
"""The device of a finding about a check that could not run."""


class Hardware:
    """Checks this node's GPUs, its InfiniBand ports, and the results of matrix products.

    Without an NVIDIA driver or an InfiniBand adapter, the respective check starts no process.

    Args:
        workers: see ``Selection``.
        timeout_s: the deadline of each subprocess.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        workers: int | None,
        commands: CommandRunner,
        timeout_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        is_bus_order = environment.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
        self._selection = Selection(environment.get("CUDA_VISIBLE_DEVICES"), workers, is_bus_order)
        self._commands = commands
        self._timeout_s = timeout_s
        self._clock = clock
        self._environment = environment
        self._gpus: list[Gpu] | None = None
        """The workers' GPUs at the first successful reading. None before it, and empty if they have none."""
        self._ports: dict[str, str] | None = None
        """Each port's state at the first reading. Only a port that was active then can fail."""

    @property
    def gpu_uuids(self) -> list[str]:
        return [uuid for gpu in self._gpus or () if gpu.uuid for uuid in gpu.mig_devices or [gpu.uuid]]

    def check_gpus(self) -> list[Finding]:
        if self._gpus == [] or self._selection.listed == "" or not _has_nvml():
            return []
        if find_spec("pynvml") is None:
            return [Finding(rules.GPU, WHOLE_NODE, "unknown", "it requires: pip install nvidia-ml-py")]
        findings = self._read_gpus()
        # The action "drain P2P" can clear once the driver has cleaned up after the workers.
        return self._read_gpus() if failures(findings) else findings

    def check_ports(self) -> list[Finding]:
        if not self._ports and not any(INFINIBAND_DIR.glob("*")):
            return []
        deadline = self._clock() + PORT_DOWN_S
        while True:
            is_last = self._clock() >= deadline
            try:
                ports = self._run("ports_program", dict[str, str], str(INFINIBAND_DIR))
            except OSError as error:
                return [Finding(rules.INFINIBAND, WHOLE_NODE, "unknown", str(error))]
            ports = {name: state for name, state in ports.items() if rules.uses_port(name, self._environment)}
            self._ports = self._ports or ports
            findings = list(rules.judge_ports(self._ports, ports))
            if is_last or not failures(findings):
                return findings
            self._commands.sleep(PORT_POLL_S)

    def ignore_port(self, name: str) -> None:
        """Treat a port as unused, so that no later restart waits for it."""
        if self._ports and name in self._ports:
            self._ports[name] = ""

    def check_product(self) -> list[Finding]:
        """Multiply on the GPUs that ``check_gpus`` has found, or else on the CPU. Takes seconds."""
        try:
            results = self._run("product_program", dict[str, int | str], *self.gpu_uuids)
        except OSError as error:
            return [Finding(rules.PRODUCT, WHOLE_NODE, "unknown", str(error))]
        return [rules.judge_product(device, result) for device, result in results.items()]

    def _read_gpus(self) -> list[Finding]:
        try:
            gpus = self._run("nvml_program", list[Gpu])
        except OSError as error:
            return [Finding(rules.GPU, WHOLE_NODE, "unknown", str(error))]
        if self._gpus is None:
            self._gpus = rules.select(gpus, self._selection)
        return list(rules.judge_gpus(self._gpus, gpus))

    def _run(self, program: str, result: type[T], *arguments: str) -> T:
        """Run a module of this package in a subprocess, and decode its JSON result. Raises ``OSError``."""
        with TemporaryDirectory(prefix="procguard_check_", ignore_cleanup_errors=True) as directory:
            path = Path(directory, "result.json")
            command = sys.executable, "-m", f"procguard.agent.checks.{program}", str(path), *arguments
            code, output = self._commands.run(command, self._timeout_s)
            try:
                return msgspec.json.decode(path.read_bytes(), type=resolved(result))
            except (FileNotFoundError, msgspec.DecodeError):
                raise OSError(output.rpartition("\n")[2] or f"the check {describe_exit(code)}") from None


def failures(findings: list[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.status == "failed"]


def _has_nvml() -> bool:
    try:
        ctypes.CDLL(NVML)  # loading the library does not contact the driver
    except OSError:
        return False
    return True
