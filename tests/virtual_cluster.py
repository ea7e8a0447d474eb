"""Run the real lighthouse and trainer logic in one process, in virtual time.

A simulated trainer combines the real ``Requests``, the ``Session`` of its listener (monitor process), and
``FencedAbort``, which aborts collectives. ``MemoryNetwork`` carries encoded frames between the trainers and
the lighthouse. A test scripts the quorum requests, crashes and network faults. ``VirtualCluster.advance``
moves the clock from deadline to deadline and delivers all pending messages each time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from procguard.client.membership.requests import NewIncarnation, Requests
from procguard.client.membership.session import (
    Effect,
    Reconnect,
    Session,
    Subscribe,
    ToLighthouse,
    TrainerStatus,
)
from procguard.client.step.abort import FencedAbort
from procguard.lighthouse.core import Core
from procguard.lighthouse.events import LighthouseOptions
from procguard.lighthouse.service import Service
from procguard.wire import codec
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    IncarnationEnded,
    InQuorum,
    Joined,
    PeerNotices,
    Ready,
    StopListener,
    UncaughtError,
)
from procguard.wire.messages import (
    Cause,
    Claim,
    Hello,
    Incarnation,
    Notice,
    Phase,
    Process,
    Quorum,
    QuorumClaim,
    listener_topic,
)
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import JobView, MemberView
from tests.client.fakes import EPOCH, JOB, KILLED, SETTINGS, Clock, FakeCheckpoints, FakeGroup, participant
from tests.transport.memory import MemoryMember, MemoryNetwork

TICK_S = 0.05
"""Half a heartbeat interval. The service checks its clock at least this often."""
TIMEOUT_S = 10.0
QUORUM_TIMEOUT_S = 600.0


class Connection:
    """A trainer's connection. With ``is_blackholed``, it silently drops frames until it reconnects."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.end: MemoryMember = network.member()
        self.is_blackholed = False
        self.dropped_types: tuple[type, ...] = ()
        """The types of incoming messages to drop while the connection stays up."""
        self.reconnects = 0

    def send(self, message: Message) -> None:
        if not self.is_blackholed:
            self.end.send(codec.encode(message))

    def receive(self) -> Iterable[Message]:
        return self._take(self.end.receive(1_000))

    def published(self) -> Iterable[Message]:
        return self._take(frame.partition(b"\0")[2] for frame in self.end.notices(1_000))

    def _take(self, frames: Iterable[bytes]) -> list[Message]:
        messages = [codec.decode(frame) for frame in frames]
        return [m for m in messages if not self.is_blackholed and not isinstance(m, self.dropped_types)]

    def reconnect(self) -> None:
        self.reconnects += 1
        self.is_blackholed = False
        self.end.reconnect()


class Listener:
    """A listener session and its connection. Messages to and from the trainer arrive immediately."""

    def __init__(self, trainer: Trainer, number: int, *, proactive: bool) -> None:
        self.trainer = trainer
        self.wire = Connection(trainer.cluster.network)
        topic = listener_topic(f"{trainer.name} {number}".encode())
        self.session = Session(threaded=False, topic=topic, forward_notices=proactive)
        self.is_ready = False

    def perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                self.wire.send(effect.message)
            elif isinstance(effect, Subscribe):
                self.wire.end.listen(effect.notice_port, effect.topics)
            elif isinstance(effect, Reconnect):
                self.wire.reconnect()
            elif isinstance(effect.message, Ready):
                self.is_ready = True
            else:
                self.trainer.receive_from_listener(effect.message)

    def send(self, message: Joined | InQuorum | UncaughtError | StopListener) -> None:
        self.perform(self.session.receive_from_trainer(message, self.trainer.cluster.clock()))

    def pump(self) -> bool:
        now = self.trainer.cluster.clock()
        received, published = list(self.wire.receive()), list(self.wire.published())
        for message in received:
            self.perform(self.session.receive(message, now))
        for message in published:
            self.perform(self.session.receive_published(message, now))
        if now >= self.session.next_deadline():
            self.perform(self.session.time_passed(self.trainer.status, now))
            return True
        return bool(received or published)


class Trainer:
    """A simulated trainer process. It requests a quorum only when the test calls ``ask``.

    ``name`` is the replica ID, or ``job:replica_id`` for a job other than ``JOB``. ``overrides`` overrides
    fields of its ``Hello``.
    """

    def __init__(
        self, cluster: VirtualCluster, name: str, *, proactive: bool = True, **overrides: Any
    ) -> None:
        self.cluster = cluster
        self.name = name
        job, _, self.replica_id = name.rpartition(":")
        self.proactive = proactive
        number = cluster.next_number()
        self.process = Process("host", "boot", number, 7 * number)
        token = f"token {number:010d}".encode()
        hello = Hello(job or JOB, self.replica_id, token, self.process, 0, 1, "", None, b"", "", 0, 1, 0.0)
        self.hello = hello._replace(**overrides)
        self.requests = Requests(self.hello)
        self.wire = Connection(cluster.network)
        self.listener: Listener | None = None
        self.status = TrainerStatus(Phase.COMPUTE)
        self.is_running = True
        self.pg = FakeGroup()
        self.abort = FencedAbort(
            self.replica_id, self.pg, FakeCheckpoints(), lambda: self.status.step, self._call_later
        )
        self.notifications: list[Notice] = []
        self.abort.on_failure(self.notifications.append)
        self.incarnations: list[Incarnation] = []
        self.eviction: IncarnationEnded | None = None
        self.round = 0
        self.installed: Quorum | None = None
        """The last quorum that ``FencedAbort`` accepted."""
        self._joined: Joined | None = None
        self._in_quorum: InQuorum | None = None

    @property
    def incarnation(self) -> Incarnation:
        return self.incarnations[-1]

    # --- Actions ---

    def join(self) -> None:
        self._perform(self.requests.join(self.cluster.clock()))

    def ask(self) -> None:
        """Begin a step by requesting a quorum."""
        self.abort.begin_round()
        self._ask(0)

    def _ask(self, commit_failures: int) -> None:
        self.round += 1
        if self.eviction is not None:
            self._perform(self.requests.incarnation_ended(self.eviction.incarnation, self.eviction.epoch))
        request = participant(
            self.replica_id, 0, round=self.round, step=self.status.step, commit_failures=commit_failures
        )
        self._perform(self.requests.request_quorum(request, QUORUM_TIMEOUT_S, self.cluster.clock()))

    def commit(self) -> None:
        self.status = self.status._replace(step=self.status.step + 1)

    def enter_phase(self, phase: Phase) -> None:
        """Enter ``phase``, which counts as progress."""
        self.status = self.status._replace(phase=phase, progress=self.status.progress + 1)

    def leave(self) -> None:
        self._perform(self.requests.leave(self.status.step, self.cluster.clock()))
        self.cluster.settle()
        assert self.requests.done, "the departure is acknowledged"
        assert self.listener is not None
        self.listener.send(StopListener())
        self.lose_host()

    def crash(self, cause: Cause = KILLED) -> None:
        """Simulate a process exit that the listener survives and reports."""
        assert self.listener is not None
        self.is_running = False
        self.wire.end.close()
        now = self.cluster.clock()
        self.listener.perform(self.listener.session.trainer_died(cause, self.status.step, now))

    def lose_host(self) -> None:
        """Stop the trainer and its listener together, as in a host failure."""
        self.is_running = False
        self.wire.end.close()
        if self.listener is not None:
            self.listener.wire.end.close()
        self.cluster.trainers.pop(self.name, None)

    def suspend(self) -> None:
        self.is_running = False
        self.status = self.status._replace(is_suspended=True)

    def resume(self) -> None:
        self.is_running = True
        self.status = self.status._replace(is_suspended=False)

    def start_listener(self) -> Listener:
        """Start a listener, replacing the current one if there is one."""
        if self.listener is not None:
            self.listener.wire.end.close()
        self.listener = Listener(self, self.cluster.next_number(), proactive=self.proactive)
        for message in (self._joined, self._in_quorum):
            if message is not None:
                self.listener.send(message)
        return self.listener

    # --- Incoming messages ---

    def receive_from_listener(self, message: object) -> None:
        if isinstance(message, PeerNotices):
            self.abort.on_peers_failed(message.epoch, message.notices)
        elif isinstance(message, IncarnationEnded):
            self.eviction = message
            self.abort.on_evicted(message.epoch, message.incarnation, message.cause)
        elif isinstance(message, ExcludedFromQuorum):
            self.abort.excluded(message.quorum_id)

    def pump(self) -> bool:
        """Process pending messages and deadlines, and return whether there were any."""
        busy = self.listener is not None and self.listener.pump()
        if not self.is_running:
            return busy
        for message in self.wire.receive():
            busy = True
            self._perform(self.requests.receive(message, self.cluster.clock()))
        if self.cluster.clock() >= self.requests.next_deadline():
            busy = True
            self._perform(self.requests.time_passed(self.cluster.clock()))
        return busy

    def next_deadline(self) -> float:
        deadlines = [self.listener.session.next_deadline()] if self.listener else []
        return min([*deadlines, *([self.requests.next_deadline()] if self.is_running else [])])

    def _perform(self, effects: Iterable[object]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                self.wire.send(effect.message)
            elif isinstance(effect, Reconnect):
                self.wire.reconnect()
            elif isinstance(effect, NewIncarnation):
                self._begin_incarnation(effect)
        quorum = self.requests.quorum
        if quorum is not None and self.requests.done and quorum is not self.installed:
            self._install(quorum)

    def _begin_incarnation(self, effect: NewIncarnation) -> None:
        welcome = effect.welcome
        self.incarnations.append(welcome.incarnation)
        claimed = self.hello._replace(claim=Claim(welcome.incarnation, None), epoch=welcome.epoch)
        self._joined = Joined(claimed, welcome.notice_port, welcome.seq, welcome.settings, "")
        self._in_quorum = self.eviction = None
        if self.listener is None:
            self.start_listener()
        else:
            self.listener.send(self._joined)

    def _install(self, quorum: Quorum) -> None:
        members = tuple([(p.replica_id, p.incarnation) for p in quorum.participants])
        self._in_quorum = InQuorum(self.requests.epoch, QuorumClaim(quorum.quorum_id, members))
        assert self.listener is not None
        self.listener.send(self._in_quorum)
        if self.abort.install(quorum):
            self.installed = quorum
        else:
            self._ask(1)

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        self.cluster.timers.append((self.cluster.clock() + delay_s, call))


class VirtualCluster:
    """A lighthouse, its trainers by name, and the virtual clock."""

    def __init__(self, min_replicas: int = 1) -> None:
        self.clock = Clock()
        self.network = MemoryNetwork()
        self._min_replicas = min_replicas
        self._is_hanging = False
        self.trainers: dict[str, Trainer] = {}
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self._numbers = 0
        self.start_lighthouse(EPOCH)

    def next_number(self) -> int:
        self._numbers += 1
        return self._numbers

    def start_lighthouse(self, epoch: int, *, restarted: bool = False) -> None:
        self._endpoint = self.network.lighthouse()
        options = LighthouseOptions(SETTINGS, self._min_replicas, self._endpoint.notice_port, restarted)
        self.core = Core(options, epoch, self.clock())
        self.service: Service | None = Service(
            self.core, self._endpoint, lambda epoch: None, self.clock, pause=lambda seconds: None
        )

    def kill_lighthouse(self) -> None:
        self.service = None
        self._endpoint.close()

    def restart_lighthouse(self, epoch: int | None = None) -> None:
        """Restart with the saved state or, if ``epoch`` is given, without it."""
        self.kill_lighthouse()
        self.start_lighthouse(epoch or self.core.epoch + 1, restarted=epoch is None)

    def hang_lighthouse(self, seconds: float) -> None:
        """Freeze the lighthouse for ``seconds`` while its connections stay open."""
        self._is_hanging = True
        self.advance(seconds)
        self._is_hanging = False

    def add(self, *names: str, proactive: bool = True, **overrides: Any) -> None:
        """Create trainers, which join and start sending heartbeats."""
        for name in names:
            trainer = Trainer(self, name, proactive=proactive, **overrides)
            self.trainers[name] = trainer
            trainer.join()
        self.settle()

    def __getitem__(self, name: str) -> Trainer:
        return self.trainers[name]

    def settle(self) -> None:
        """Deliver messages, without advancing the clock, until none is left."""
        for _ in range(1_000):
            if self.service is not None and not self._is_hanging:
                self.service.run_once()
            busy = [trainer.pump() for trainer in tuple(self.trainers.values())]
            if not any(busy):
                bugs = {"errors of the lighthouse itself", "invalid frames"}
                assert not bugs & dict(self.core.snapshot("", self.clock()).counters).keys()
                return
        raise AssertionError("messages are still in flight after 1,000 rounds")

    def advance(self, seconds: float) -> None:
        end = self.clock() + seconds
        while True:
            self.settle()
            if self.clock() >= end:
                return
            due = [trainer.next_deadline() for trainer in self.trainers.values()]
            self.clock.now = max(self.clock(), min([*due, self.clock() + TICK_S, end]))
            for when, call in tuple(self.timers):
                if when <= self.clock():
                    self.timers.remove((when, call))
                    call()

    def advance_until(self, what: Callable[[], bool]) -> None:
        """Advance until ``what()`` is true, and fail after ``TIMEOUT_S``."""
        deadline = self.clock() + TIMEOUT_S
        while not what():
            assert self.clock() < deadline, "timed out"
            self.advance(TICK_S)

    def quorum(self, *names: str, among: tuple[str, ...] | None = None) -> Quorum:
        """Make ``names`` request a quorum, and wait for a quorum of ``among`` (default: ``names``)."""
        for name in names:
            self[name].ask()
        self.settle()
        return self.await_quorum(*names, among=among)

    def await_quorum(self, *names: str, among: tuple[str, ...] | None = None) -> Quorum:
        waiting = [self[name] for name in names]

        def is_installed() -> bool:
            return all(t.installed is not None and t.installed is t.requests.quorum for t in waiting)

        self.advance_until(is_installed)
        formed = [t.installed for t in waiting]
        assert formed[0] is not None
        assert formed == [formed[0]] * len(formed), "all trainers must get the same quorum"
        members = [(p.replica_id, p.incarnation) for p in formed[0].participants]
        trainers = [self[name] for name in sorted(among or names)]
        assert members == [(trainer.replica_id, trainer.incarnation) for trainer in trainers]
        return formed[0]

    def job(self, job_id: str = JOB) -> JobView:
        (job,) = self.core.snapshot(job_id, self.clock()).jobs
        return job

    def member(self, name: str) -> MemberView:
        job_id, _, replica_id = name.rpartition(":")
        return next(m for m in self.job(job_id or JOB).members if m.replica_id == replica_id)

    def wires(self) -> Iterator[Connection]:
        """Yield each trainer's connection, followed by its listener's."""
        for trainer in self.trainers.values():
            yield trainer.wire
            assert trainer.listener is not None
            yield trainer.listener.wire

    def assert_no_failures(self) -> None:
        assert [trainer.notifications for trainer in self.trainers.values()] == [[] for _ in self.trainers]
        assert all(len(trainer.incarnations) == 1 for trainer in self.trainers.values()), (
            "no trainer may have rejoined"
        )
