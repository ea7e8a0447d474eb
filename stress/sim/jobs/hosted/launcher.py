"""A launcher that may host the lighthouse or wait as a spare. The loop is a copy of ``run_replicas``."""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from procguard.agent.discovery.hosting_thread import LINGER_S
from procguard.agent.discovery.hosting_types import Settings
from procguard.agent.node.loop import NodeLoop
from procguard.agent.node.machine import (
    AGENT_EXIT_GRACE_S,
    NodeMachine,
    is_spare_released,
    presence_after,
    spare_exit_code,
    unsaved_warning,
)
from procguard.errors import ProcGuardError, SignalException
from procguard.exit_codes import SIGNAL_BASE, code_for
from procguard.wire.node_list_messages import Presence
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from stress.sim.clock import Alarm
from stress.sim.jobs.agent import SHUTDOWN_TIMEOUT_S
from stress.sim.jobs.hosted.hosting import HostingLoop, HostingNode
from stress.sim.jobs.hosted.site import Site, address_of
from stress.sim.jobs.launcher import POLL_INTERVAL_S, Launcher
from stress.sim.jobs.plan import Start
from stress.sim.jobs.stage import Stage
from stress.sim.jobs.system import Queue
from stress.sim.network import Path
from stress.sim.tasks import Task

DIRECTORY = "/shared"
LIGHTHOUSE_START_S = (0.2, 0.5, 3.0)


class HostedLauncher(Launcher, HostingNode):
    """One launcher process, from its start to its exit.

    Attributes:
        has_rank: whether it is running the replica groups of ``node_rank``.
    """

    def __init__(
        self,
        cluster: Stage,
        node: int,
        path: Path,
        launch_id: str,
        site: Site,
        spawn_lighthouse: Callable[[HostedLauncher, int], None],
    ) -> None:
        super().__init__(cluster, node, path, launch_id)
        self.site, self.host, self._spawn_lighthouse = site, site.boot(node), spawn_lighthouse
        self.hosting: HostingLoop | None = None
        self.has_rank = False
        plan = cluster.plan
        fixed_address = None if plan.start is Start.DIRECTORY else address_of(0)
        launch = launch_id if fixed_address and plan.shares_launch_id else "launch"
        self.settings = Settings(
            self.name, self.host.address.host, launch, "command", "", "train", plan.nodes,
            node if fixed_address else None, fixed_address,
            hosts_fixed_address=fixed_address == self.host.address, timeout_s=plan.quorum_timeout_s,
        )  # fmt: skip
        self._starting: Alarm | None = None
        self._supervisor: Any = None

    def await_lighthouse(self, worker: Task) -> None:
        assert self.hosting is not None
        self.hosting.reported_directory = DIRECTORY
        while not self.hosting.is_ready:
            worker.sleep(POLL_INTERVAL_S)

    def start_lighthouse(self, after_epoch: int) -> None:
        self.stop_lighthouse()

        def start() -> None:
            if self._starting is alarm:
                self._spawn_lighthouse(self, after_epoch)
                self._task.wake()

        clock, random = self.cluster.clock, self.cluster.random
        delay_s = random.choice(LIGHTHOUSE_START_S) * random.uniform(0.5, 1.0)
        alarm = self._starting = clock.after(delay_s, self.os_process.do, start)

    def stop_lighthouse(self) -> None:
        if self.lighthouse is not None:
            self.cluster.kill_lighthouse(self.lighthouse)
        self.lighthouse = self._starting = None

    def die(self, *, vanished: bool = False) -> None:
        super().die(vanished=vanished)
        if self.hosting is not None:
            self.hosting.hang_up()

    def _run(self) -> None:
        if self.settings.hosts_fixed_address:
            self.start_lighthouse(0)
            self._task.wait_until(lambda: self.lighthouse is not None)
        directory = "" if self.cluster.plan.start is Start.SCRIPT else DIRECTORY
        hosting = self.hosting = HostingLoop(self, self.settings, directory)
        try:
            while (code := self._run_with_rank(hosting)) is None:
                self.cluster.line(f"{self.name}: resumes the job")
                hosting.close(Presence.LEAVING, 0.0)
                hosting = self.hosting = HostingLoop(self, self.settings, directory)
            presence, linger_s = presence_after(code), LINGER_S
        except ProcGuardError as error:
            self.cluster.line(f"{self.name}: {type(error).__name__}: {error}")
            code = SIGNAL_BASE + error.sigval if isinstance(error, SignalException) else code_for(error)
            presence, linger_s = Presence.LEAVING, 0.0
        self.has_rank = False
        self.cluster.invariants.launcher_exits(self, code)
        hosting.close(presence, linger_s)
        self.cluster.clock.after(0.0, self.die)

    def _run_with_rank(self, hosting: HostingLoop) -> int | None:
        while True:
            if (rank := self._wait_for_rank(hosting)) is None:
                assert hosting.state.outcome is not None
                return self._exit_as_spare(hosting.state.outcome)
            self.node_rank, self.has_rank = rank, True
            self.launch_id = self.launch_id if self.settings.fixed_address else hosting.state.job
            self._supervisor = SimpleNamespace(_inherited=None)
            self.cluster.line(f"{self.name}: is node {rank}")
            if (code := self._supervise()) is not None:
                return code
            self.has_rank = False
            self._stop_replaced_groups()
            if self.was_signaled:
                return SIGNAL_BASE + signal.SIGTERM

    def _exit_as_spare(self, outcome: OutcomeView) -> int | None:
        if (code := spare_exit_code(outcome)) and outcome.outcome is JobOutcome.FINISHED:
            self._perform(unsaved_warning(outcome, is_named_launch=False))
        return code

    def _wait_for_rank(self, hosting: HostingLoop) -> int | None:
        state = hosting.state
        while state.rank is None:
            hosting.check()
            if state.has_joined and is_spare_released(state, self.host.clock.now):
                break
            if isinstance(number := self.inbox.get(POLL_INTERVAL_S), int):
                raise SignalException("received a stop signal", number)
        return state.rank

    def _keeps_rank(self, node_machine: NodeMachine) -> bool:
        self._supervisor._machine, self._supervisor._plan = node_machine, self.job
        hosting = cast("Any", self.hosting)
        NodeLoop._follow(self._supervisor, hosting)
        return not NodeLoop._has_lost_rank(self._supervisor, hosting)

    def _stop_replaced_groups(self) -> None:
        clock, agents = self.cluster.clock, self.agents.values()
        deadline = clock.now + SHUTDOWN_TIMEOUT_S + AGENT_EXIT_GRACE_S
        for agent in agents:
            agent.receive_signal(signal.SIGHUP)
        while any(agent.is_alive for agent in agents):
            for agent in agents if clock.now >= deadline else ():
                clock.after(0.0, agent.die)
            self.inbox.get(POLL_INTERVAL_S)
        assert self._socket is not None
        self._socket.close()
        self.agents, self.inbox, self._directory = {}, Queue(), {}
