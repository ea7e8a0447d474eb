"""Elastic agents in virtual time, each with a real listener, real requests and a real session.

The rest of the agent is simulated: it starts workers, which finish or fail, and stops them when the round is
canceled.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from math import inf
from random import Random
from typing import Protocol

from procguard.client.membership.requests import NewIncarnation, Requests
from procguard.client.membership.session import Reconnect, ToLighthouse
from procguard.client.rendezvous.session import NodeSession
from procguard.wire import codec
from procguard.wire.listener_messages import IncarnationEnded, Joined, Joining
from procguard.wire.messages import Cause, CauseKind, Claim, Hello, Process, Welcome
from procguard.wire.rendezvous_messages import Finish, NodeOffer, RoundAssignment, RoundId, RunEnd
from stress.sim.clock import Alarm, VirtualClock
from stress.sim.listening import SimListener, Status
from stress.sim.network import MemberEnd, Network, Path
from stress.sim.tasks import OsProcess

JOB = "rdzv/run"
EXIT_VISIBLE_MIN_S, EXIT_VISIBLE_MAX_S = 0.0002, 0.002
STOPPING_LAST_S = 3.0
"""The maximum time that workers take to stop."""
RECEIVE_MAX = 1_000


class NodeState(Enum):
    JOINING = "joins"
    WAITING = "waits for a round"
    WORKING = "works"
    FINISHED = "has finished"
    STOPPING = "stops its workers"
    GONE = "is gone"


class Checker(Protocol):
    """The observer of agent events."""

    def line(self, text: str) -> None: ...

    def works(self, node: SimNode, place: RoundAssignment) -> None: ...

    def stops(self, node: SimNode, why: str) -> None: ...

    def succeeds(self, node: SimNode) -> None: ...


class SimNode:
    """One agent, from start to exit."""

    def __init__(
        self,
        name: str,
        network: Network,
        path: Path,
        random: Random,
        numbers: Callable[[], int],
        offer: NodeOffer,
        checker: Checker,
    ) -> None:
        self.name = name
        self.path = path
        self.state = NodeState.JOINING
        self.place: RoundAssignment | None = None
        """The round in which its workers run, or ran last."""
        self.finished_in: list[RoundAssignment | None] = []
        self.os_process = OsProcess(network.clock)
        self.status = Status()
        self.is_stopped = False
        self.cause: Cause | None = None
        self._clock: VirtualClock = network.clock
        self._network, self._random, self._numbers, self._checker = network, random, numbers, checker
        self._offer = offer
        self._session: NodeSession | None = None
        self._restarts_at = inf
        self._alarm: Alarm | None = None
        self._is_due = False
        self._membership_end = MemberEnd(network, path, self.wake)
        self._session_end = MemberEnd(network, path, self.wake)
        self._become_member()

    @property
    def active_round(self) -> RoundId:
        """The round in which its workers run, or (0, 0) if none does or the agent is cut off or paused."""
        can_hear = self.os_process.running and self.path.is_open
        works = self.state in (NodeState.WORKING, NodeState.FINISHED)
        return self.place.id if self.place and works and can_hear else RoundId(0, 0)

    # --- Faults and worker events ---

    def kill(self, *, vanished: bool = False) -> None:
        """Simulate SIGKILL or, if ``vanished``, a silent host failure."""
        self.state = NodeState.GONE
        self.os_process.die()
        self._membership_end.close()
        self._session_end.close()
        self.listener.link.close()
        if vanished:
            self.path.vanished = True
            self.listener.kill()
        else:
            delay_s = self._random.uniform(EXIT_VISIBLE_MIN_S, EXIT_VISIBLE_MAX_S)
            self._clock.after(delay_s, self._reveal_exit)

    def stop(self) -> None:
        """Simulate SIGSTOP."""
        self.is_stopped = True
        self.os_process.stop()

    def resume(self) -> None:
        self.is_stopped = False
        self.os_process.resume()

    def fail(self) -> None:
        """Simulate a worker failure."""
        if self.state is NodeState.WORKING and self._session is not None and self.os_process.running:
            self._session.workers_failed("exit code 1", self._clock.now)
            self._stop_workers("its workers have failed")
            self.wake()

    def finish(self) -> None:
        """Simulate the workers finishing successfully."""
        if self.state is NodeState.WORKING and self._session is not None and self.os_process.running:
            self._session.finished(Finish.PROVISIONAL, self._clock.now)
            self.state = NodeState.FINISHED
            self.finished_in.append(self.place)
            self.wake()

    def wake(self) -> None:
        """Schedule a loop iteration to check for input and deadlines."""
        if not self._is_due:
            self._is_due = True
            self._clock.after(0.0, self.os_process.do, self._turn)

    def _reveal_exit(self) -> None:
        self.cause = Cause(CauseKind.PROCESS_EXIT, signal=9)
        self.listener.wake()

    # --- Agent logic ---

    def _become_member(self) -> None:
        """Join as ``Membership`` does, with a new token, a Hello and a listener."""
        number = self._numbers()
        hello = Hello(JOB, self.name, self._random.randbytes(16), Process(self.name, "boot", number, number))
        self._requests = Requests(hello)
        self.listener = SimListener(
            self,
            self._network,
            self.path,
            self._random,
            self._numbers,
            threaded=False,
            on_readable=self._hear,
        )
        self.listener.link.send(Joining(hello))
        self._perform(self._membership_end, self._requests.join(self._clock.now))
        self.state = NodeState.JOINING
        self.wake()

    def _hear(self) -> None:
        """Handle input from the listener."""
        self.os_process.do(self._read_listener)

    def _read_listener(self) -> None:
        for message in self.listener.link.receive() or ():
            if isinstance(message, IncarnationEnded) and self._session is not None:
                self._session.record_eviction(message.incarnation, message.cause)
        self.wake()

    def _turn(self) -> None:
        self._is_due = False
        now = self._clock.now
        for frame in self._membership_end.receive(RECEIVE_MAX):
            self._perform(self._membership_end, self._requests.receive(codec.decode(frame), now))
        self._perform(self._membership_end, self._requests.time_passed(now))
        session = self._session
        if session is not None:
            for frame in self._session_end.receive(RECEIVE_MAX):
                session.receive(codec.decode(frame), now)
            self._act(session, now)
            self._perform(self._session_end, session.time_passed(now))
        self._clock.cancel(self._alarm)
        due_at = min(
            self._requests.next_deadline(), session.next_deadline() if session else inf, self._restarts_at
        )
        self._alarm = self._clock.at(due_at, self.wake) if due_at < inf else None

    def _act(self, session: NodeSession, now: float) -> None:
        if self.state is NodeState.WAITING and session.assignment is not None:
            self.place = session.assignment
            self.state = NodeState.WORKING
            self._checker.works(self, session.assignment)
        if self.state in (NodeState.WORKING, NodeState.FINISHED) and session.cancel_reason:
            self._stop_workers(session.cancel_reason)
        if self.state is NodeState.STOPPING and now >= self._restarts_at:
            self._restarts_at = inf
            self.state = NodeState.WAITING
            session.request_round(self._offer, now)
        if session.eviction_cause is not None and self.state is NodeState.WAITING:
            self.listener.close()
            self._become_member()
        if session.end is not RunEnd.OPEN and self.state in (NodeState.WAITING, NodeState.FINISHED):
            self._checker.line(f"{self.name} ends with its run")
            if session.has_succeeded:
                self._checker.succeeds(self)
            self.kill()

    def _stop_workers(self, why: str) -> None:
        self._checker.stops(self, why)
        self.state = NodeState.STOPPING
        self._restarts_at = self._clock.now + self._random.uniform(0.0, STOPPING_LAST_S)

    def _perform(self, end: MemberEnd, effects: tuple[object, ...]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                end.send(codec.encode(effect.message))
            elif isinstance(effect, Reconnect):
                end.reconnect()
            elif isinstance(effect, NewIncarnation):
                self._joined(effect.welcome)

    def _joined(self, welcome: Welcome) -> None:
        hello = self._requests.hello._replace(claim=Claim(welcome.incarnation, None), epoch=welcome.epoch)
        self.listener.link.send(Joined(hello, welcome.notice_port, welcome.seq, welcome.settings, ""))
        now = self._clock.now
        if self._session is None:
            self._session = NodeSession(self.name, hello.token, welcome.incarnation, now)
        else:
            self._session.rejoined(hello.token, welcome.incarnation)
        self.state = NodeState.WAITING
        self._session.request_round(self._offer, now)
