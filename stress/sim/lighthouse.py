"""The real lighthouse service and core in a simulated process that can be killed and restarted.

The simulation controls when the process is scheduled, where it dies (before or after persisting its epoch, or
between any two sent frames), and what the next start finds on disk.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from math import inf
from typing import TYPE_CHECKING

from procguard.lighthouse.core import Core
from procguard.lighthouse.epoch_file import first_epoch
from procguard.lighthouse.events import Effect, Event, LighthouseOptions, MessageReceived
from procguard.lighthouse.service import MAX_WAIT_INTERVAL_FRACTION, Service
from procguard.wire.messages import Drain, Settings, StopScope
from stress.sim.clock import Alarm, SkewedClock, VirtualClock
from stress.sim.network import LighthouseEnd, Network

if TYPE_CHECKING:
    from stress.sim.member import TrainerProcess

WALL_CLOCK_MS = 1_700_000_000_000
UNSENT_S = 0.001
"""Data sent this shortly before a SIGKILL may not have left the process."""


class Disk(Enum):
    """The state that a starting lighthouse finds on disk."""

    OWN = "own"
    OLDER = "older"
    """The state of the start before the last, as from a backup."""
    NONE = "none"


class LighthouseKilled(BaseException):
    """Raised to kill the lighthouse in the middle of a loop iteration."""


class WatchedCore(Core):
    """A core that passes each step and its effects to ``watch`` before they are performed."""

    watch: Callable[[WatchedCore, Event, tuple[Effect, ...], float], None]

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        effects = super().step(event, now)
        self.watch(self, event, effects, now)
        return effects


class Lighthouse:
    """A lighthouse across all of its restarts.

    Args:
        watch: Called for each step of the core.
        seen: Called at the end of each loop iteration.
    """

    def __init__(
        self,
        clock: VirtualClock | SkewedClock,
        network: Network,
        settings: Settings,
        min_replicas: int,
        watch: Callable[[WatchedCore, Event, tuple[Effect, ...], float], None],
        seen: Callable[[WatchedCore], None],
    ) -> None:
        self.core: WatchedCore | None = None
        self.end: LighthouseEnd | None = None
        self.notice_loss = 0.0
        self.starts = 0
        self.clock_is_back_ms = 0
        """How far the wall clock was set back."""
        self._owner = self._launch = ""
        self._clock = clock
        self._network = network
        self.settings = settings
        """The settings for the next start."""
        self._min_replicas = min_replicas
        self._watch = watch
        self._seen = seen
        self._stored: list[int] = []
        """All persisted epochs, oldest first."""
        self._service: Service | None = None
        self._turned_at = 0.0
        self._alarm: Alarm | None = None
        self._is_paused = False
        self._frames_left: float = inf
        self._dies_at_persist = ""

    @property
    def is_up(self) -> bool:
        return self.core is not None

    @property
    def is_serving(self) -> bool:
        return self.core is not None and not self.core.node_list.is_retired

    def embed(self, owner: str, launch: str, after_epoch: int) -> None:
        """Apply the arguments of ``EmbeddedLighthouse``, before the first start."""
        self._owner, self._launch, self._stored = owner, launch, [after_epoch] if after_epoch else []

    def start(self, disk: Disk = Disk.OWN) -> None:
        """Start a new process. It counts as a restart if it finds a stored epoch."""
        if self.core is not None:
            return
        stored = {Disk.OWN: self._stored[-1:], Disk.OLDER: self._stored[-2:-1], Disk.NONE: []}[disk]
        restarted = bool(stored)
        epoch = first_epoch(self._wall_clock_ms(), stored[0] if stored else None)
        try:
            self._persist(epoch)
        except LighthouseKilled:
            return
        self.starts += 1
        self.end = self._network.open(self._input)
        self.end.waiting = self._waited
        self.end.sending = self._sends
        self.end.notice_loss = self.notice_loss
        options = LighthouseOptions(self.settings, self._min_replicas, self.end.notice_port, restarted)
        options = options._replace(owner=self._owner, launch=self._launch)
        self._turned_at = self._clock.now
        self.core = WatchedCore(options, epoch, self._clock.now)
        self.core.watch = self._watch
        self._service = Service(self.core, self.end, self._persist, lambda: self._turned_at, self._waited)
        self._turn()

    def drain(self, process: TrainerProcess, scope: StopScope) -> None:
        """Drain a replica as an operator, if it has joined and the lighthouse is up."""
        if self.core is not None and process.incarnations:
            asks = Drain(process.hello.job_id, process.name, process.incarnations[-1], scope, "")
            self.core.step(MessageReceived(b"operator", asks, "ann"), self._clock.now)

    def kill(self) -> None:
        """Simulate SIGKILL between two loop iterations."""
        if self.end is not None:  # otherwise another lighthouse may have the address
            self._network.kill_lighthouse(UNSENT_S)
        self.core = self._service = None
        self._is_paused = False
        self._frames_left, self._dies_at_persist = inf, ""
        self._clock.cancel(self._alarm)
        self.end = None

    def kill_after(self, frames: int) -> None:
        """Simulate SIGKILL after ``frames`` more frames, which loses the remaining effects."""
        self._frames_left = frames

    def kill_at_persist(self, when: str) -> None:
        """Simulate SIGKILL ``before`` or ``after`` the next epoch is persisted."""
        self._dies_at_persist = when

    def pause(self) -> None:
        """Stop scheduling the process, as in a suspension or CPU starvation."""
        self._is_paused = True

    def resume(self, offline_s: float) -> None:
        """Resume the process. Its network returns ``offline_s`` later, as after a machine suspension."""
        self._is_paused = False
        if offline_s and self.end is not None:
            self.end.is_offline = True
            self._clock.after(offline_s, self._reconnect, self.end)
        self._input()

    def _reconnect(self, end: LighthouseEnd) -> None:
        end.is_offline = False
        self._input()

    def lose_notices(self, share: float) -> None:
        self.notice_loss = share
        if self.end is not None:
            self.end.notice_loss = share

    def _wall_clock_ms(self) -> int:
        return WALL_CLOCK_MS + int(1000 * self._clock.now) - self.clock_is_back_ms

    def _persist(self, epoch: int) -> None:
        when, self._dies_at_persist = self._dies_at_persist, ""
        if when != "before":
            self._stored.append(epoch)
        if when:
            raise LighthouseKilled

    def _sends(self) -> None:
        self._frames_left -= 1
        if self._frames_left < 0:
            raise LighthouseKilled

    def _waited(self, timeout_s: float) -> None:
        """Update the time that the loop sees, which happens only after a wait."""
        self._turned_at = self._clock.now

    def _input(self) -> None:
        if self._alarm is None or self._alarm[2] is None or self._alarm[0] > self._network.clock.now:
            self._clock.cancel(self._alarm)
            self._alarm = self._clock.after(0.0, self._turn)

    def _turn(self) -> None:
        service, core = self._service, self.core
        if service is None or core is None or self._is_paused:
            return
        try:
            service.run_once()
        except LighthouseKilled:
            self.kill()
            return
        self._seen(core)
        wait_s = MAX_WAIT_INTERVAL_FRACTION * self.settings.heartbeat_interval_s
        if self.end is not None and self.end.has_input:
            wait_s = 0.0
        self._clock.cancel(self._alarm)
        self._alarm = self._clock.at(min(core.next_deadline(), self._clock.now + wait_s), self._turn)
