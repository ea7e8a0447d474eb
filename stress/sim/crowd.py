"""Run the real lighthouse core with many minimal members, which only join and send heartbeats.

This measures false failures over thousands of hours and the cost of 100,000 members. Each member sends one
heartbeat per tick (a heartbeat interval), alternating between a listener's two connections, which are blocked
at random. Heartbeats are processed at the start of their tick and deadlines at its end, so leases are up to
one tick shorter than in reality. The transport and the sessions are not simulated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from procguard.lighthouse import member_list
from procguard.lighthouse.core import Core
from procguard.lighthouse.events import (
    Effect,
    LighthouseOptions,
    MessageReceived,
    Publish,
    SendMessage,
    TopicSubscribed,
    TurnEnded,
)
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Heartbeat,
    Hello,
    Incarnation,
    Notice,
    NoticeBatch,
    Obituary,
    Phase,
    Process,
    Settings,
    Welcome,
    listener_topic,
)
from stress.sim.clock import VirtualClock
from stress.sim.invariants import Bounded, Findings, Violation

MEMBERS_OF_A_JOB_MAX = 5_000
CONNECTIONS = (0, 1)
"""A listener's two connections."""
PAUSE_S = 0.3
JITTER_S_MAX = 0.04
DEFAULTS = Settings(
    heartbeat_interval_s=0.1,
    heartbeat_timeout_s=1.0,
    thread_heartbeat_timeout_s=5.0,
    disconnect_grace_s=0.3,
    join_timeout_s=60.0,
    standing_lease_s=45.0,
)
"""The lighthouse's default settings."""
EPOCH = 1_700_000_000_000
_KILLED = Cause(CauseKind.PROCESS_EXIT, signal=9)


class Crowd:
    """``size`` members that joined at time 0, in as many jobs as needed.

    Attributes:
        events: The number of events that the core has processed.
        notices: The notifications published so far.
    """

    def __init__(self, size: int, settings: Settings) -> None:
        self.core = Core(LighthouseOptions(settings, 1, 29511, False), EPOCH, 0.0)
        self.now = 0.0
        self.events = 0
        self.notices: list[Notice] = []
        self._tick_s = settings.heartbeat_interval_s
        self._tick = 0
        self._names = [(f"job{number // MEMBERS_OF_A_JOB_MAX}", f"m{number}") for number in range(size)]
        self._index = {name: number for number, (_, name) in enumerate(self._names)}
        self._heartbeat_of: list[MessageReceived | None] = [None] * size
        self._arriving: tuple[list[MessageReceived | None], ...] = tuple([None] * size for _ in CONNECTIONS)
        """For each connection, the heartbeats that arrive in a tick that uses it."""
        for number in range(size):
            self.join(number)
        self._step(TurnEnded())

    def join(self, number: int) -> None:
        """Join as a new process of this member, with a listener and new connections."""
        job_id, name = self._names[number]
        token, topic = number.to_bytes(16, "big"), listener_topic(number.to_bytes(16, "big"))
        process = Process("host", "boot", number + 1, 1)
        plain = Hello(job_id, name, token, process, 0, 1, "", None, b"", "", 0, 1, 0.0)
        welcome = self._welcome(MessageReceived(b"t" + token, plain))
        self._step(TopicSubscribed(topic))
        self._step(MessageReceived(b"l" + token, plain._replace(topic=topic)))
        self._heartbeat_of[number] = self._heartbeat(number, welcome.incarnation)
        for connection in CONNECTIONS:
            self.unblock(number, connection)

    def block(self, number: int, connection: int) -> None:
        """Block the member's heartbeats on one connection."""
        self._arriving[connection][number] = None

    def unblock(self, number: int, connection: int) -> None:
        """Unblock the member's heartbeats on one connection."""
        self._arriving[connection][number] = self._heartbeat_of[number]

    def deliver_heartbeat(self, number: int) -> None:
        """Deliver a delayed heartbeat."""
        heartbeat = self._heartbeat_of[number]
        if heartbeat is not None:
            self._step(heartbeat)

    def die(self, number: int) -> None:
        """Kill the member's trainer, and deliver its listener's exit report."""
        self._heartbeat_of[number] = None
        for connection in CONNECTIONS:
            self.block(number, connection)
        token = number.to_bytes(16, "big")
        process = Process("host", "boot", number + 1, 1)
        self._step(MessageReceived(b"l" + token, Obituary(self._names[number][0], token, process, _KILLED)))

    def tick(self) -> list[int]:
        """Advance one heartbeat interval, and return the members that were marked as failed."""
        step, now = self.core.step, self.now
        count = 0
        for heartbeat in self._arriving[self._tick % len(CONNECTIONS)]:
            if heartbeat is not None:
                step(heartbeat, now)
                count += 1
        self._tick += 1
        self.events += count
        self.now += self._tick_s
        before = len(self.notices)
        self._step(TurnEnded())
        return [self._index[notice.replica_id] for notice in self.notices[before:]]

    def _heartbeat(self, number: int, incarnation: Incarnation) -> MessageReceived:
        token = number.to_bytes(16, "big")
        return MessageReceived(b"l" + token, Heartbeat(token, incarnation, False, False, Phase.QUORUM, 0, 0))

    def _welcome(self, hello: MessageReceived) -> Welcome:
        for effect in self._step(hello):
            if isinstance(effect, SendMessage) and isinstance(effect.message, Welcome):
                return effect.message
        raise AssertionError("a new process got no Welcome")

    def _step(self, event: MessageReceived | TopicSubscribed | TurnEnded) -> tuple[Effect, ...]:
        self.events += 1
        effects = self.core.step(event, self.now)
        for effect in effects:
            if isinstance(effect, Publish) and isinstance(effect.message, NoticeBatch):
                self.notices += effect.message.notices
        return effects


class NetworkNoise:
    """A random model of packet loss and scheduling pauses, which block connections.

    A packet is lost with probability ``loss``. It is retransmitted after 200 ms, then 400 ms, and so on, and
    blocks later packets on its connection. On average every ``pause_every_s``, a process pauses for 300 ms,
    which blocks both of its connections. The maximum of delay and jitter (20 ms, plus or minus 20) is added
    to each loss. Other packets need no delay, because ``Crowd`` already shortens each lease by a whole tick.
    """

    def __init__(self, random: Random, loss: float, pause_every_s: float, tick_s: float) -> None:
        self._random = random
        self._loss_rate = loss / len(CONNECTIONS)
        self._loss = loss
        self._pause_rate = tick_s / pause_every_s if pause_every_s else 0.0
        self._tick_s = tick_s
        self.longest_s = 0.0

    def until_loss(self) -> int:
        """Return the ticks until the next loss on a connection that is used every second tick."""
        return self._until(self._loss_rate)

    def until_pause(self) -> int:
        """Return the ticks until a process next pauses."""
        return self._until(self._pause_rate)

    def loss(self) -> int:
        """Return for how many ticks a lost packet blocks its connection."""
        outage_s, retry_s = 0.2, 0.2
        while self._random.random() < self._loss:
            retry_s *= 2
            outage_s += retry_s
        self.longest_s = max(self.longest_s, outage_s)
        return -int(-(outage_s + JITTER_S_MAX) // self._tick_s)

    def pause(self) -> int:
        """Return the length of a pause in ticks."""
        return round(PAUSE_S / self._tick_s)

    def _until(self, rate: float) -> int:
        return 1 + int(self._random.expovariate(rate)) if rate else 1 << 62


class _Blocked:
    """Counts the faults that currently block each connection of each member."""

    def __init__(self, crowd: Crowd, size: int) -> None:
        self._crowd = crowd
        self._reasons = [[0] * size for _ in CONNECTIONS]

    def add(self, number: int, connections: Sequence[int]) -> None:
        for connection in connections:
            self._reasons[connection][number] += 1
            self._crowd.block(number, connection)

    def remove(self, number: int, connections: Sequence[int]) -> None:
        free = [connection for connection in connections if self._reasons[connection][number] == 1]
        for connection in connections:
            self._reasons[connection][number] -= 1
        for connection in free:
            self._crowd.unblock(number, connection)
        if free and len(connections) == 1:  # deliver the lost packet; a paused process sent none
            self._crowd.deliver_heartbeat(number)


def run_with_noise(crowd: Crowd, noise: NetworkNoise, ticks: int) -> Iterator[int]:
    """Run ``ticks`` ticks of random faults, and yield the failure count of each. Failed members rejoin."""
    size = len(crowd._heartbeat_of)
    blocked = _Blocked(crowd, size)
    calendar: dict[int, list[tuple[bool, int, Sequence[int]]]] = {}
    for number in range(size):
        calendar.setdefault(noise.until_pause(), []).append((False, number, CONNECTIONS))
        for connection in CONNECTIONS:
            calendar.setdefault(noise.until_loss(), []).append((False, number, (connection,)))
    for tick in range(ticks):
        for ends, number, connections in calendar.pop(tick, ()):
            is_pause = len(connections) > 1
            if ends:
                blocked.remove(number, connections)
                until = noise.until_pause() if is_pause else noise.until_loss()
            else:
                blocked.add(number, connections)
                until = noise.pause() if is_pause else noise.loss()
            calendar.setdefault(tick + until, []).append((not ends, number, connections))
        failed = crowd.tick()
        for number in failed:
            crowd.join(number)
        yield len(failed)


def check_failed_members_expire(size: int = 1_500) -> list[Violation]:
    """Kill ``size`` members, advance an hour, and check that the lighthouse has forgotten them."""
    clock = VirtualClock()
    findings = Findings(clock)
    bounded = Bounded(findings)
    crowd = Crowd(size, DEFAULTS)
    for number in range(size):
        crowd.die(number)
    for hour in (0.0, member_list.ENDED_KEPT_S):
        crowd.now += hour
        for _ in range(20):  # failed members are pruned at beacons
            crowd.tick()
        clock.now = crowd.now
        bounded.check(crowd.core)
    left = sum(len(job.members) for job in crowd.core.members.jobs.values())
    if left:
        findings.report("bounded", f"{left} members that failed over an hour ago are still stored")
    return findings.violations
