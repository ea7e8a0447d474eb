"""The faults of ``schedule`` in which every node keeps running."""

from __future__ import annotations

import re
import signal
import subprocess
import time
from contextlib import ExitStack

from stress.nemesis.directory import Action, Directory, Order, Point, publish
from stress.nemesis.hosts import base_environment, host_name
from stress.nemesis.one_world.job import WorldJob
from stress.nemesis.one_world.schedule import AFTER_RESTART
from stress.nemesis.record import Failures

ORDERS: dict[str, tuple[Point, Action]] = {
    "flaky": ("compute", "kill"),
    "slow": ("compute", "slow"),
    "mismatch": ("compute", "mismatch"),
    "suspend": ("compute", "suspend"),
    "nan": ("compute", "nan"),
    "stuck": ("load", "block"),
}
EVIDENCE = {
    "flaky": r"Replaced {host} with \S+ because \d failures began on it",
    "drain": r"Replaced {host} with \S+ because it was drained",
    "cut": r"the link between ({host} and {peer}|{peer} and {host}) is down",
    "slow": r"on {host} is a straggler",
    "mismatch": r"mismatched collectives: rank \d on {host} called barrier",
    "suspend": r"a signal has suspended rank \d on {host}",
    "stuck": r"hung: .* on {host} did not enter",
    "nan": r"(?m)^procguard-run: .*NaN",
}
"""What the console must print for each fault."""
DEADLOCK_S_MAX = 30.0
NAN_DELAY_STEPS = 8
"""A NaN in a repeated step would look like an inexact resume."""


class UnhealthyJob(WorldJob):
    """A faulty host and a broken link stay that way until the job has finished."""

    def __init__(self, directory: Directory, stack: ExitStack) -> None:
        super().__init__(directory, stack)
        self._expected: list[str] = []
        self._drain: subprocess.Popen[bytes] | None = None
        self._straggler: int | None = None

    def finish(self) -> None:
        """Each worker that a flaky host has killed is a failure."""
        if "flaky" in self.plan.faults[0]:
            self.record.failures += [Failures((each.host,)) for each in self.events("obeyed", since=0.0)]
        super().finish()

    def check_end(self) -> None:
        """The report names the straggler and the link, and the straggler has kept its ranks."""
        super().check_end()
        report = (self.directory.checkpoints / "report.html").read_text(encoding="utf-8")
        if self._straggler is not None:
            host = host_name(self._straggler)
            self.check(f"on {host} cost about" in report, "the report does not name the straggler")
            self.check(any(each.host == host for each in self.events("final")), "the straggler was evicted")
        if "cut" in self.plan.faults[0]:
            self.check("the link between" in report, "the report does not name the link")

    def _start(self, fault: str, victims: dict[str, int], storage: ExitStack) -> None:
        action, _, victim = fault.partition("-")
        if action not in (*EVIDENCE, "usr2"):
            super()._start(fault, victims, storage)
            return
        node, (peer,) = victims[victim], self._training.keys() - victims.values()
        self.log(f"{action} {host_name(node)}")
        self.episode.killed |= self._training[node]
        if action in EVIDENCE:
            self._expected.append(EVIDENCE[action].format(host=host_name(node), peer=host_name(peer)))
        if action == "usr2":
            self._signaled.add(node)
            self._hosts.terminate(node, signal.SIGUSR2)
        elif action == "cut":
            self._hosts.network.connect_pair(node, peer, False)
            # A crash restarts the workers, and the launchers may then find the link before it fails a step.
            least = 0 if "crash" in self.episode.fault else 1
            self.record.failures.append(Failures((host_name(node), host_name(peer)), least))
        elif action == "drain":
            command = "procguard", "drain", host_name(node), f"--checkpoint-dir={self._checkpoint_dir}"
            prefix = self._hosts.network.prefix(None)
            self._drain = subprocess.Popen([*prefix, *command], env=base_environment())
        else:
            self._order(action, node)

    def _order(self, name: str, node: int) -> None:
        point, action = ORDERS[name]
        order = Order(
            action,
            from_step=self.step() + NAN_DELAY_STEPS if name == "nan" else 0,
            repeat=name not in AFTER_RESTART,
            started_after=time.monotonic() if name in AFTER_RESTART else 0.0,
        )
        publish(self.directory.host_order(host_name(node), point), order)
        if name == "slow":
            self._straggler = node
        elif name != "flaky":
            self.record.failures.append(Failures(() if name == "nan" else (host_name(node),)))

    def _settle(self) -> None:
        while self._expected:
            self.wait(lambda: re.search(self._expected[0], self._output()), f"the line {self._expected[0]!r}")
            if re.search("mismatch|suspend", self._expected.pop(0)):
                waited_s = time.monotonic() - self.events("obeyed")[0].time
                self.log(f"the deadlock was named after {waited_s:.0f} s")
                self.check(waited_s <= DEADLOCK_S_MAX, f"the deadlock lasted {waited_s:.0f} s")
        if drain := self._drain:
            self.wait(lambda: drain.poll() is not None, "procguard drain to exit")
            self.check(drain.returncode == 0, f"procguard drain exited with {drain.returncode}")
        super()._settle()
