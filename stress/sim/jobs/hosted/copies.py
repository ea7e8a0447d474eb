"""A launcher with the job's command, which was started on a copy of its checkpoint directory."""

from __future__ import annotations

from procguard.agent.discovery.hosting import LAPSED_S
from stress.sim.jobs.hosted.hosting import HostingLoop, HostingNode
from stress.sim.jobs.hosted.launcher import HostedLauncher
from stress.sim.jobs.launcher import POLL_INTERVAL_S
from stress.sim.network import Path
from stress.sim.tasks import Task

DEADLINE_S = 2 * LAPSED_S


class CopyLauncher(HostingNode):
    """Checks ``own-job``, and exits when it would start a job of its own."""

    def __init__(self, original: HostedLauncher, node: int, path: Path) -> None:
        super().__init__(original.cluster, node, path, original.launch_id)
        self.site, self.host = original.site, original.site.boot(node)
        self.host.mount.switch_to_copy()
        self._settings = original.settings._replace(token=self.name, host=self.host.address.host)
        Task(self.os_process, self._run, self.cluster.invariants.bug)

    def start_lighthouse(self, after_epoch: int) -> None:
        self.cluster.line(f"{self.name}: starts a job of its own")

    def stop_lighthouse(self) -> None:
        """Do nothing, because the second job is not simulated."""

    def _run(self) -> None:
        hosting, clock = HostingLoop(self, self._settings, "/copy"), self.cluster.clock
        deadline = clock.now + DEADLINE_S
        while not hosting.state.is_serving and clock.now < deadline:
            self.inbox.get(POLL_INTERVAL_S)
        if not hosting.state.is_serving:
            self.cluster.findings.report("own-job", f"{self.name} does not start a job in its copy")
        hosting.hang_up()
        clock.after(0.0, self.os_process.die)
