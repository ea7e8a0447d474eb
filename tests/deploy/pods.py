"""Run a manifest's containers locally, each as PID 1 of its own PID namespace.

Volumes are test directories. All pods share this machine's network, so the lighthouse's name is replaced with
a loopback address. Pods are not scheduled or restarted.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import psutil

from procguard.system.proc import children_of
from tests.deploy.manifests import Container
from tests.harness.process import REPOSITORY, Subprocess
from tests.harness.waiting import DEADLINE_S

NAMESPACE = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
PROGRAMS = {
    "procguard-lighthouse": "procguard.lighthouse.cli",
    "procguard-run": "procguard.agent",
}


def skip_reason() -> str:
    """Return why this machine cannot run pods, or an empty string if it can."""
    if shutil.which("unshare") is None:
        return "there is no `unshare`"
    tried = subprocess.run([*NAMESPACE, "true"], capture_output=True, text=True, check=False)
    return f"no PID namespace can be made: {tried.stderr.strip()}" if tried.returncode else ""


class Pod:
    """A running container.

    ``volumes`` maps mount paths to host directories. Any other volume is created under ``directory``.
    ``replaced`` gives text substitutions for the command and the environment.
    """

    def __init__(
        self,
        container: Container,
        directory: Path,
        environment: Mapping[str, str],
        replaced: Mapping[str, str],
        volumes: Mapping[str, Path],
    ) -> None:
        paths = [mount["mountPath"] for mount in container.spec["volumeMounts"]]
        self._places = {path: str(volumes.get(path, directory / path.strip("/"))) for path in paths}
        self._replaced = replaced
        for place in self._places.values():
            Path(place).mkdir(parents=True, exist_ok=True)
        program, *arguments = [self._localize(word) for word in container.command(environment)]
        variables = {name: self._localize(value) for name, value in environment.items()}
        self._process = Subprocess(
            [*NAMESPACE, sys.executable, "-m", PROGRAMS[program], *arguments],
            directory / "log",
            cwd=REPOSITORY,
            env={**os.environ, **variables, "TMPDIR": self._places.get("/tmp", "/tmp")},
        )

    def _localize(self, text: str) -> str:
        for word, other in self._replaced.items():
            text = text.replace(word, other)
        option, equals, path = text.rpartition("=")
        mounts = (mount for mount in self._places if path == mount or path.startswith(f"{mount}/"))
        for mount in list(mounts):
            path = self._places[mount] + path.removeprefix(mount)
        return f"{option}{equals}{path}"

    @property
    def log(self) -> str:
        """The container's output, as ``kubectl logs`` shows it."""
        return self._process.output

    @property
    def first_process(self) -> int:
        """The host PID of the container's PID 1."""
        (pid,) = children_of(self._process.pid) or ()
        return pid

    def worker(self) -> int:
        """Return the PID of the trainer, a child of ``procguard-run``."""
        (pid,) = [
            child.pid
            for child in psutil.Process(self.first_process).children()
            if "procguard.demo.train_digits" in child.cmdline()
        ]
        return pid

    def terminate(self, grace_s: float = DEADLINE_S) -> int:
        """Send SIGTERM to PID 1, as the kubelet does, and return the exit code."""
        os.kill(self.first_process, signal.SIGTERM)
        return self._process.wait(grace_s)

    def exit_code(self) -> int:
        return self._process.wait(DEADLINE_S)

    def close(self) -> None:
        """Kill the container."""
        self._process.close()
