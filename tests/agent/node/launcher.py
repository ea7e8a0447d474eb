"""Connects a node's state machine to a lighthouse with simulated trainers."""

from __future__ import annotations

from procguard.agent.node.machine import AgentStatus, Exit, NodeMachine
from procguard.agent.plan import JobPlan
from procguard.lighthouse.events import SendMessage
from procguard.report.console.events import Log
from procguard.wire.messages import LeaveReason
from procguard.wire.outcome_messages import Departure, LaunchStatus
from tests.lighthouse.trainer import JOB


class Launcher:
    """The launcher's state machine, connected to a simulated job. It records the actions that it requests."""

    def __init__(self, job, groups="ab", launch="first", nodes=1, **options):
        self.job, self.effects, self.exit_code, self.is_connected = job, [], None, True
        plan = JobPlan(nodes, nodes, 1, run_id=JOB, launch_id=launch, replicas=2, **options)
        self.core = NodeMachine(plan, groups, job.now)

    def step(self):
        if self.exit_code is not None:
            return
        for effect in self.job.send(b"launcher", self.core.report()) if self.is_connected else ():
            if isinstance(effect, SendMessage) and isinstance(effect.message, LaunchStatus):
                self.core.receive(effect.message, self.job.now)
        for effect in self.core.step(self.job.now):
            self.effects.append(effect)
            if isinstance(effect, Exit):
                self.exit_code = effect.code

    def agent_exits(self, group, code=0, *, has_final_result=True, reason=None, step=None, is_main=None):
        departure = Departure(group, reason, step, "#0", is_main=is_main) if reason else None
        self.core.observe(group, AgentStatus(1, step, has_final_result, departure))
        self.core.agent_exited(group, code, "it exited")

    def count(self, effect):
        return self.effects.count(effect)

    @property
    def console(self):
        return "\n".join(effect.text for effect in self.effects if isinstance(effect, Log))


def run(*launchers, seconds=1.0):
    for _ in range(int(seconds * 4)):
        for launcher in launchers:
            launcher.step()
        launchers[0].job.advance(0.25)


def start_training(*launchers, launch_ids=("first", "first")):
    job = launchers[0].job
    run(*launchers)
    for name, launch in zip("ab", launch_ids, strict=True):
        job.start(name, launch=launch)
    job.train("a", "b", until=40)
    run(*launchers)


def two_nodes(job, ids=("first", "other")):
    return [
        Launcher(job, group, launch, nodes=2, node_rank=rank)
        for rank, (group, launch) in enumerate(zip("ab", ids, strict=True))
    ]


def leave_and_exit(launcher, group, reason=LeaveReason.FINISHED, code=0, is_main=None):
    if launcher.is_connected:
        launcher.job.finish(group, reason, is_main)
    launcher.agent_exits(group, code, reason=reason, step=launcher.job.trainer(group).step, is_main=is_main)
