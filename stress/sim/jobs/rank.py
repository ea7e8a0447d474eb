"""A simulated worker: a training script that drives the real ``Replica`` as documented."""

from __future__ import annotations

import signal
from random import Random
from typing import Any, Protocol, cast

from procguard.client.departure import DepartureFile
from procguard.client.step.replica import Replica
from procguard.client.writer_election import WriterElection
from procguard.exit_codes import code_for
from procguard.wire.messages import Cause, CauseKind, Provenance
from stress.sim.jobs.stage import Checkpoint, Node
from stress.sim.jobs.system import File
from stress.sim.member import Machine, TrainerProcess


class Parent(Protocol):
    """The agent that started a rank."""

    launcher: Node
    departure_file: File

    def stepped(self, worker: Rank, step: int) -> None: ...

    def worker_ended(self, worker: TrainerProcess) -> None: ...


class Rank(TrainerProcess):
    """One process of the training script.

    Attributes:
        attempt: equal on all ranks that were started together.
        has_completed: its training loop ended without a requested stop.
        has_stopped: its training loop ended on request.
        is_main: it saves the model after ``shutdown()``. None until then.
        exit_cause: how it exited.
    """

    def __init__(self, agent: Parent, local_rank: int, group_rank: int, provenance: Provenance) -> None:
        self.agent, self.cluster, self.local_rank = agent, agent.launcher.cluster, local_rank
        cluster = self.cluster
        self.attempt, self._provenance = provenance.attempt, provenance
        self.started_at = self.step_began_at = cluster.clock.now
        self.has_completed = self.has_stopped = self._handles_signals = False
        self.is_main: bool | None = None
        self.exit_cause: Cause | None = None
        self._script = cluster.plan.script
        machine, random = Machine(cluster.clock, agent.launcher.path), Random(cluster.random.random())
        super().__init__(
            cluster.world, machine, provenance.group, cluster.plan, random, agent.worker_ended, group_rank,
            provenance.attempt,
        )  # fmt: skip

    @property
    def step(self) -> int:
        return self.state[0]

    def die(self, cause: Cause = Cause(CauseKind.PROCESS_EXIT, signal=9), *, vanished: bool = False) -> None:  # noqa: B008
        if self.is_alive:
            self.exit_cause = cause
            self.cluster.invariants.rank_exits(self, cause)
            super().die(cause, vanished=vanished)

    def receive_signal(self, number: int) -> None:
        """Deliver a signal. A paused process receives it when it resumes."""

        def deliver() -> None:
            if number == signal.SIGTERM and self._handles_signals:
                self.ask_to_stop(self._script.stop_scope)
            else:
                self.die(Cause(CauseKind.PROCESS_EXIT, signal=number))

        self.world.clock.after(0.0, self.os_process.do, deliver)

    def _train(self) -> None:
        script, invariants = self._script, self.cluster.invariants
        self.task.sleep(script.start_s * self.random.uniform(0.2, 1.0))
        self.agent.launcher.await_lighthouse(self.task)
        self.departure = DepartureFile(cast("Any", self.agent.departure_file), self._provenance)
        process = self.hello.process._replace(host=f"node{self.agent.launcher.node}")
        self.hello = self.hello._replace(provenance=self.departure.provenance, process=process)
        self.client._requests.hello = self.hello
        replica = self._create_replica()
        self._handles_signals = bool(script.stop_scope)
        if script.save_every and (saved := self.cluster.checkpoint) is not None:
            self.weights = saved.weights
            replica.load_state_dict(saved.progress)
        self.has_completed = self._loop(replica)
        self.has_stopped = not self.has_completed
        invariants.loop_ended(self)
        if replica.steps_begun() and replica.participating_rank() == 0:
            self.task.sleep(script.save_s)
            self._save_checkpoint(replica)
        if script.calls_shutdown or self.has_stopped:
            self.is_main = replica._leaves_as_main = self._is_main_process(replica)
            replica.shutdown()
            self._handles_signals = False
        self.task.sleep(script.exit_s * self.random.uniform(0.2, 1.0))
        self.departure._record_clean_exit(self.attempt)
        self.pg.has_left = True
        self._exit(0 if self.has_completed else script.stopped_exit_code)

    def _is_main_process(self, replica: Replica) -> bool:
        """Follow ``TrainingManager.is_main_process``."""
        if self.group_rank or not replica.steps_begun():
            return not self.group_rank and self.name == "0"
        return WriterElection(cast("Any", replica)).is_first_alive()

    def _loop(self, replica: Replica) -> bool:
        """Train, and return whether training is complete."""
        script = self._script
        while replica.current_step() < script.steps:
            if replica.should_stop():
                return False
            commits, self.step_began_at = self.commits, self.world.clock.now
            self._step(replica)
            if self.commits == commits:
                continue
            self.agent.stepped(self, self.step)
            if self.step == script.stops_early_at:
                break
            if script.save_every and self.step % script.save_every == 0 and replica.participating_rank() == 0:
                self._save_checkpoint(replica)
        return not replica.should_stop()

    def _save_checkpoint(self, replica: Replica) -> None:
        if self.group_rank == 0:
            self.cluster.invariants.saves(self)
            self.cluster.checkpoint = Checkpoint(self.step, self.weights, replica.state_dict())

    def _raised(self, error: Exception) -> None:
        self.cluster.invariants.raised(self, error)
        if self.membership is not None:
            self.membership.report_uncaught(error)
        self._exit(code_for(error))

    def _exit(self, code: int) -> None:
        self.world.clock.after(0.0, self.die, Cause(CauseKind.PROCESS_EXIT, exit_code=code))
