"""A job on ``Hosts``, whose nodes can be lost and replaced."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from stress.nemesis.cluster import PACKAGE
from stress.nemesis.directory import Directory
from stress.nemesis.hosts import Hosts, Names, host_name
from stress.nemesis.observed_job import ObservedJob
from stress.nemesis.plan import Feature
from stress.nemesis.record import Event, Exit, Failures

TAKEOVER_S = 20.0
"""How long replicas may pause, beyond the usual stall limit, while another node takes over the lighthouse."""
REPLACEMENT_DELAY_S = 5.0
STEPS_BEFORE_LOSS = 6
HTTP_PORT = 8080


def lighthouse_host(checkpoints: Path) -> str | None:
    """Return the host name in the newest readable record of the lighthouse's lease."""
    for path in sorted(checkpoints.glob(".procguard-lease/*.json"), reverse=True):
        with suppress(FileNotFoundError, ValueError):  # already pruned, or not yet written
            return str(json.loads(path.read_bytes())["host"])
    return None


class NodeJob(ObservedJob):
    """Runs one ``procguard-run`` per node. ``stack`` releases the hosts."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        super().__init__(directory)
        features = self.plan.features
        names = Names.DEBIAN if Feature.DEBIAN_NAMES in features else Names.ALL
        names = Names.NONE if Feature.NO_NAMES in features else names
        count = self.layout.nodes + sum(len(fault.split("+")) for fault in self.plan.faults)
        self._hosts = stack.enter_context(closing(Hosts(count, directory.path, names)))
        self._checkpoint_dir = str(directory.checkpoints)
        self._unused = iter(range(count))
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._signaled: set[int] = set()
        self._training: dict[int, set[int]] = {}
        """The replicas that trained on each node when the job last recovered."""

    def launchers(self) -> list[int]:
        """Return the nodes whose launchers are running, and record the exits of the others."""
        for node, launcher in list(self._running.items()):
            if (code := launcher.poll()) is not None:
                was_signaled = node in self._signaled
                self.record.exits.append(
                    Exit(node, code, time.monotonic(), "stopped" if was_signaled else None)
                )
                self.log(f"{host_name(node)} exited with {code}")
                del self._running[node]
        return list(self._running)

    def launch(self, node: int | None = None) -> None:
        """Start the job's command on a node, by default a new one."""
        node = next(self._unused) if node is None else node
        layout, settings, features = self.layout, self.plan.settings, self.plan.features
        words = [f"--nnodes={'1:' * (Feature.ELASTIC in features)}{layout.nodes}"]
        words += [f"--nproc-per-node={layout.ranks // layout.span}", f"--http-port={HTTP_PORT}"]
        has_replicas = layout.replicas > 1 or Feature.ONE_REPLICA in features
        if has_replicas:
            words += [f"--replicas={layout.replicas}"]
        elif Feature.ONE_WORLD not in features:
            words += ["--max-restarts=3"]
        words += ["--auto-prepare"] * (Feature.AUTO_PREPARE in features)
        if Feature.MASTER_ADDR in features:
            words += [f"--master-addr={host_name(0)}", f"--node-rank={node}"]
        else:
            words += [f"--checkpoint-dir={self._checkpoint_dir}"]
        script = PACKAGE / "scripts" / f"{settings.script}.py"
        command = ["procguard-run", *words, *settings.run_args, str(script), str(self.directory.path)]
        self.log(f"starting {host_name(node)}: {' '.join(words)}")
        self._running[node] = self._hosts.start(node, command)

    def inject(self, fault: str) -> None:
        """Inject one of the plan's faults."""
        self.lose(*fault.split(":"))

    def finish(self) -> None:
        """Let the job finish, and check its account."""
        self.finish_with_metrics(self._hosts.network.prefix(max(self._training)), HTTP_PORT)
        self.wait(lambda: not self.launchers(), "procguard-run to exit")
        self.check_accounts(self._output(), self._checkpoint_dir)

    def check_end(self) -> None:
        """Check what the job has left behind. The oracle checks the rest."""

    def write_reference(self) -> None:
        """Prepare what the oracle compares the weights with, after the job's processes have exited."""

    def lose(self, victim: str, replacement: str) -> None:
        """Inject a fault of ``schedule``, and wait until the job trains at the size that remains."""
        if replacement == "spare":
            self.launch()
        self.recover(STEPS_BEFORE_LOSS)
        self.wait(lambda: self._host() is not None, "a running node to hold the lease")
        host = self._host()
        others = sorted(self._training.keys() - {host})
        node = host if victim == "host" else others[int(victim.removeprefix("other")) - 1]
        assert node is not None
        self.sleep(self.random.uniform(0, 2 * self.plan.settings.pace_s))  # to hit any phase of a step
        self.episode.ended = time.monotonic()
        self.begin(f"{victim}:{replacement}")
        self.episode.holders = set().union(*self._training.values())
        self.episode.killed = self._training.get(node, set())
        self.log(f"losing {host_name(node)}, which runs replicas {sorted(self.episode.killed)}")
        self._lose_node(node)
        if self.layout.replicas == 1:
            with self.unable_to_commit():
                self.sleep(REPLACEMENT_DELAY_S)
                self._replace(node, replacement)
            return
        if node == host:
            self.record.pauses.append((self.episode.began, self.episode.began + TAKEOVER_S))
        since = time.monotonic()
        self.wait(lambda: self._commits(since), "the surviving replicas to commit")
        self._replace(node, replacement)

    def recover(self, steps: int = 2) -> None:
        """Wait until as many ranks as the running nodes can hold have committed ``steps`` steps together."""
        layout, since = self.layout, time.monotonic()
        nodes = min(layout.nodes, len(self.launchers()))
        members = max(1, nodes // layout.span)
        ranks = layout.ranks if layout.replicas > 1 else nodes * layout.ranks // layout.nodes

        def together() -> list[Event]:
            return [
                each for each in self._commits(since) if (each.members, each.world_size) == (members, ranks)
            ]

        def has_recovered() -> bool:
            commits = together()
            has_all_ranks = len({(each.replica, each.rank) for each in commits}) >= members * ranks
            return has_all_ranks and len({each.step for each in commits}) >= steps

        self.wait(has_recovered, f"{members} replicas of {ranks} ranks to train")
        self._training = {}
        for commit in together():
            self._training.setdefault(self._node(commit.host), set()).add(commit.replica)
        self.log(f"replicas by node at step {self.step()}: {self._training}")

    def _lose_node(self, node: int) -> None:
        self._hosts.lose(node)
        del self._running[node]
        self.record.failures += [Failures((host_name(node),)) for _ in self._training.get(node, ())]

    def _output(self) -> str:
        return "".join(each.read_text(errors="replace") for each in self.directory.path.glob("node-*.log"))

    def _replace(self, node: int, replacement: str) -> None:
        if replacement == "later":
            # With --node-rank, the command belongs to the machine, so the same one comes back.
            self.launch(node if Feature.MASTER_ADDR in self.plan.features else None)
        self.recover()

    def _commits(self, since: float) -> list[Event]:
        return [each for each in self.events("commit", since=since) if each.began >= since]

    def _lighthouse_host(self) -> str | None:
        return lighthouse_host(self.directory.checkpoints)

    def _host(self) -> int | None:
        name = self._lighthouse_host()
        return next((node for node in self._running if host_name(node) == name), None)

    def _node(self, name: str) -> int:
        return int(name.rpartition("-")[2])
