"""Run one schedule: start all processes, inject the faults, and check that training recovers."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable
from math import inf
from random import Random
from traceback import format_exception
from typing import NamedTuple

from procguard.lighthouse.events import Effect, Event
from procguard.wire.messages import StopScope
from stress.sim.clock import VirtualClock
from stress.sim.collective import Fabric
from stress.sim.gray import GrayFault, GrayState
from stress.sim.groups import GroupNetworks
from stress.sim.invariants import Findings, JobChecker, Violation
from stress.sim.lighthouse import Disk, Lighthouse, WatchedCore
from stress.sim.listening import numbering
from stress.sim.member import KILLED, TERMINATED, Machine, TrainerProcess, World, key_of
from stress.sim.network import DOWN, RETRANSMIT_FIRST_S, UP, Connection, Network, Path
from stress.sim.schedule import EDITED, OLDEST, UNANNOUNCED, Fault, Kind, Schedule

SLICE_S = 0.5
RESTART_S = 0.5
"""The delay before a trainer that exited on its own is restarted."""
LAUNCHER_S = 5.0
"""After one rank of a group exits, the launcher terminates the remaining ranks after this delay."""
STUCK_S = 40.0
"""Every live replica must commit again within this time after the last fault. It allows for a collective
timeout, one or two join timeouts, a standing lease and retransmission backoff.
"""
COMMITS_REQUIRED = 2
GRAY_COMMITS = 6
"""Extra commits required during a gray failure, so that its victim gets quarantined and probed."""
GRAY_S = 70.0
"""Extra time for three failed steps, or for a quarantine's longest backoff."""
GRAY_WITHOUT_MAJORITY_S = 10.0
SETTLE_S = 1.5
"""Three beacon intervals, by which time every member has received every notification."""
SLACK_S = 0.6
"""How late a step may be in a gentle schedule, to allow a joining replica to heal."""
GROUP_SLACK_S = 1.6
"""The slack for groups, whose ranks must find their server again: it moves twice when a listener dies."""
FORCED_KILL_S = 0.5
WHOLE_GROUP_FAULTS = frozenset({Kind.GONE, Kind.PARTITION})
"""Faults that hit every rank of a group. Others hit one rank, and the rest must exit on their own."""
NETWORK_RESUME_S = 0.05


class Result(NamedTuple):
    seed: int
    violations: list[Violation]
    digest: str
    members: int
    events: int
    virtual_s: float
    commits: int
    false_failures: int


class Fleet:
    """The members, lighthouse and network of one run. Most runs have a single job."""

    def __init__(self, schedule: Schedule, trace: Callable[[str], None] | None = None) -> None:
        self.schedule = schedule
        self.clock = VirtualClock()
        self.findings = Findings(self.clock, trace)
        slack_s = SLACK_S if schedule.ranks == 1 else GROUP_SLACK_S
        limit_s = 1.2 * schedule.step_s + slack_s if schedule.is_gentle else inf
        job_ids = dict.fromkeys(map(schedule.job_of, schedule.names))
        settings = schedule.settings._replace(standing_lease_s=schedule.longest_lease_s)
        self.gray_state = GrayState(schedule.gray)
        self.checkers = {
            job_id: JobChecker(job_id, self.clock, settings, self.findings, limit_s, self.gray_state)
            for job_id in job_ids
        }
        if schedule.only_hangs:
            timeout_s = max(schedule.timeout_s, settings.join_timeout_s)
            for checker in self.checkers.values():
                checker.one_timeout.limit_s = timeout_s + 3 * schedule.step_s + slack_s
        seed = schedule.seed
        self.network = Network(self.clock, Random(f"network {seed}"))
        chance = Random(f"fabric {seed}")
        fabrics = [
            Fabric(self.clock, chance, self.gray_state, compares_checksums=schedule.compares_directly)
            for _ in range(schedule.ranks)
        ]
        group_networks = GroupNetworks(self.clock, Random(f"groups {seed}"), self._path)
        numbers = numbering()
        self.worlds = {
            job_id: World(self.clock, self.network, fabrics, group_networks, numbers, checker)
            for job_id, checker in self.checkers.items()
        }
        self.lighthouse = Lighthouse(
            self.clock,
            self.network,
            schedule.settings,
            schedule.min_replicas,
            self._stepped,
            self._turned,
        )
        self.machines: dict[str, Machine] = {}
        """One machine per rank. This dict and ``processes`` are indexed by the rank's key."""
        self.processes: dict[str, TrainerProcess] = {}
        self.retired: list[TrainerProcess] = []
        self.wanted = set(schedule.names)
        self.commits = 0
        self._delays: dict[str, float] = {}
        """The restart delay of each member, by name."""
        self._edited: set[str] = set()
        """The members whose next start runs an edited script."""
        self._runs = 0
        self._random = Random(f"fleet {seed}")
        self._quiet_at = 0.0

    def _checker_of(self, name: str) -> JobChecker:
        return self.checkers[self.schedule.job_of(name)]

    def _stepped(self, core: WatchedCore, event: Event, effects: tuple[Effect, ...], now: float) -> None:
        for checker in self.checkers.values():
            checker.stepped(core, event, effects, now)

    def _turned(self, core: WatchedCore) -> None:
        for checker in self.checkers.values():
            checker.turned(core)

    # --- Running ---

    def run(self) -> Result:
        """Run the schedule to its end or to the first violation."""
        schedule, clock = self.schedule, self.clock
        self.findings.line(f"{len(schedule.names)} members, min_replicas {schedule.min_replicas}")
        self.lighthouse.start()
        for name in schedule.names:
            clock.after(self._random.random(), self._start, name)
        for fault in schedule.faults:
            clock.at(fault.at, self._inject, fault)
            self._quiet_at = max(self._quiet_at, fault.at + fault.length_s + FORCED_KILL_S)
        if schedule.gray is not None:
            clock.at(schedule.gray.at, self._set_gray, True)
            self._quiet_at = max(self._quiet_at, schedule.gray.at + FORCED_KILL_S)
        try:
            self._run_to_the_end()
        except Exception as error:  # noqa: BLE001  # any exception is a bug, reported with its seed
            self.findings.report("no-bug", "".join(format_exception(error)))
        try:
            return Result(
                schedule.seed,
                self.findings.violations,
                self.findings.digest(),
                len(schedule.names),
                clock.events,
                clock.now,
                sum(process.commits for process in [*self.retired, *self.processes.values()]),
                sum(checker.never_failed.false for checker in self.checkers.values()),
            )
        finally:
            self._close()

    def _run_to_the_end(self) -> None:
        self._run_until(self._quiet_at)
        if self.schedule.gray is not None:
            self._check_gray_progress(self.schedule.gray)
        before = {name: process.commits for name, process in self.processes.items()}
        began = dict(self.processes)
        deadline = self._quiet_at + self._recovery_limit_s()

        def stuck() -> list[str]:
            return [key for key in self._wanted_keys() if not self._has_progressed(key, began, before)]

        while not self.findings.violations and stuck():
            if self.clock.now >= deadline:
                self._report_stuck(stuck())
                return
            self._run_until(self.clock.now + SLICE_S)
        self._run_until(max(self.schedule.length_s, self.clock.now + SETTLE_S))
        if not self.findings.violations:
            for job_id, checker in self.checkers.items():
                running = [self.processes[key] for key in self._wanted_keys() if key in self.processes]
                processes = [process for process in running if process.hello.job_id == job_id]
                checker.notified_once.at_end(processes, self.clock.now - SETTLE_S)

    def _recovery_limit_s(self) -> float:
        schedule = self.schedule
        # A shrink-only quorum may leave too few members, so that their requests time out.
        shrinks = any(fault.kind is Kind.SHRINK for fault in schedule.faults)
        return STUCK_S + schedule.longest_lease_s + shrinks * schedule.quorum_timeout_s

    def _set_gray(self, is_active: bool) -> None:
        self.findings.line(f"GRAY FAILURE {'begins' if is_active else 'ends'}: {self.schedule.gray}")
        self.gray_state.is_active = is_active

    def _check_gray_progress(self, gray: GrayFault) -> None:
        """Check that a healthy, connected majority commits during the gray failure, then lift the failure.

        This is required only if the healthy replicas number at least ``min_replicas`` and hold the job's
        state.
        """
        job = [n for n in sorted(self.wanted) if self.schedule.job_of(n) == self.schedule.job_of(gray.victim)]
        healthy = [name for name in job if name not in gray.culprits]
        spare = len(set(gray.culprits) & set(job)) > 1  # one end of a bad link can stay
        must_commit = len(healthy) + spare >= self.schedule.min_replicas and 2 * (len(healthy) + spare) > len(
            job
        )
        keys = [key for name in healthy for key in self._keys_of(name)]
        before = {key: process.commits + GRAY_COMMITS for key, process in self.processes.items()}
        began = dict(self.processes)
        deadline = self.clock.now + (
            GRAY_S + self._recovery_limit_s() if must_commit else GRAY_WITHOUT_MAJORITY_S
        )
        while not self.findings.violations and not all(self._has_progressed(k, began, before) for k in keys):
            if self.clock.now >= deadline:
                if must_commit and self._hold_the_state(healthy, job):
                    self.findings.report("majority-commits", f"{', '.join(healthy)} are stuck; {gray}")
                break
            self._run_until(self.clock.now + SLICE_S)
        self._set_gray(False)
        self._quiet_at = self.clock.now + GRAY_S

    def _hold_the_state(self, healthy: list[str], job: list[str]) -> bool:
        def newest(names: list[str]) -> tuple[int, int]:
            states = [
                min([process.state for process in ranks])
                for name in names
                if (ranks := [self.processes[key] for key in self._keys_of(name) if key in self.processes])
            ]
            return max(states, default=(0, 0))

        (step, _), (job_step, _) = ours, theirs = newest(healthy), newest(job)
        return ours == theirs or (step > 0 and step == job_step - 1)

    def _wanted_keys(self) -> list[str]:
        return [key for name in sorted(self.wanted) for key in self._keys_of(name)]

    def _has_progressed(self, key: str, began: dict[str, TrainerProcess], before: dict[str, int]) -> bool:
        process = self.processes.get(key)
        if process is None:
            return False
        earlier = before[key] if began.get(key) is process else 0
        return process.commits >= earlier + COMMITS_REQUIRED

    def _report_stuck(self, keys: list[str]) -> None:
        for key in keys:
            process = self.processes.get(key)
            status = process.status if process else None
            what = f"{status.phase.name.lower()}, step {status.step}" if status else "not running"
            self.findings.report("stuck", f"{key} has not committed since {self._quiet_at:.2f} s ({what})")

    def _run_until(self, end: float) -> None:
        while self.clock.now < end and not self.findings.violations:
            self.clock.run_until(min(end, self.clock.now + SLICE_S))
            for process in self.processes.values():
                self._checker_of(process.name).check_trainer(process)

    def _close(self) -> None:
        self.wanted.clear()
        for process in [*self.processes.values(), *self.retired]:
            for listener in process.listeners:
                listener.os_process.die()
        for process in list(self.processes.values()):
            process.die()

    # --- Members ---

    def _keys_of(self, name: str) -> list[str]:
        """Return the keys of a replica's ranks."""
        return [key_of(name, rank, self.schedule.ranks) for rank in range(self.schedule.ranks)]

    def _path(self) -> Path:
        schedule = self.schedule
        return Path(schedule.delay_s, schedule.jitter_s, schedule.loss, self.network.random)

    def _start(self, name: str) -> None:
        """Start all ranks of a replica, unless one of them is still running."""
        keys = self._keys_of(name)
        if name not in self.wanted or any(key in self.processes for key in keys):
            return
        self._runs += 1
        for rank, key in enumerate(keys):
            machine = self.machines.get(key)
            if machine is None or machine.path.vanished:
                machine = self.machines[key] = Machine(self.clock, self._path())
            random = Random(self._random.random())
            world = self.worlds[self.schedule.job_of(name)]
            process = TrainerProcess(
                world, machine, name, self.schedule, random, self._ended, rank, f"run {self._runs}"
            )
            self.findings.line(f"{process.label}: starts")
            process.is_edited = name in self._edited
            self.processes[key] = process
        self._edited.discard(name)

    def _ended(self, process: TrainerProcess) -> None:
        self.findings.line(f"{process.label}: has exited")
        if self.processes.get(process.key) is process:
            del self.processes[process.key]
        self.retired.append(process)
        name = process.name
        others = [self.processes[key] for key in self._keys_of(name) if key in self.processes]
        for other in others:
            self.clock.after(LAUNCHER_S, other.die, TERMINATED)
        if not others:
            self.clock.after(self._delays.pop(name, RESTART_S), self._start, name)

    # --- Faults ---

    def _inject(self, fault: Fault) -> None:
        self.findings.line(f"FAULT {fault}")
        if fault.kind is Kind.LIGHTHOUSE_KILL:
            self._kill_lighthouse(fault)
        elif fault.kind is Kind.LIGHTHOUSE_PAUSE:
            self.lighthouse.pause()
            self.clock.after(fault.length_s, self._resume_lighthouse, fault.mode)
        elif fault.kind is Kind.NOTICE_LOSS:
            self.lighthouse.lose_notices(max(0.3, fault.amount))
            self.clock.after(fault.length_s, self.lighthouse.lose_notices, 0.0)
        else:
            for name in fault.who:
                ranks = [self.processes[key] for key in self._keys_of(name) if key in self.processes]
                if len(ranks) > 1 and fault.kind not in WHOLE_GROUP_FAULTS:
                    ranks = [self._random.choice(ranks)]
                for rank in ranks:
                    self._inject_into(fault, name, rank)

    def _inject_into(self, fault: Fault, name: str, process: TrainerProcess) -> None:
        kind, length_s = fault.kind, fault.length_s
        if kind in (Kind.STOP, Kind.STOP_BOTH, Kind.HANG):
            self._checker_of(name).fair_quarantine.has_own_fault.add(name)
        if kind in (Kind.CRASH, Kind.MASS_CRASH, Kind.VANISH, Kind.LEAVE, Kind.GONE):
            self._end(fault, name, process)
        elif kind is Kind.STOP or kind is Kind.STOP_BOTH:
            process.machine.count_fault(1)
            process.stop(listeners=kind is Kind.STOP_BOTH)
            self.clock.after(length_s, self._resume, process, True)
        elif kind is Kind.PAUSE:
            process.machine.paused(length_s)
            process.stop(listeners=True, by_signal=False)
            self.clock.after(length_s, self._resume, process, False)
        elif kind is Kind.HANG:
            process.hang(self.clock.now + length_s)
        elif kind is Kind.EXTRA_COLLECTIVE:
            process.extra_collectives = 1
        elif kind is Kind.SHRINK:
            process.shrink(self.clock.now + length_s)
        elif kind is Kind.LISTENER:
            process.kill_listeners()
        elif kind is Kind.PARTITION:
            self._block(process.machine, fault.mode, 1)
            self.clock.after(length_s, self._block, process.machine, fault.mode, -1)
        elif kind is Kind.FLAP:
            self._flap(process.machine, fault.mode, 0.05 + 0.5 * fault.amount, self.clock.now + length_s, 1)
        elif kind is Kind.CUT:
            self._cut(fault, process)
        elif kind is Kind.HOLD and (connections := self._connections(process)):
            held = connections[0] if fault.mode == OLDEST else self._random.choice(connections)
            held.hold(length_s)
            process.machine.hold(1)
            # The connection stays blocked until the next retransmission, whose interval doubles.
            self.clock.after(RETRANSMIT_FIRST_S + 2 * length_s, process.machine.hold, -1)

    def _end(self, fault: Fault, name: str, process: TrainerProcess) -> None:
        self._delays[name] = fault.length_s
        if fault.mode == EDITED:
            self._edited.add(name)
        if fault.kind is Kind.GONE:
            self.wanted.discard(name)
        if fault.kind is Kind.VANISH or fault.mode == "vanish":
            process.machine.path.vanished = True
            process.die(vanished=True)
        elif fault.mode == UNANNOUNCED:
            for key in self._keys_of(name):
                if key in self.processes:
                    self.processes[key].end_at(process.status.step + 2)
        elif fault.kind is Kind.LEAVE or fault.mode == "leave":
            self._ask_to_stop(fault.mode, process)
        else:
            process.die(TERMINATED if fault.mode == "terminated" else KILLED)

    def _ask_to_stop(self, mode: str, process: TrainerProcess) -> None:
        scope = "job" if mode.endswith("job") else "group"
        process.asked_to_stop_at = min(process.asked_to_stop_at, self.clock.now)
        if mode.startswith("drain"):
            self.lighthouse.drain(process, StopScope[scope.upper()])
        else:
            process.ask_to_stop(scope)

    def _resume(self, process: TrainerProcess, was_fault: bool) -> None:
        if was_fault:
            process.machine.count_fault(-1)
        process.resume()

    def _block(self, machine: Machine, mode: str, change: int) -> None:
        machine.count_fault(change)
        if mode != "down":
            machine.path.blocked[UP] += change
        if mode != "up":
            machine.path.blocked[DOWN] += change

    def _flap(self, machine: Machine, mode: str, period_s: float, until: float, change: int) -> None:
        self._block(machine, mode, change)
        if change > 0 or self.clock.now < until:
            self.clock.after(period_s, self._flap, machine, mode, period_s, until, -change)

    def _cut(self, fault: Fault, process: TrainerProcess) -> None:
        """Cut one of the machine's connections, and each other one with probability ``amount``."""
        alive = self._connections(process)
        process.machine.disturb()
        certain = self._random.choice(alive) if alive else None
        for connection in alive:
            if connection is certain or self._random.random() < fault.amount:
                detects_s = None if fault.mode == "unheard" else 0.05 * self._random.random()
                connection.cut(detects_s, 0.05 * self._random.random())

    def _connections(self, process: TrainerProcess) -> list[Connection]:
        sockets = [socket for socket in self.network.sockets if socket.path is process.machine.path]
        return [socket.connection for socket in sockets if socket.connection is not None]

    def _kill_lighthouse(self, fault: Fault) -> None:
        when, _, state = fault.mode.partition(", ")
        disk = Disk(state.partition(" ")[0])
        back_at = self.clock.now + fault.length_s
        if when == "while sending":
            self.lighthouse.kill_after(int(fault.amount))
            self.clock.after(FORCED_KILL_S, self.lighthouse.kill)
            back_at += FORCED_KILL_S
        else:
            self.lighthouse.kill()
            if when != "at once":
                self.lighthouse.kill_at_persist(when.partition(" ")[0])
                self.clock.at(back_at, self.lighthouse.start, disk)
                back_at += FORCED_KILL_S / 5
        self.clock.at(back_at, self._start_lighthouse, disk)

    def _start_lighthouse(self, disk: Disk) -> None:
        lease_s = self.schedule.next_lease_s
        if lease_s is not None and not self.lighthouse.is_up:
            self.lighthouse.settings = self.schedule.settings._replace(standing_lease_s=lease_s)
        self.lighthouse.start(disk)
        core = self.lighthouse.core
        if core is not None:
            self.findings.line(f"lighthouse: starts with epoch {core.epoch}")

    def _resume_lighthouse(self, mode: str) -> None:
        offline_s = NETWORK_RESUME_S if mode == "suspend" else 0.0
        for checker in self.checkers.values():
            checker.answered.excused_until = self.clock.now + offline_s
        self.lighthouse.resume(offline_s)


def run(schedule: Schedule, trace: Callable[[str], None] | None = None) -> Result:
    """Run a schedule with logging and garbage collection disabled."""
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    collects = gc.isenabled()
    gc.disable()  # one collection after the run is enough
    try:
        return Fleet(schedule, trace).run()
    finally:
        if collects:
            gc.enable()
        logging.disable(level)
