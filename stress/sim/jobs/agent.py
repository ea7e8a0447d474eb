"""A simulated elastic agent, which runs one replica group's workers on one node.

It uses the real state machine, rendezvous and launcher link. The loop that connects them is a
copy of the one in ``GroupLoop``.
"""

from __future__ import annotations

import signal
from contextlib import nullcontext
from math import inf
from types import SimpleNamespace
from typing import Any, cast

from procguard.agent.group import machine, messages
from procguard.agent.group.machine import GroupMachine
from procguard.agent.group.messages import Outcome, OutcomeKind
from procguard.agent.group.rendezvous_calls import RendezvousCalls
from procguard.agent.hangs.detector import HangDetector
from procguard.agent.link import GroupLink
from procguard.agent.plan import UNLIMITED_RESTARTS, GroupPlacement, JobPlan
from procguard.client.membership.lighthouse_client import LighthouseClient
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import LEAVE_TIMEOUT_S
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.node_options import NodeOptions
from procguard.client.rendezvous.rounds import Rendezvous, Round
from procguard.client.rendezvous.standalone import StandaloneRendezvous
from procguard.errors import LighthouseUnreachable, ProcGuardError
from procguard.exit_codes import DONE, FAILED, SIGNAL_BASE, code_for
from procguard.process.exits import Exit, ExitKind
from procguard.wire.listener_messages import IncarnationEnded, Joined, Joining
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Claim,
    Hello,
    Incarnation,
    LeaveReason,
    Process,
    Provenance,
    Welcome,
)
from procguard.wire.progress_messages import Report
from procguard.wire.rendezvous_messages import HostedReplica, RunLimits
from stress.sim.clock import Alarm
from stress.sim.jobs.rank import Rank
from stress.sim.jobs.stage import Node, Stage
from stress.sim.jobs.system import Queue, Socket
from stress.sim.listening import BOOT_LAST_S, SimListener, Status
from stress.sim.member import TrainerProcess
from stress.sim.tasks import OsProcess, Task

KEEP_ALIVE_S = 15.0
SHUTDOWN_TIMEOUT_S = 20.0
WHERE = "simulation:1"
_ALWAYS_READY: Any = SimpleNamespace(await_ready=lambda: "", stop=lambda: None)
_NO_EVENTS: Any = SimpleNamespace(duration=lambda name: nullcontext())


class _NodeMembership:
    """The agent's lighthouse membership, with the real client and listener."""

    def __init__(self, agent: Agent, observer: FailureObserver) -> None:
        cluster, self._agent, self._observer = agent.cluster, agent, observer
        self.token, number = cluster.random.randbytes(16), cluster.world.numbers()
        process = Process(agent.name, "boot", number, number)
        self._hello = Hello(f"rdzv/{agent.run_id}", agent.name, self.token, process)
        self.listener = SimListener(
            agent, cluster.network, agent.launcher.path, cluster.random, cluster.world.numbers,
            threaded=False, on_readable=lambda: agent.os_process.do(self._read),
        )  # fmt: skip
        self.listener.link.send(Joining(self._hello))
        self.client = LighthouseClient(agent.connect(), self._hello, WHERE, self._joined, cluster.clock)
        self._ready_at = cluster.clock.now + BOOT_LAST_S
        agent.memberships.append(self)
        self.client.join(cluster.plan.quorum_timeout_s)

    @property
    def incarnation(self) -> Incarnation:
        return self.client.incarnation

    def await_listener(self, timeout_s: float) -> None:
        assert Task.current is not None
        Task.current.wait_until(lambda: False, self._ready_at)

    def leave(self, step: int, reason: LeaveReason = LeaveReason.UNSTATED) -> None:
        if not self.client._leaving:
            self.client.leave(step, LEAVE_TIMEOUT_S, reason)
            self.listener.close()

    def _joined(self, welcome: Welcome) -> None:
        hello = self._hello._replace(claim=Claim(welcome.incarnation, None), epoch=welcome.epoch)
        self.listener.link.send(Joined(hello, welcome.notice_port, welcome.seq, welcome.settings, ""))

    def _read(self) -> None:
        for message in self.listener.link.receive() or ():
            if isinstance(message, IncarnationEnded):
                self._observer.on_evicted(message.epoch, message.incarnation, message.cause)


class Agent:
    """One run of an agent. It can fail alone, as its thread does after an internal error."""

    cluster: Stage
    launcher: Node
    os_process: OsProcess
    name: str
    run_id: str

    def __init__(self, launcher: Node, job: JobPlan, placement: GroupPlacement) -> None:
        cluster = self.cluster = launcher.cluster
        self.launcher, self.group, self._placement = launcher, str(placement.replica), placement
        self.name = f"agent{self.group}.{placement.node_rank}#{cluster.world.numbers()}"
        self.run_id = f"train-replica{self.group}"
        self.os_process, self.status = OsProcess(cluster.clock), Status()
        self.is_stopped = False
        self.cause: Cause | None = None
        self.workers: list[Rank] = []
        self.memberships: list[_NodeMembership] = []
        self.departure_file = launcher.file(f"{self.group}.departure")
        self.link, self._is_rank_assigned = GroupLink(self.group), job.is_rank_assigned
        self._machine, self._inbox = GroupMachine(job), Queue()
        self._steps = HangDetector(None, cluster.clock.now)
        self._round = Round(0, 0, 0, (), "", 0)
        self._outcome: Outcome | None = None
        self._failure_code = FAILED
        self._kill_alarm: Alarm | None = None
        self._is_stopping = self._handles_signals = False
        self._sockets: list[Socket] = []
        self._task = Task(self.os_process, self._run, self._raised)

    @property
    def is_alive(self) -> bool:
        return not self.os_process.dead

    def connect(self) -> Socket:
        self._sockets.append(Socket(self.cluster.network, self.launcher.path))
        return self._sockets[-1]

    # --- External events ---

    def receive_signal(self, number: int) -> None:
        def deliver() -> None:
            if self._handles_signals:
                self._inbox.put(messages.Signaled(number))
            else:
                self.die(-number)

        self.cluster.clock.after(0.0, self.os_process.do, deliver)

    def die(self, code: int = -signal.SIGKILL, *, vanished: bool = False) -> None:
        """Exit and kill the workers. A negative ``code`` stands for a signal."""
        if not self.is_alive:
            return
        self.cluster.line(f"{self.name}: exits with {code}")
        self.os_process.die()
        for worker in self.workers:
            worker.die(vanished=vanished)
        for socket in self._sockets:
            socket.close()
        kind = CauseKind.PROCESS_EXIT
        self.cause = Cause(kind, signal=-code) if code < 0 else Cause(kind, exit_code=code)
        for membership in self.memberships:
            membership.client.close()
            membership.listener.link.close()
            membership.listener.kill() if vanished else membership.listener.wake()
        self.launcher.inbox.put((self.group, code))

    def stepped(self, worker: Rank, step: int) -> None:
        self._steps.on_report(Report(worker.number, step))
        self.os_process.do(self._report)

    def worker_ended(self, worker: TrainerProcess) -> None:
        self._inbox.put(worker)

    # --- Main thread ---

    def _run(self) -> None:
        self._task.sleep(self.cluster.random.uniform(0.1, 0.4))
        self._calls = RendezvousCalls(self._rendezvous(), _ALWAYS_READY, self._inbox.put, _NO_EVENTS)
        self._handles_signals = True
        self._step(messages.Ready())
        while self._outcome is None:
            self._report()
            self._take(self._inbox.get())
        outcome, error = self._outcome, self._calls.error
        has_final_result = outcome.ending is not OutcomeKind.SIGNALED and not isinstance(
            error, LighthouseUnreachable
        )
        self.link.report(self._round.number, self._steps.last_step, has_final_result=has_final_result)
        self._calls.end(outcome)
        if outcome.signal is not None:
            self._exit(SIGNAL_BASE + outcome.signal)
        elif error is not None:
            raise error
        else:
            self._exit(DONE if outcome.ending is OutcomeKind.SUCCEEDED else self._failure_code)

    def _rendezvous(self) -> Rendezvous:
        plan, placement = self.cluster.plan, self._placement
        if placement.nodes == 1:
            return StandaloneRendezvous(self.run_id, plan.workers, UNLIMITED_RESTARTS)
        options = NodeOptions(
            self.run_id,
            self.name,
            f"node{self.launcher.node_rank}",
            plan.workers,
            RunLimits(placement.nodes, placement.nodes, 0.0, UNLIMITED_RESTARTS),
            placement.node_rank,
            join_timeout_s=plan.quorum_timeout_s,
            connect_timeout_s=plan.quorum_timeout_s,
            keep_alive_s=KEEP_ALIVE_S,
            replica=HostedReplica("train", self.group, plan.quorum_timeout_s),
            waits_as_spare=self._is_rank_assigned,
        )
        return LighthouseRendezvous(
            options, WHERE, lambda observer: cast("Any", _NodeMembership(self, observer)), self.connect, {}
        )

    def _report(self) -> None:
        if self._outcome is None:
            self.link.report(self._round.number, self._steps.last_step)

    def _take(self, event: messages.Event | Rank) -> None:
        self._machine.observed = messages.Observed(
            has_stepped=self._steps.last_step is not None, has_job_ended=self.link.has_job_ended
        )
        if isinstance(event, Rank):
            self._worker_exited(event)
        elif isinstance(event, messages.Joined):
            ranks = {worker.number: worker.group_rank for worker in self.workers}
            stalled = self._steps.begin_round(event.round.restart_count, ranks, list(ranks.values()))
            self._step(messages.Joined(event.round, stalled))
        else:
            self._step(event)

    def _worker_exited(self, worker: Rank) -> None:
        cause = worker.exit_cause
        assert cause is not None
        code = SIGNAL_BASE + cause.signal if cause.signal else cause.exit_code
        if code and self._machine.phase is machine.Phase.RUNNING:
            self._failure_code = code
        kind = ExitKind.ERROR if code else ExitKind.CLEAN
        self._step(messages.WorkerExited(worker.local_rank, Exit(kind, cause.exit_code, text=str(cause))))
        self._check_stopped()

    def _step(self, event: messages.Event) -> None:
        for effect in self._machine.step(event):
            match effect:
                case messages.Join():
                    self._calls.join()
                case messages.StartWorkers():
                    self._start(effect.round)
                case messages.StopWorkers():
                    self._stop(effect)
                case messages.ReportFailure():
                    self._calls.report_failure(effect.text, effect.kind)
                case messages.Leave():
                    self._calls.leave(has_failed=effect.has_failed)
                case messages.AwaitOthers():
                    self._calls.await_others(inf)
                case messages.Log():
                    self.cluster.line(f"{self.name}: {effect.text}")
                case messages.End():
                    self.cluster.line(f"{self.name}: {effect.outcome.ending.name} {effect.outcome.text}")
                    self._outcome = effect.outcome

    def _start(self, round_: Round) -> None:
        self._round, self._failure_code, size = round_, FAILED, self.cluster.plan.workers
        attempt = f"{self.run_id}#{round_.restart_count} {round_.master_port}"
        provenance = Provenance(self.launcher.launch_id, self.group, attempt, round_.restart_count > 0)
        self.workers = [Rank(self, at, round_.group_rank * size + at, provenance) for at in range(size)]
        for worker in self.workers:
            self.cluster.invariants.rank_starts(worker)

    def _stop(self, stop: messages.StopWorkers) -> None:
        for worker in self.workers:
            if worker.is_alive:
                self.cluster.invariants.terminates(worker, stop.reason)
                worker.receive_signal(stop.signal or signal.SIGTERM)
        if not self._is_stopping:
            self._is_stopping = True
            self._kill_alarm = self.cluster.clock.after(SHUTDOWN_TIMEOUT_S, self.os_process.do, self._kill)
        self._check_stopped()

    def _kill(self) -> None:
        for worker in self.workers if self._is_stopping else ():
            worker.die()

    def _check_stopped(self) -> None:
        if self._is_stopping and not any(worker.is_alive for worker in self.workers):
            self._is_stopping = False
            self.cluster.clock.cancel(self._kill_alarm)
            self._inbox.put(messages.WorkersStopped())

    def _raised(self, error: Exception) -> None:
        self.cluster.line(f"{self.name}: {type(error).__name__}: {error}")
        if not isinstance(error, ProcGuardError):
            self.cluster.invariants.bug(error)
        self._exit(code_for(error))

    def _exit(self, code: int) -> None:
        self.cluster.clock.after(0.0, self.die, code)
