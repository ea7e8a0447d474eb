"""A private Slurm cluster (munged, slurmctld and three slurmds) that starts in about two seconds.

The nodes are named 127.0.0.2 and so on, so they need neither DNS nor entries in /etc/hosts.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

NODES = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol", "squeue", "scancel")
START_TIMEOUT_S = 30.0
POLL_S = 0.05

CONFIG = """\
ClusterName=procguard
SlurmctldHost={hostname}(127.0.0.1)
SlurmctldPort={ports[0]}
FirstJobId={first_job}
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={directory}/munge.socket,cred_expire=5
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool-%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd-%n.pid
SlurmctldLogFile={directory}/slurmctld.log
SlurmdLogFile={directory}/slurmd-%n.log
PluginDir={plugins}
PlugStackConfig=/dev/null
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=2,bf_interval=1
MpiDefault=none
ReturnToService=2
SlurmdTimeout={slurmd_timeout_s}
KillWait=2
MessageTimeout=10
MinJobAge=3600
PriorityType=priority/basic
{nodes}
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE State=UP OverSubscribe=YES:8
"""


def missing() -> str:
    """Return why this machine cannot run the cluster, or an empty string if it can."""
    if os.geteuid() != 0:
        return "slurmd needs root"
    absent = [name for name in PROGRAMS if shutil.which(name, path=_path()) is None]
    return f"not installed: {', '.join(absent)} (Debian: slurm-wlm, munge)" if absent else ""


def _path() -> str:
    return f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"


class Cluster:
    """A local Slurm cluster. ``environment`` points Slurm commands at it."""

    def __init__(self, directory: Path, slurmd_timeout_s: int) -> None:
        self.directory, self._slurmd_timeout_s = directory, slurmd_timeout_s
        ambient = {
            name: text for name, text in os.environ.items() if not name.startswith(("SLURM", "SBATCH"))
        }
        self.environment = {**ambient, "PATH": _path(), "SLURM_CONF": str(directory / "slurm.conf")}
        self._daemons: list[subprocess.Popen[bytes]] = []

    def run(self, *command: str, cwd: Path | None = None, **variables: str) -> str:
        """Run a Slurm command that must succeed, and return its stdout."""
        done = subprocess.run(
            command,
            cwd=cwd,
            env={**self.environment, **variables},
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout.strip()

    def start(self) -> None:
        directory, ports = self.directory, [reserve_ports() for _ in range(1 + len(NODES))]
        hostname = socket.gethostname().partition(".")[0]
        nodes = "\n".join(
            f"NodeName={name} NodeHostname={hostname} NodeAddr=127.0.0.1 Port={port} CPUs=8 State=UNKNOWN"
            for name, port in zip(NODES, ports[1:], strict=True)
        )
        plugins = next(Path("/usr/lib").glob("*/slurm-wlm"), Path("/usr/lib/slurm"))
        config = CONFIG.format(
            hostname=hostname,
            ports=ports,
            directory=directory,
            plugins=plugins,
            nodes=nodes,
            slurmd_timeout_s=self._slurmd_timeout_s,
            first_job=1 + os.getpid() % 1000 * 50,
        )
        (directory / "slurm.conf").write_text(config, encoding="utf-8")
        (directory / "state").mkdir()
        key = directory / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o400)
        own = {"key-file": key, "socket": directory / "munge.socket", "pid-file": directory / "munged.pid"}
        own |= {"log-file": directory / "munged.log", "seed-file": directory / "munged.seed"}
        self._daemon(
            "munged",
            "--foreground",
            "--force",
            "--num-threads=2",
            *(f"--{name}={at}" for name, at in own.items()),
        )
        self._await((directory / "munge.socket").exists)
        self._daemon("slurmctld", "-D", "-c")
        for name in NODES:
            (directory / f"spool-{name}").mkdir()
            self._daemon("slurmd", "-D", "-N", name)
        self._await(lambda: self._idle() == len(NODES))

    def _daemon(self, *command: str) -> None:
        with (self.directory / f"{command[0]}.out").open("ab") as out:
            daemon = subprocess.Popen(
                command, env=self.environment, stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )
        self._daemons.append(daemon)

    def _await(self, condition: Callable[[], bool]) -> None:
        def logs() -> str:
            return "\n".join(
                path.read_text(errors="replace")[-2000:] for path in self.directory.glob("*.out")
            )

        until(condition, lambda: f"Slurm starts\n{logs()}", START_TIMEOUT_S, POLL_S)

    def lose(self, node: str) -> None:
        """Simulate a power failure of the node by killing its slurmd and everything that it started."""
        doomed = []
        for process in self._processes():
            with suppress(psutil.Error):
                if process.environ().get("SLURMD_NODENAME") == node or node in process.cmdline():
                    doomed.append((len(process.parents()), process))
                    if (parent := process.parent()) and "slurmstepd" in " ".join(parent.cmdline()):
                        doomed.append((len(parent.parents()), parent))
        # Stop all first. Otherwise srun's helper process sees srun die, and cancels the step on all nodes.
        # Kill children first, because the kernel wakes a stopped process group that loses its parent.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for _, process in sorted(doomed, key=lambda each: -each[0]):
                with suppress(psutil.Error):
                    process.send_signal(number)

    def _processes(self) -> Iterator[psutil.Process]:
        """Yield this cluster's processes.

        slurmstepd overwrites its environment with its process title, so it is identified by its open files.
        """
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                is_ours = process.environ().get("SLURM_CONF") == self.environment["SLURM_CONF"]
                if not is_ours and "slurmstepd" in " ".join(process.cmdline()):
                    is_ours = any(file.path.startswith(f"{self.directory}/") for file in process.open_files())
                if is_ours:
                    yield process

    def _idle(self) -> int:
        with suppress(AssertionError):
            return self.run("sinfo", "-h", "-N", "-p", "main", "-o", "%T").split().count("idle")
        return 0

    def stop(self) -> None:
        """Kill the daemons and all remaining job processes."""
        # Use SIGKILL: in a graceful shutdown, the daemons wait for each other.
        for daemon in reversed(self._daemons):
            daemon.kill()
            daemon.wait()
        for process in self._processes():
            with suppress(psutil.Error):
                process.kill()


@contextmanager
def running(slurmd_timeout_s: int = 300) -> Iterator[Cluster]:
    """Run a cluster that considers a node lost after ``slurmd_timeout_s`` without a response."""
    with TemporaryDirectory(prefix="slurm-") as directory:  # Socket paths must be short.
        cluster = Cluster(Path(directory), slurmd_timeout_s)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()
