"""One rank of a replica: its machine and the trainer processes that run on it in succession.

A trainer is the real ``Replica``, with its formation, fence, requests and listener supervisor. The model is
one number, into which each committed step mixes the reduced gradient. Two replicas hold the same state if and
only if their numbers are equal.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from math import inf
from random import Random
from typing import Any, Protocol, cast

from procguard.client.departure import DepartureFile
from procguard.client.group.client import VoteWait
from procguard.client.membership.diagnosis import ATTEMPT_INTERVAL_S, CONNECT_ATTEMPTS, Diagnostics
from procguard.client.membership.lighthouse_client import LighthouseClient
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import LEAVE_TIMEOUT_S, LISTENER_TIMEOUT_S, Membership
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.client.step.state_check import StateCheck
from procguard.errors import ReplicaGroupLost
from procguard.wire.diagnosis_messages import Abort, Diagnose
from procguard.wire.listener_messages import InQuorum, Joined, Joining, UncaughtError
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Claim,
    Divergence,
    Hello,
    Incarnation,
    LeaveReason,
    Notice,
    Participant,
    Phase,
    Process,
    Quorum,
    QuorumId,
    Regroup,
    StopScope,
    Welcome,
)
from stress.sim.clock import VirtualClock
from stress.sim.collective import Fabric, Gradient, SimCheckpoints, SimGroup
from stress.sim.gray import GrayKind
from stress.sim.groups import HOST, GroupEnd, GroupNetworks
from stress.sim.listening import BOOT_LAST_S, SimListener, SimListenerSupervisor, Status
from stress.sim.network import MemberEnd, Network, Path
from stress.sim.tasks import OsProcess, Task, TaskWorker

EXIT_VISIBLE_MIN_S, EXIT_VISIBLE_MAX_S = 0.0002, 0.002
CONNECT_TIMEOUT_S = 60.0
LATE_TIMEOUTS = 1.5
SLOWER_S_MAX = 0.5
"""A slow step stays within the progress timeout."""
SAVING_S = 2.5
"""The time that a replica takes to write its last checkpoint."""
EVALUATION_S = 0.2
"""The duration of the occasional evaluation between steps."""
KILLED = Cause(CauseKind.PROCESS_EXIT, signal=9)
TERMINATED = Cause(CauseKind.PROCESS_EXIT, signal=15)
RAISED = Cause(CauseKind.PROCESS_EXIT, exit_code=1)
_MODULUS = (1 << 61) - 1


class Plan(Protocol):
    """The trainer settings of a schedule."""

    @property
    def min_replicas(self) -> int: ...

    @property
    def step_s(self) -> float: ...

    @property
    def timeout_s(self) -> float: ...

    @property
    def quorum_timeout_s(self) -> float: ...

    @property
    def progress_timeout_s(self) -> float: ...

    @property
    def check_state_every(self) -> int: ...

    @property
    def evaluate_every(self) -> int: ...

    @property
    def ranks(self) -> int: ...

    def can_stand(self, name: str) -> bool: ...

    def job_of(self, name: str) -> str: ...


class Checker(Protocol):
    """The observer of trainer events, implemented by the invariants."""

    def begins(self, process: TrainerProcess, quorum: Quorum) -> None: ...

    def took(self, process: TrainerProcess, seconds: float, committed: bool) -> None: ...

    def stops(self, process: TrainerProcess) -> None: ...

    def joined(self, process: TrainerProcess, incarnation: Incarnation) -> None: ...

    def notified(self, process: TrainerProcess, notice: Notice) -> None: ...

    def received(self, process: TrainerProcess, epoch: int, notices: tuple[Notice, ...]) -> None: ...

    def configures(self, process: TrainerProcess, quorum_id: int) -> None: ...

    def aborts(self, process: TrainerProcess, quorum_id: int) -> None: ...

    def contributes(self, process: TrainerProcess, quorum_id: int) -> None: ...

    def applies(self, process: TrainerProcess, steps: set[int]) -> None: ...

    def commits(self, process: TrainerProcess, quorum_id: int) -> None: ...

    def diverged(self, process: TrainerProcess, divergence: Divergence) -> None: ...

    def raised(self, process: TrainerProcess, error: Exception) -> None: ...

    def line(self, text: str) -> None: ...


class World:
    """The state that all trainers of a job share.

    Args:
        fabrics: One per group rank, because a rank communicates only with the same rank of its peers.
        group_networks: The servers of groups with several ranks.
    """

    def __init__(
        self,
        clock: VirtualClock,
        network: Network,
        fabrics: Sequence[Fabric],
        group_networks: GroupNetworks,
        numbers: Callable[[], int],
        checker: Checker,
    ) -> None:
        self.clock = clock
        self.network = network
        self.fabrics = fabrics
        self.group_networks = group_networks
        self.numbers = numbers
        self.checker = checker


class Machine:
    """The host of a rank. It tracks when a fault last could have delayed its heartbeats."""

    def __init__(self, clock: VirtualClock, path: Path) -> None:
        self.path = path
        self._clock = clock
        self._faults = 0
        self._held = 0
        self._free_since = 0.0
        self._disturbed_at = 0.0
        self._paused_until = -inf
        self._listener_down_until = -inf
        self.lossless_since = 0.0
        path.disturb = self.disturb
        path.lost_packet = self._lost_packet

    def _lost_packet(self) -> None:
        self.lossless_since = self._clock.now

    def disturb(self) -> None:
        """Record a momentary fault."""
        self._disturbed_at = self._clock.now

    def paused(self, length_s: float) -> None:
        """Record a short pause, which counts as a fault only while the listener is down."""
        self._paused_until = self._clock.now + length_s
        if self._clock.now < self._listener_down_until:
            self.disturb()

    def listener_died(self) -> None:
        """Record a listener crash, which counts as a fault only while the trainer is paused."""
        self._listener_down_until = self._clock.now + 2 * BOOT_LAST_S
        if self._clock.now < self._paused_until:
            self.disturb()

    def hold(self, change: int) -> None:
        """Record that a connection is blocked (1) or released (-1). Only two at once count as a fault."""
        if self._held == 1 and change > 0:
            self.count_fault(1)
        self._held += change
        self._free_since = self._clock.now
        if self._held == 1 and change < 0:
            self.count_fault(-1)

    @property
    def free_since(self) -> float:
        """The time since which no connection has been blocked."""
        return self._clock.now if self._held else self._free_since

    def count_fault(self, change: int) -> None:
        """Record the start (1) or end (-1) of a fault."""
        self._faults += change
        self.disturb()

    @property
    def healthy_since(self) -> float:
        """The time since which the machine has been scheduled and connected within the delay bound."""
        troubled = self._faults or self.path.stuck_streams
        return self._clock.now if troubled else self._disturbed_at


class SimMembership:
    """``client.membership`` on simulated parts, with the real client and supervisor."""

    def __init__(self, process: TrainerProcess, observer: FailureObserver) -> None:
        self.replica_id = process.name
        self.group_rank = process.group_rank
        self.group_world_size = process.plan.ranks
        self.can_reuse_quorum = process.plan.can_stand(process.name)
        self._group: GroupEnd | None = None
        self._group_loss: ReplicaGroupLost | None = None
        self._process = process
        self._observer = observer
        self._supervisor = SimListenerSupervisor(
            process.os_process, self._start_thread, self._start_process, self
        )
        self._client = process.client
        process.membership = self
        self._supervisor.start_listeners(Joining(process.hello))
        self._client.join(CONNECT_TIMEOUT_S)
        if self.group_world_size > 1:
            self._group = GroupEnd(
                self.replica_id, self.group_rank, process.world.group_networks, self._find_group, self._client
            )
        self._probed: tuple[str, ...] = ()
        self._diagnostics = Diagnostics(
            process.hello.token, self._supervisor.send, self._probe, self._run_probe
        )
        self._supervisor.diagnose, self._supervisor.abort = self._diagnose, self._abort
        self._supervisor.start()

    @property
    def incarnation(self) -> Incarnation:
        return self._client.welcome.incarnation

    @property
    def supervisor(self) -> SimListenerSupervisor:
        return self._supervisor

    @property
    def listening_pids(self) -> list[int]:
        return self._supervisor.listening_pids

    def quorum(self, asks: Participant, timeout_s: float, *, can_reuse: bool = False) -> Quorum:
        supervisor = self._supervisor
        asked_at = self._process.world.clock.now
        supervisor.await_settled(asked_at + LISTENER_TIMEOUT_S)
        epoch = self._client.epoch
        if self._group is not None:
            formed = self._group.client.quorum(asks, epoch, timeout_s, can_reuse=can_reuse)
            quorum, epoch = formed.quorum, formed.epoch
        else:
            quorum = self._client.quorum(
                asks,
                timeout_s,
                lambda: supervisor.incarnation_end,
                get_stop_scope=lambda: self._process.status.stop_scope,
            )
            epoch = self._client.epoch
        if not quorum.is_trial:
            supervisor.in_quorum(InQuorum(epoch, quorum.claim), asked_at)
        return quorum

    def is_lease_valid(self) -> bool:
        return self._supervisor.is_lease_valid()

    @property
    def is_lighthouse_unreachable(self) -> bool:
        return self._supervisor.is_lighthouse_unreachable

    def vote(self, round: int, commits: bool, timeout_s: float, wait: VoteWait | None = None) -> bool:
        if self._group is None:
            return commits
        return self._group.client.vote(self.incarnation, round, commits, timeout_s, wait)

    def check_group(self) -> None:
        if self._group_loss is not None:
            raise self._group_loss

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        self._supervisor.call_later(delay_s, call)

    def update_status(
        self,
        *,
        phase: Phase | None = None,
        progress: int | None = None,
        step: int | None = None,
        stop_scope: StopScope | None = None,
    ) -> None:
        self._process.status.write(phase=phase, progress=progress, step=step, stop_scope=stop_scope)

    def update_vitals(self, compute_us: int, nonfinite_steps: int) -> None:
        self._process.status.vitals = compute_us, nonfinite_steps

    def _diagnose(self, request: Diagnose) -> None:
        if request.addresses:  # there is no stack to report
            self._probed = request.addresses
            self._diagnostics.receive(request)

    def _probe(self, handles: Sequence[str]) -> tuple[str, ...]:
        return self._process.pg.fabric.unreachable(self.replica_id, handles)

    def _run_probe(self, probe: Callable[[], None]) -> None:
        if self._probe(self._probed):
            self._process.world.clock.after(
                CONNECT_ATTEMPTS * ATTEMPT_INTERVAL_S, self._process.os_process.do, probe
            )
        else:
            probe()

    def _abort(self, abort: Abort) -> None:
        self._process.checker.line(f"{self._process.label}: told to abort {abort.quorum_id}: {abort.reason}")
        self._process.is_evicted_or_aborted = True
        cast("Any", self._observer).aborted(abort)

    def report_uncaught(self, error: BaseException) -> None:
        self._supervisor.send(UncaughtError(type(error).__name__))

    def record_leave_reason(self, reason: LeaveReason, step: int) -> None:
        self._process.departure.record(reason, step)

    def leave(
        self, step: int, reason: LeaveReason = LeaveReason.UNSTATED, is_main: bool | None = None
    ) -> None:
        is_main = self._process.departure.record(reason, step, is_main)[1]
        if self._group is not None:
            self._group.close()
        self._client.leave(step, LEAVE_TIMEOUT_S, reason, is_main)
        self._supervisor.close()
        self._client.close()

    def detach(self) -> None:
        """Do nothing, because simulated processes do not fork."""

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        self._observer.on_peers_failed(epoch, notices)
        self._process.checker.received(self._process, epoch, notices)

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        self._process.checker.line(f"{self._process.label}: notified that {incarnation} has ended: {cause}")
        self._process.is_evicted_or_aborted = True
        Membership.on_evicted(cast("Membership", self), epoch, incarnation, cause)

    def excluded(self, quorum_id: QuorumId) -> None:
        self._process.checker.line(f"{self._process.label}: excluded by {quorum_id}")
        self._process.is_evicted_or_aborted = True
        self._observer.excluded(quorum_id)

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        named = f"{regroup.quorum_id}, formation {regroup.formation}"
        self._process.checker.line(f"{self._process.label}: regroups at step {regroup.at_step}: {named}")
        self._process.regrouped = max(self._process.regrouped, regroup.order)
        self._observer.on_quorum_invalidated(regroup)

    def on_new_incarnation(self, welcome: Welcome) -> None:
        self._process.checker.joined(self._process, welcome.incarnation)
        self._supervisor.joined(self._make_joined_message(welcome))

    def _make_joined_message(self, welcome: Welcome) -> Joined:
        hello = self._process.hello._replace(claim=Claim(welcome.incarnation, None), epoch=welcome.epoch)
        serves = self.group_world_size > 1 and self.group_rank == 0
        return Joined(hello, welcome.notice_port, welcome.seq, welcome.settings, HOST if serves else "")

    def _find_group(self, timeout_s: float) -> tuple[str, int] | None:
        host, _, port = self._client.lookup(timeout_s, lambda: self._supervisor.incarnation_end).rpartition(
            ":"
        )
        return (host, int(port)) if host else None

    def hang_up(self) -> None:
        """Close the group connection after the process has died."""
        if self._group is not None:
            self._group.hang_up()

    def _start_thread(self) -> SimListener:
        return self._start(threaded=True)

    def _start_process(self) -> SimListener:
        return self._start(threaded=False)

    def _start(self, *, threaded: bool) -> SimListener:
        process, supervisor = self._process, self._supervisor
        listener = SimListener(
            process,
            process.world.network,
            process.machine.path,
            process.random,
            process.world.numbers,
            threaded=threaded,
            on_readable=supervisor._wake,
            open_server=process.world.group_networks.open,
        )
        process.listeners.append(listener)
        return listener


class TrainerProcess:
    """One trainer process, from start to exit.

    Attributes:
        key: The replica's name, plus the rank in a group of several.
        is_evicted_or_aborted: Whether it was notified of its eviction, its exclusion or an abort.
        weights: The model, as one number.
    """

    def __init__(
        self,
        world: World,
        machine: Machine,
        name: str,
        plan: Plan,
        random: Random,
        ended: Callable[[TrainerProcess], None],
        group_rank: int = 0,
        group_run: str = "",
    ) -> None:
        self.world, self.machine, self.name, self.plan, self.random = world, machine, name, plan, random
        self.checker = world.checker
        self.number = world.numbers()
        self.group_rank = group_rank
        self.key = key_of(name, group_rank, plan.ranks)
        self.label = f"{self.key}#{self.number}"
        self.os_process = OsProcess(world.clock)
        self.status = Status()
        self.is_stopped = False
        self.cause: Cause | None = None
        self.is_evicted_or_aborted = False
        self.has_left = False
        self.departure = DepartureFile(None, None)
        self.regrouped = (0, 0)
        """The last standing quorum formation whose members were told to request a new quorum."""
        self.stops = ""
        """The scope of the stop that this process requested: "group" or "job"."""
        self.asked_to_stop_at = inf
        self.last_step = inf
        """The step after which the training loop ends without announcing it."""
        self.hangs_until = 0.0
        self.shrinks_until = 0.0
        self.extra_collectives = 0
        self.is_edited = False
        """Whether it runs an edited script, whose collectives do not match those of its peers."""
        self.weights = self.number
        self.commits = 0
        self.last_commit_at = -1.0
        self.first_joined_at = inf
        self.incarnations: list[Incarnation] = []
        self.listeners: list[SimListener] = []
        self.membership: SimMembership | None = None
        self.replica: Replica | None = None
        self._ended = ended
        self._is_gone = False
        self._holds = 0
        self._transport = MemberEnd(world.network, machine.path, self._frames_came)
        self._transport.waiting = self._wait_for_frames
        self._waits: Task | None = None
        self.hello = Hello(
            plan.job_of(name), name, random.randbytes(16), Process(name, "boot", self.number, self.number),
            group_rank, plan.ranks, group_run, None, b"", "", 0, plan.min_replicas, plan.progress_timeout_s,
        )  # fmt: skip
        self.client = LighthouseClient(
            self._transport,
            self.hello,
            "simulation:1",
            self._new_incarnation,
            world.clock,
            self._heartbeats_lost,
        )
        handle = self.label
        fabric = world.fabrics[group_rank]
        self.pg = SimGroup(fabric, self.os_process, handle, plan.timeout_s, name)
        self.pg.aborting = lambda quorum_id: self.checker.aborts(self, quorum_id)
        self.pg.configuring = lambda quorum_id: self.checker.configures(self, quorum_id)
        self._checkpoints = SimCheckpoints(fabric, self.os_process, f"state of {handle}", name)
        self.task = Task(self.os_process, self._train, self._raised)

    @property
    def is_alive(self) -> bool:
        return not self._is_gone

    @property
    def loop_is_over(self) -> bool:
        """Whether the training loop has reached ``last_step``."""
        return self.replica is not None and self.replica.current_step() >= self.last_step

    @property
    def state(self) -> tuple[int, int]:
        """The current step, and the quorum in which it was committed."""
        progress = self.replica._state.progress if self.replica is not None else None
        return (progress.step, progress.committed_in) if progress else (0, 0)

    @property
    def fence_current(self) -> Quorum | None:
        """The quorum that the fence considers current."""
        return self.replica._abort._fence.current if self.replica is not None else None

    # --- Faults ---

    def die(self, cause: Cause = KILLED, *, vanished: bool = False) -> None:
        """End the process. Unless the machine vanished, its sockets close and its listener sees the exit."""
        if self._is_gone:
            return
        self._is_gone = True
        self.os_process.die()
        supervisor = self.membership.supervisor if self.membership else None
        listeners = supervisor.listeners() if supervisor else []
        if supervisor:
            supervisor.drop()
        for listener in self.listeners:
            if listener.pid is None or vanished:
                listener.kill() if listener.pid else listener.hang_up()
        for listener in listeners:
            listener.link.close()
        self.client.close()
        if self.membership is not None:
            self.membership.hang_up()
        self._ended(self)
        if not vanished:
            delay_s = self.random.uniform(EXIT_VISIBLE_MIN_S, EXIT_VISIBLE_MAX_S)
            self.world.clock.after(delay_s, self._reveal_exit, cause)

    def kill_listeners(self) -> None:
        """Simulate SIGKILL of the listener processes."""
        self.machine.listener_died()
        for listener in self.listeners:
            if listener.pid is not None and not listener.is_over:
                listener.kill()

    def stop(self, *, listeners: bool, by_signal: bool = True) -> None:
        """Stop scheduling the process, because of SIGSTOP or an overloaded machine."""
        self._holds += 1
        self.is_stopped = self.is_stopped or by_signal
        self.os_process.stop()
        if listeners:
            for listener in self.listeners:
                listener.os_process.stop()

    def resume(self) -> None:
        self._holds -= 1
        if self._holds:
            return
        self.is_stopped = False
        self.os_process.resume()
        for listener in self.listeners:
            listener.os_process.resume()

    def shrink(self, until: float) -> None:
        """Request shrink-only quorums until the given time."""
        self.shrinks_until = until

    def ask_to_stop(self, scope: str) -> None:
        """Simulate a signal that gracefully stops the group or the whole job."""
        self.stops = scope
        if self.replica is not None:
            self.replica.request_stop(cast("Any", scope))

    def end_at(self, step: int) -> None:
        """End the training loop after ``step`` steps."""
        self.last_step = min(self.last_step, step)

    def hang(self, until: float) -> None:
        """Block the training loop until the given time, while the other threads keep running."""
        self.hangs_until = until

    def _reveal_exit(self, cause: Cause) -> None:
        self.cause = cause
        for listener in self.listeners:
            if listener.pid is not None:
                listener.wake()

    # --- Training loop ---

    def _create_replica(self) -> Replica:
        rules = StepOptions(
            min_replica_size=self.plan.min_replicas,
            use_async_quorum=True,
            world_size_mode=WorldSizeMode.DYNAMIC,
            init_sync=True,
            timeout=timedelta(seconds=self.plan.timeout_s),
            quorum_timeout=timedelta(seconds=self.plan.quorum_timeout_s),
            quorum_retries=0,
            max_retries=None,
        )
        replica = Replica(
            rules, self.name, "host", cast("Any", self.pg), cast("Any", self._checkpoints),
            self._load, self._save, self._join, lambda name: TaskWorker(self.os_process),
            StateCheck(self.plan.check_state_every, heal_on_divergence=True), self.world.clock,
        )  # fmt: skip
        self.replica = replica
        replica.on_failure(lambda notice: self.checker.notified(self, notice))
        replica.on_divergence(lambda divergence: self.checker.diverged(self, divergence))
        return replica

    def _train(self) -> None:
        replica = self._create_replica()
        if self.stops:
            self.ask_to_stop(self.stops)
        while not (replica.should_stop() or self.loop_is_over):
            if self.plan.evaluate_every and replica.current_step() % self.plan.evaluate_every == 0:
                self.task.sleep(EVALUATION_S)
            self._step(replica)
        self.checker.stops(self)
        if not self.loop_is_over:  # otherwise peers that began another step would wait for it
            self.task.sleep(SAVING_S)
        replica.shutdown()
        self.has_left = True
        self.world.clock.after(0.0, self.die, Cause(CauseKind.PROCESS_EXIT, exit_code=0))

    def _step(self, replica: Replica) -> None:
        clock = self.world.clock
        began_at = clock.now
        replica.start_quorum(shrink_only=began_at < self.shrinks_until)
        if replica._round is not None and replica._round.standing and replica._round.quorum is not None:
            self.checker.begins(self, replica._round.quorum)
        self.task.sleep(self.plan.step_s * self.random.uniform(0.8, 1.2))
        self._apply_gray_failure(replica)
        if self.hangs_until > clock.now:
            self.task.sleep(self.hangs_until - clock.now)
        extra, self.extra_collectives = self.extra_collectives, 0
        gradients = [self._reduce(replica) for _ in range(1 + extra)]
        commits = replica.should_commit()
        self.checker.took(self, clock.now - began_at, commits)
        if commits:
            self.checker.applies(self, {step for gradient in gradients for step in gradient.steps})
            self.weights = _mixed(self.weights, sum(gradient.value for gradient in gradients))
            self.commits += 1
            self.last_commit_at = clock.now
            assert replica._round is not None and replica._round.quorum is not None
            self.checker.commits(self, replica._round.quorum.quorum_id.packed)

    def _apply_gray_failure(self, replica: Replica) -> None:
        """Apply the gray failure, if there is one."""
        gray_state = self.pg.fabric.gray_state
        gray_kind = gray_state.of(self.name) if self.group_rank == self.plan.ranks - 1 else None
        if gray_kind is GrayKind.ERROR:
            replica.report_error(RuntimeError("uncorrectable ECC error"))
        elif gray_kind is GrayKind.NONFINITE:
            replica.report_nonfinite()
        elif gray_kind is GrayKind.SLOW:
            self.task.sleep(min(self.plan.step_s, SLOWER_S_MAX))
        elif gray_kind is GrayKind.LATE:
            self.hang(self.world.clock.now + LATE_TIMEOUTS * self.plan.timeout_s)
        elif gray_state.has_bad_batch and (batch := replica.batch_number()) is not None:
            replica.report_samples([batch])
            if gray_state.is_bad(batch) and batch not in replica.bad_batches(suspected=True):
                replica.report_error(ValueError("corrupt sample"))

    def _reduce(self, replica: Replica) -> Gradient:
        gradient = Gradient(
            _mixed(self.weights, replica.current_step()), "float16" if self.is_edited else "float32"
        )
        if replica.errored() is None and replica.is_participating():
            gradient.steps = {replica.state_dict()["step"]}
        work = replica.allreduce(gradient, "sum")
        quorum = self.fence_current
        if gradient.value and quorum is not None and replica.errored() is None:
            self.checker.contributes(self, quorum.quorum_id.packed)
        work.wait()
        return gradient

    def _join(self, observer: FailureObserver) -> Membership:
        return cast("Membership", SimMembership(self, observer))

    def _new_incarnation(self, welcome: Welcome) -> None:
        self.incarnations.append(welcome.incarnation)
        self.first_joined_at = min(self.first_joined_at, self.world.clock.now)
        self.is_evicted_or_aborted = False
        assert self.membership is not None
        self.membership.on_new_incarnation(welcome)

    def _heartbeats_lost(self) -> None:
        supervisor = self.membership.supervisor if self.membership else None
        if supervisor:
            supervisor.replace_listener()

    def _load(self, weights: int) -> None:
        self.weights = weights

    def _save(self) -> int:
        return self.weights

    def _raised(self, error: Exception) -> None:
        """An exception ends the process, as it would a real one."""
        self.checker.line(f"{self.label}: exits with {type(error).__name__}: {error}")
        self.checker.raised(self, error)
        if self.membership is not None:
            self.membership.report_uncaught(error)
        self.world.clock.after(0.0, self.die, RAISED)

    # --- The trainer's connection to the lighthouse ---

    def _frames_came(self) -> None:
        if self._waits is not None:
            self._waits.wake()

    def _wait_for_frames(self, timeout_s: float, fds: tuple[int, ...]) -> list[int]:
        task = Task.current
        assert task is not None
        self._waits = task
        incoming = self._transport.request_socket.incoming
        task.wait_until(lambda: bool(incoming), self.world.clock.now + timeout_s)
        self._waits = None
        return []


def key_of(name: str, group_rank: int, ranks: int) -> str:
    """Return a rank's key, which is just the replica's name if it has one rank."""
    return name if ranks == 1 else f"{name}.{group_rank}"


def _mixed(weights: int, value: int) -> int:
    """Hash two numbers into a nonzero one, with a negligible chance of collision."""
    return (weights * 6364136223846793005 + value * 1442695040888963407 + 1) % _MODULUS or 1
